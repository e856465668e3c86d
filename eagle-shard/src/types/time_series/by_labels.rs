//! The commands that select series by their labels. A shard's result for a series is its labels,
//! if they are needed, and its rows. The client's core forms the groups.

use std::collections::BTreeMap;

use eagle_resp::{Args, Protocol, Reply};

use super::{
    aggregate::AggregatorKind::{self, First, Last, Sum, Twa},
    batch::{BatchChanges, FIRST, SeriesBatch},
    chunk::TimeSample,
    options::after,
    range::RangeQuery,
    read::{begin_entry, begin_named, last_row, write_labels, write_row, write_rows},
    series::LABELS,
};
use crate::{
    call::is_keyword,
    error::Error,
    keyspace::relations::{
        labels::{LabelMatcher, LabelQuery, label_pairs},
        links::KeyReader,
    },
    search::exec::encoding::{WireReader, WireWriter},
    value::EntryRef,
};

const MATCHERS_MAX: usize = 1024;
const SELECTED_LABELS_MAX: usize = 50;
/// Decoding this many samples costs about as much as reading a record.
const SAMPLES_PER_RECORD: usize = 32;
/// The words that end a list of labels or matchers.
const KEYWORDS: &str = "AGGREGATION ALIGN COUNT FILTER FILTER_BY_TS FILTER_BY_VALUE GROUPBY LATEST \
    REDUCE SELECTED_LABELS WITHLABELS";

#[derive(Debug, Default)]
struct SeriesQuery {
    filter: Vec<LabelMatcher>,
    /// It is not `TS.QUERYINDEX`.
    reads_values: bool,
    /// `None` for `TS.MGET`.
    range: Option<RangeQuery>,
    is_latest: bool,
    has_all_labels: bool,
    selected_labels: Vec<Vec<u8>>,
    /// The label and the reducer of `GROUPBY`.
    grouping: Option<(Vec<u8>, AggregatorKind)>,
}

