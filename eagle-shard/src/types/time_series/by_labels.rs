//! The commands that select series by their labels. A shard's result for a series is its labels,
//! if they are needed, and its rows or [`windows`]. The client's core forms the groups.

mod reply;
mod windows;

use std::sync::Arc;

use eagle_resp::{Args, Reply};

use super::{
    aggregate::AggregatorKind::{self, First, Last, Twa},
    batch::{BatchChanges, FIRST, SeriesBatch},
    options::after,
    range::RangeQuery,
    read::last_row,
    series::LABELS,
};
use crate::{
    call::is_keyword,
    error::Error,
    keyspace::relations::{
        labels::{KeyResult, LabelMatcher, LabelQuery, LabelReply, ResultLimits},
        links::KeyReader,
    },
    search::exec::encoding::WireWriter,
};

const MATCHERS_MAX: usize = 1024;
const SELECTED_LABELS_MAX: usize = 50;
/// Decoding this many samples costs about as much as reading a record.
const SAMPLES_PER_RECORD: usize = 32;
/// Space for a few rows.
const RESULT_BYTES_MIN: usize = 256;
/// The words that end a list of labels or matchers.
const KEYWORDS: &str = "AGGREGATION ALIGN COUNT FILTER FILTER_BY_TS FILTER_BY_VALUE GROUPBY LATEST \
    REDUCE SELECTED_LABELS WITHLABELS";
const EXCLUDE_EMPTY: &str = "EXCLUDEEMPTY";

#[derive(Debug, Default)]
struct SeriesQuery {
    filter: Vec<LabelMatcher>,
    /// It is not `TS.QUERYINDEX`.
    reads_values: bool,
    /// `None` for `TS.MGET`.
    range: Option<RangeQuery>,
    is_latest: bool,
    /// Series without rows are left out.
    excludes_empty: bool,
    has_all_labels: bool,
    selected_labels: Vec<Vec<u8>>,
    /// The label and the reducer of `GROUPBY`.
    grouping: Option<(Vec<u8>, AggregatorKind)>,
}

pub(super) fn parse(args: Args<'_>) -> Result<Box<dyn LabelQuery>, Error> {
    let (mut query, all) = (SeriesQuery::default(), args.from(1));
    let is_range = args[0].ends_with(b"range");
    // The label of `GROUPBY` is no option, whatever its name.
    let grouping = after(all, "GROUPBY").filter(|_| is_range);
    let rest = all.first(all.len() - grouping.map_or(0, |it| it.len()));
    let list = |option| {
        let words = KEYWORDS.split(' ').chain(is_range.then_some(EXCLUDE_EMPTY));
        let is_item = |arg: &&[u8]| !words.clone().any(|word| is_keyword(arg, word));
        after(rest, option).map(|list| list.first(list.iter().take_while(is_item).count()))
    };
    let filter = match &args[0] {
        b"ts.queryindex" => {
            return Ok(Box::new(SeriesQuery { filter: parse_filter(rest)?, ..query }));
        }
        b"ts.mget" => list("FILTER").ok_or(Error::Arity("ts.mget"))?,
        name => {
            let command = if name == b"ts.mrange" { "ts.mrange" } else { "ts.mrevrange" };
            let range = RangeQuery::parse(rest, command)?;
            let mut options = rest.iter().chain(all.iter().skip(rest.len() + 1));
            query.excludes_empty = options.any(|arg| is_keyword(arg, EXCLUDE_EMPTY));
            if query.excludes_empty && grouping.is_some() {
                return Err(tsdb!("EXCLUDEEMPTY is not allowed with GROUPBY"));
            }
            let next = after(rest, EXCLUDE_EMPTY).and_then(|behind| behind.get(0));
            if next.is_some_and(|arg| arg.contains(&b'=')) {
                return Err(tsdb!("EXCLUDEEMPTY must not be followed by a filter"));
            }
            query.grouping = grouping.map(|it| parse_grouping(it, &range)).transpose()?;
            query.range = Some(range);
            list("FILTER").ok_or(tsdb!("missing FILTER argument"))?
        }
    };
    query.is_latest = after(rest, "LATEST").is_some();
    query.has_all_labels = after(rest, "WITHLABELS").is_some();
    if let Some(names) = list("SELECTED_LABELS") {
        query.selected_labels = match names.len() {
            _ if query.has_all_labels => {
                Err(tsdb!("cannot accept WITHLABELS and SELECT_LABELS together"))
            }
            0 => Err(tsdb!("SELECT_LABELS should have at least 1 parameter")),
            1..=SELECTED_LABELS_MAX => Ok(names.iter().map(<[u8]>::to_vec).collect()),
            _ => Err(tsdb!("reached max size for SELECT_LABELS")),
        }?;
    }
    Ok(Box::new(SeriesQuery { filter: parse_filter(filter)?, reads_values: true, ..query }))
}

