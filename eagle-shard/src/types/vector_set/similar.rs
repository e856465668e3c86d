//! `VSIM` and `VLINKS`. The graph of a large set proposes candidates; otherwise all elements are.

use std::cell::Cell;

use eagle_resp::{
    Args, Protocol, Reply,
    number::{parse_f64, parse_u64},
};
use roaring::RoaringBitmap;

use super::{
    commands::{OpenedSet, find_for_read, open, planned, reply_attributes},
    filter::AttributeFilter,
    value::{EFFORTS, VectorSet, element_key, element_name},
    vector::{BAD_VECTOR, parse_vector},
};
use crate::{
    call::{Call, is_keyword},
    error::Error,
    offload::ValueWork,
    search::ElementGraph,
    shard::Shard,
    tiering::PlannedValue,
    types::sketch::integer_in,
    value::large_collection_id,
};

/// The default `FILTER-EF` for each result.
const FILTER_EFFORT_PER_RESULT: usize = 100;

/// The time to compare an element, besides the bytes of its vector, and to test its attributes.
const COMPARE_NS: usize = 150;
const FILTER_NS: usize = 250;
/// The elements from which the share that passes a filter is estimated.
const FILTER_SAMPLES: usize = 32;

/// The options of `VSIM`.
struct SimilarityQuery<'a> {
    count: usize,
    ef: usize,
    epsilon: f64,
    filter: Option<AttributeFilter<'a>>,
    filter_ef: Option<usize>,
    is_exact: bool,
    with_scores: bool,
    with_attributes: bool,
}

/// The distance of an element, from 0 to 1, and its name.
type SimilarElement = (f64, Vec<u8>);

pub(super) fn run_search(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let found = find_for_read(shard, call)?;
    let work = search(open(shard, found), call)?;
    // Slow searches would starve the background work that ends them, so each does as much of it.
    if work > 0
        && let Some(id) = found.and_then(|found| large_collection_id(shard.record(found)))
    {
        shard.maintain_element_graph(id, work);
    }
    Ok(())
}

/// Returns the work that it has spent on elements that the graph lacks.
pub(super) fn search(set: OpenedSet<'_>, call: &mut Call<'_>) -> Result<usize, Error> {
    let Some(set @ VectorSet { header, entries }) = set? else {
        call.reply.array(0);
        return Ok(0);
    };
    let (mut components, at) = if is_keyword(call.arg(2)?, "ELE") {
        let (vector, _) =
            set.get(call.arg(3)?).ok_or(Error::Message("ERR element not found in set"))?;
        (header.quantization.decode(vector, header.dimensions), 4)
    } else {
        parse_vector(call.args, 2).ok_or(BAD_VECTOR)?
    };
    // A square projection applies too, or an element's own vector would not find it.
    let is_input = components.len() == header.input_dimensions && !is_keyword(call.arg(2)?, "ELE");
    if is_input || components.len() != header.dimensions {
        let projected = set.project(&components).map_err(|line| call.reply.error_line(&line));
        let Ok(projected) = projected else { return Ok(0) };
        components = projected;
    }
    let Some(mut query) = SimilarityQuery::parse(call.args, at, &mut call.reply)? else {
        return Ok(0);
    };
    let target = header.quantization.encode(components);
    let nodes = query.candidates(set, &target);
    if nodes.is_none() {
        query.limit_filter(set, &target);
    }
    query.reply(set, &query.rank(set, &target, nodes), &mut call.reply);
    let unlinked = entries.graph().map_or(set.len(), |graph| graph.pending_count());
    Ok(unlinked * header.graph_params().distance_work())
}