pub(super) fn parse(args: Args<'_>) -> Result<Box<dyn LabelQuery>, Error> {
    let (mut query, all) = (SeriesQuery::default(), args.from(1));
    // The label of `GROUPBY` is no option, whatever its name.
    let grouping = after(all, "GROUPBY").filter(|_| args[0].ends_with(b"range"));
    let rest = all.first(all.len() - grouping.map_or(0, |it| it.len()));
    let list = |option| {
        let is_item = |arg: &&[u8]| !KEYWORDS.split(' ').any(|word| is_keyword(arg, word));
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

/// The labels and the rows of a result.
fn split_result(result: &[u8]) -> (&[u8], &[u8]) {
    let mut wire = WireReader(result);
    (wire.text().unwrap_or_default(), wire.0)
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
        bytes_max: usize,
    ) -> Result<Option<(Vec<u8>, usize)>, Error> {
        if !self.reads_values {
            return Ok(keys.find(keys.shard.key(key)).map(|_| (Vec::new(), 1)));
        }
        let (now, mut changes, mut result) =
            (keys.now, BatchChanges::default(), WireWriter::default());
        let mut batch = SeriesBatch::new(keys, now, &mut changes);
        batch.open(key);
        let Ok(series) = batch.get(FIRST) else { return Ok(None) };
        let has_labels =
            self.has_all_labels || !self.selected_labels.is_empty() || self.grouping.is_some();
        result.text(if has_labels { series.get(LABELS) } else { &[] });
        result.0.extend(match &self.range {
            Some(range) => range.run(&mut batch, bytes_max)?,
            None => last_row(&mut batch, self.is_latest)?,
        });
        Ok(Some((result.0, 4 + batch[FIRST].decoded_samples.get() / SAMPLES_PER_RECORD)))
    }

    fn write_reply(&self, results: &BTreeMap<Vec<u8>, Vec<u8>>, reply: &mut Reply<'_>) {
        if !self.reads_values {
            reply.set(results.len());
            return results.keys().for_each(|key| reply.bulk(key));
        } else if let (Some(range), Some(grouping)) = (&self.range, &self.grouping) {
            return self.write_groups(range, grouping, results, reply);
        }
        begin_named(results.len(), reply);
        for (key, result) in results {
            let (labels, rows) = split_result(result);
            let described = self.range.as_ref().filter(|_| reply.protocol == Protocol::Resp3);
            begin_entry(key, 2 + usize::from(described.is_some()), reply);
            self.write_labels(label_pairs(labels), reply);
            if let Some(range) = described {
                let names = range.aggregators.iter().map(|kind| kind.name().to_lowercase());
                write_property("aggregators", &Vec::from_iter(names), reply);
            }
            match &self.range {
                Some(range) => write_rows(rows, range, reply),
                None => write_row(rows, reply),
            }
        }
    }
}

impl SeriesQuery {
    fn write_labels<'l>(
        &'l self,
        labels: impl Iterator<Item = EntryRef<'l>> + Clone,
        reply: &mut Reply<'_>,
    ) {
        if self.has_all_labels {
            return write_labels(labels.map(|(name, value)| (name, Some(value))), reply);
        }
        let value = |name| labels.clone().find(|label| label.0 == name).map(|label| label.1);
        write_labels(self.selected_labels.iter().map(|name| (&name[..], value(&name[..]))), reply);
    }

    fn write_groups(
        &self,
        range: &RangeQuery,
        (label, reducer): &(Vec<u8>, AggregatorKind),
        results: &BTreeMap<Vec<u8>, Vec<u8>>,
        reply: &mut Reply<'_>,
    ) {
        let mut groups: BTreeMap<_, (Vec<_>, Vec<_>)> = BTreeMap::new();
        for (key, (labels, rows)) in results.iter().map(|(key, it)| (&key[..], split_result(it))) {
            if let Some((_, value)) = label_pairs(labels).find(|(name, _)| name == label) {
                groups.entry(value).or_default().extend([(key, rows)]);
            }
        }
        let (name, is_resp3) = (reducer.name().to_lowercase(), reply.protocol == Protocol::Resp3);
        begin_named(groups.len(), reply);
        for (value, (keys, rows)) in groups {
            begin_entry(&[label, value].join(&b'='), if is_resp3 { 4 } else { 2 }, reply);
            let sources = keys.join(&b',');
            let labels =
                [(&label[..], value), (b"__reducer__", name.as_bytes()), (b"__source__", &sources)];
            self.write_labels(labels.into_iter().take(if is_resp3 { 1 } else { 3 }), reply);
            if is_resp3 {
                write_property("reducers", &[&name], reply);
                write_property("sources", &keys, reply);
            }
            write_rows(&reduce(&rows, *reducer, range), range, reply);
        }
    }
}

/// Combines the rows of several series that have the same time.
fn reduce(series: &[&[u8]], reducer: AggregatorKind, range: &RangeQuery) -> Vec<u8> {
    let rows = series.iter().flat_map(|rows| rows.chunks(range.row_bytes())).map(WireReader);
    let samples =
        rows.filter_map(|mut row| Some(TimeSample { time: row.number()?, value: row.double()? }));
    let (mut samples, mut rows, edge) = (Vec::from_iter(samples), WireWriter::default(), (0, None));
    samples.sort_by_key(|sample| if range.is_reverse { !sample.time } else { sample.time });
    let empty = if reducer == Sum { f64::NAN } else { reducer.empty_result(edge, edge) };
    for same in samples.chunk_by(|a, b| a.time == b.time).take(range.count) {
        let mut state = None;
        same.iter().for_each(|sample| reducer.add(&mut state, *sample, edge));
        rows.number(same[0].time).double(reducer.result(state, edge).unwrap_or(empty));
    }
    rows.0
}

fn write_property(name: &str, items: &[impl AsRef<[u8]>], reply: &mut Reply<'_>) {
    reply.map(1);
    reply.bulk(name.as_bytes());
    reply.array(items.len());
    items.iter().for_each(|item| reply.bulk(item.as_ref()));
}