/// Parses `label REDUCE reducer`.
fn parse_grouping(args: Args<'_>, range: &RangeQuery) -> Result<(Vec<u8>, AggregatorKind), Error> {
    if args.iter().skip(1).any(|arg| is_keyword(arg, "FILTER")) {
        return Err(tsdb!("GROUPBY should always come after filter"));
    } else if args.len() != 3 || !is_keyword(&args[1], "REDUCE") {
        return Err(Error::Arity(range.command));
    } else if range.aggregators.len() > 1 {
        return Err(tsdb!("GROUPBY is not allowed when multiple aggregators are specified"));
    }
    let reducer = AggregatorKind::parse(&args[2]).filter(|it| !matches!(it, First | Last | Twa));
    Ok((args[0].to_vec(), reducer.ok_or(tsdb!("Invalid reducer type"))?))
}

fn parse_filter(args: Args<'_>) -> Result<Vec<LabelMatcher>, Error> {
    if args.len() > MATCHERS_MAX {
        return Err(tsdb!("too many matchers"));
    }
    let filter: Option<Vec<_>> = args.iter().map(parse_matcher).collect();
    let filter = filter.ok_or(tsdb!("failed parsing labels"))?;
    let is_selective = filter.iter().any(LabelMatcher::is_selective);
    is_selective.then_some(filter).ok_or(tsdb!("please provide at least one matcher"))
}

/// Parses `name=values` or `name!=values`, with one value, a list in parentheses, or none.
fn parse_matcher(text: &[u8]) -> Option<LabelMatcher> {
    let (name, values) = text.split_at(text.iter().position(|byte| *byte == b'=')?);
    let values = match &values[1..] {
        [] => None,
        [b'(', list @ ..] => {
            let items = list.strip_suffix(b")")?.split(|byte| *byte == b',');
            let items = items.map(|item| (!item.is_empty() || list == b")").then(|| item.to_vec()));
            Some(items.collect::<Option<_>>()?)
        }
        value => Some([value.to_vec()].into()),
    };
    let is_negated = name.ends_with(b"!") == values.is_some();
    let name = name.strip_suffix(b"!").unwrap_or(name).to_vec();
    (!name.is_empty()).then_some(LabelMatcher { name, values, is_negated })
}

impl LabelQuery for SeriesQuery {
    fn filter(&self) -> &[LabelMatcher] {
        &self.filter
    }

    fn reads_values(&self) -> bool {
        self.reads_values
    }

    fn read(
        &self,
        keys: KeyReader<'_, '_>,
        key: &[u8],
        ResultLimits { bytes_max, inline_records }: ResultLimits,
    ) -> Result<Option<(Vec<u8>, usize)>, Error> {
        if !self.reads_values {
            return Ok(keys.find(keys.shard.key(key)).map(|_| (Vec::new(), 1)));
        }
        let (now, mut changes) = (keys.now, BatchChanges::default());
        let mut result = WireWriter(Vec::with_capacity(RESULT_BYTES_MIN));
        let mut batch = SeriesBatch::new(keys, now, &mut changes);
        batch.open(key);
        let Ok(series) = batch.get(FIRST) else { return Ok(None) };
        let has_labels =
            self.has_all_labels || !self.selected_labels.is_empty() || self.grouping.is_some();
        result.text(if has_labels { series.get(LABELS) } else { &[] });
        if let Some(range) = &self.range
            && series.total > inline_records as u64
            && range.is_divisible()
            && series.chunks(range.bounds(), false).nth(inline_records).is_some()
        {
            windows::write(range, series, &mut result);
            return Ok(Some((result.0, inline_records)));
        }
        result.0.extend(match &self.range {
            Some(range) => range.run(&mut batch, bytes_max)?,
            None => last_row(&mut batch, self.is_latest)?,
        });
        Ok(Some((result.0, 4 + batch[FIRST].decoded_samples.get() / SAMPLES_PER_RECORD)))
    }

    fn begin_reply(
        self: Arc<Self>,
        results: &[KeyResult],
        reply: &mut Reply<'_>,
    ) -> Box<dyn LabelReply> {
        Box::new(reply::SeriesReply::begin(self, results, reply))
    }
}