pub(super) fn estimate(value: &PlannedValue<'_>, call: &Call<'_>) -> Result<ValueWork, Error> {
    let set = planned(value)?.ok_or(Error::WrongType)?;
    let compare_ns = COMPARE_NS + set.header.graph_params().vector_bytes / 2;
    let is_short =
        |count: usize| count * (compare_ns + FILTER_NS) <= value.shard.slice_limits.inline_ns;
    if is_short(set.len()) {
        return Ok(ValueWork::Adds(0));
    }
    let components = parse_u64(call.arg(3)?).filter(|_| is_keyword(&call.args[2], "VALUES"));
    let (at, mut unused) = ((components.unwrap_or(0) as usize).saturating_add(4), Vec::new());
    let mut errors = Reply::new(&mut unused, Protocol::Resp2);
    let query = SimilarityQuery::parse(call.args, at, &mut errors)?.ok_or(Error::Syntax)?;
    let (ef, graph) = (query.ef.max(query.count), set.entries.graph().filter(|_| !query.is_exact));
    let compared = |steps: usize| {
        let linked = steps.saturating_mul(set.header.degree).min(set.len());
        graph.map_or(set.len(), |graph| set.len().min(linked + graph.pending_count()))
    };
    let Some(filter) = &query.filter else { return Ok(ValueWork::Adds(compared(ef) * compare_ns)) };
    let mut count = compared(query.filter_steps());
    if !is_short(count) {
        let sample = value.sample(FILTER_SAMPLES).flatten();
        let elements = sample.filter(|element| element_name(element.key()).is_some());
        let passed = elements.filter(|it| filter.matches(set.header.split(it.value()).1)).count();
        let expected =
            compared(ef.saturating_mul(FILTER_SAMPLES).checked_div(passed).unwrap_or(usize::MAX));
        // A search that visits more gives up, and compares all elements.
        if expected < set.len() / ElementGraph::SEARCH_COST_FACTOR {
            count = count.min(expected);
        }
    }
    Ok(ValueWork::Adds(count * (compare_ns + FILTER_NS)))
}

pub(super) fn links(set: OpenedSet<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let with_scores = match call.args.len() {
        3 => false,
        4 if is_keyword(call.arg(3)?, "WITHSCORES") => true,
        _ => return Err(Error::Arity(call.spec.name)),
    };
    let name = call.arg(2)?;
    let Some((set, (vector, _))) = set?.and_then(|set| Some((set, set.get(name)?))) else {
        call.reply.null();
        return Ok(());
    };
    let mut query = SimilarityQuery { with_scores, count: usize::MAX, ..SimilarityQuery::DEFAULT };
    let linked = set.entries.graph().zip(set.entries.element_offset(&element_key(name)));
    let mut layers: Vec<_> =
        linked.into_iter().flat_map(|(graph, offset)| graph.links(offset)).map(Some).collect();
    if layers.is_empty() {
        query.count = set.header.degree + 1;
        layers.push(query.candidates(set, vector.0));
    }
    call.reply.array(layers.len());
    for nodes in layers {
        let mut neighbors = query.rank(set, vector.0, nodes);
        neighbors.retain(|(_, other)| other != name);
        query.reply(set, &neighbors, &mut call.reply);
    }
    Ok(())
}

impl<'a> SimilarityQuery<'a> {
    const DEFAULT: Self = Self {
        count: 10,
        ef: 100,
        epsilon: f64::INFINITY,
        filter: None,
        filter_ef: None,
        is_exact: false,
        with_scores: false,
        with_attributes: false,
    };

    /// Parses the arguments from an index on. `None` after it has replied with an error.
    fn parse(args: Args<'a>, at: usize, reply: &mut Reply<'_>) -> Result<Option<Self>, Error> {
        const BAD_SYNTAX: Error = Error::Message("ERR syntax error in VSIM command");
        let positive =
            |text, error| integer_in(text, 1..=i64::MAX as u64, error).map(|it| it as usize);
        let mut query = Self::DEFAULT;
        let mut options = args.iter().skip(at);
        while let Some(option) = options.next() {
            let mut value = || options.next().ok_or(BAD_SYNTAX);
            match &option.to_ascii_uppercase()[..] {
                b"WITHSCORES" => query.with_scores = true,
                b"WITHATTRIBS" => query.with_attributes = true,
                b"TRUTH" => query.is_exact = true,
                b"NOTHREAD" => {}
                b"COUNT" => query.count = positive(value()?, "ERR invalid COUNT")?,
                b"EF" => query.ef = integer_in(value()?, EFFORTS, "ERR invalid EF")? as usize,
                b"FILTER-EF" => {
                    query.filter_ef = Some(positive(value()?, "ERR invalid FILTER-EF")?);
                }
                b"EPSILON" => {
                    let epsilon = parse_f64(value()?).filter(|epsilon| *epsilon > 0.0);
                    query.epsilon = epsilon.ok_or(Error::Message("ERR invalid EPSILON"))?;
                }
                b"FILTER" => match AttributeFilter::parse(value()?) {
                    Ok(filter) => query.filter = Some(filter),
                    Err(line) => {
                        reply.error_bytes(&line);
                        return Ok(None);
                    }
                },
                _ => return Err(BAD_SYNTAX),
            }
        }
        Ok(Some(query))
    }

    /// After how many nodes a search with a filter gives up.
    fn filter_steps(&self) -> usize {
        let steps = self.filter_ef.unwrap_or(self.count.saturating_mul(FILTER_EFFORT_PER_RESULT));
        steps.max(self.ef).max(self.count)
    }

    /// The graph's nodes that may be results. `None` stands for all elements.
    fn candidates(&self, set: VectorSet<'_>, target: &[u8]) -> Option<RoaringBitmap> {
        let graph = set.entries.graph().filter(|_| !self.is_exact)?;
        let ef = self.ef.max(self.count);
        let Some(filter) = &self.filter else {
            return graph.search(target, (ef, usize::MAX), |_| true);
        };
        // A planner accepts what it lacks, or it would fetch far more than the search needs.
        let accepts = |node| {
            graph
                .record(node)
                .is_none_or(|record| filter.matches(set.header.split(record.value()).1))
        };
        graph.search(target, (ef, self.filter_steps()), accepts)
    }

    /// Applies `FILTER-EF` to a search without the graph: the filter is tried on as many of the
    /// nearest elements as a search of the graph would reach.
    fn limit_filter(&mut self, set: VectorSet<'_>, target: &[u8]) {
        let count = self.filter_ef.unwrap_or(usize::MAX).saturating_mul(set.header.degree);
        if self.filter.is_some() && !self.is_exact && count < set.len() {
            let nearest = Self { count, ..Self::DEFAULT }.rank(set, target, None);
            self.epsilon = nearest.last().map_or(0.0, |last| last.0.min(self.epsilon));
        }
    }

    /// The nearest of the candidates that pass the filter. Names break ties.
    fn rank(
        &self,
        set: VectorSet<'_>,
        target: &[u8],
        nodes: Option<RoaringBitmap>,
    ) -> Vec<SimilarElement> {
        let VectorSet { header, entries } = set;
        let unit = |distance| header.quantization.unit_distance(distance, header.dimensions);
        let sort = |found: &mut Vec<SimilarElement>| {
            found.sort_by(|one, other| one.0.total_cmp(&other.0).then_with(|| one.1.cmp(&other.1)));
            found.truncate(self.count);
        };
        let (mut found, bound) = (Vec::new(), Cell::new(self.epsilon));
        let is_wanted = |distance| unit(distance) <= bound.get();
        let mut offer = |distance, name: &[u8], attributes: &[u8]| {
            if self.filter.as_ref().is_none_or(|filter| filter.matches(attributes)) {
                found.push((unit(distance), name.to_vec()));
                if found.len() == self.count || found.len() / 2 >= self.count {
                    sort(&mut found);
                    bound.set(found[self.count - 1].0);
                }
            }
        };
        if let Some(graph) = entries.graph() {
            graph.compare(target, nodes, is_wanted, |distance, node| match graph.record(node) {
                Some(record) => {
                    let name = element_name(record.key()).unwrap_or_default();
                    offer(distance, name, header.split(record.value()).1);
                }
                // A planner counts what it lacks, or it would fetch all candidates.
                None => offer(distance, b"", b""),
            });
        } else {
            entries.for_each(|(key, value)| {
                let Some(name) = element_name(key) else { return };
                let (vector, attributes) = header.split(value);
                let distance = header.quantization.distance()(target, vector.0);
                if is_wanted(distance) {
                    offer(distance, name, attributes);
                }
            });
        }
        sort(&mut found);
        found
    }

    fn reply(&self, set: VectorSet<'_>, found: &[SimilarElement], reply: &mut Reply<'_>) {
        let details = usize::from(self.with_scores) + usize::from(self.with_attributes);
        let is_map = details > 0 && reply.protocol == Protocol::Resp3;
        if is_map {
            reply.map(found.len());
        } else {
            reply.array(found.len() * (1 + details));
        }
        for (distance, name) in found {
            reply.bulk(name);
            if is_map && details > 1 {
                reply.array(details);
            }
            if self.with_scores {
                reply.double(1.0 - distance);
            }
            if self.with_attributes {
                reply_attributes(Some(set), name, reply);
            }
        }
    }
}
