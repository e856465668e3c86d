//! How the commands on a long range of an array keep their turns short ([`crate::offload`]).

use super::{
    COLLECTION, EVENTS,
    commands::{parse_index, parse_limit, parse_range},
    view::{ArrayView, INDEX_MAX},
};
use crate::{
    call::{Call, is_keyword},
    error::Error,
    keyspace::change::{EventClass, KeyEvent},
    offload::{RemovalPlan, ValueWork},
    tiering::PlannedValue,
};

/// The typical number of elements in a page, and the time to visit them.
const PAGE_ELEMENTS: usize = 16;
const PAGE_NS: usize = 600;

pub(super) fn estimate_range(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
) -> Result<ValueWork, Error> {
    let bound = |at| match call.arg(at)? {
        b"-" => Ok(0),
        b"+" => Ok(INDEX_MAX),
        text => parse_index(text),
    };
    let (start, end, array) = (bound(2)?, bound(3)?, ArrayView(Some(value.entries(&COLLECTION)?)));
    let mut options = call.args.iter().skip(4).skip_while(|arg| !is_keyword(arg, "LIMIT"));
    // A match in each page is assumed.
    let limit = options.nth(1).map_or(Ok(usize::MAX), parse_limit)?;
    let pages = array.ranks_of([start.min(end), start.max(end)]).len();
    Ok(ValueWork::Adds(value.time_for(pages.min(limit), PAGE_NS)))
}

pub(super) fn estimate_last(value: &PlannedValue<'_>, call: &Call<'_>) -> Result<ValueWork, Error> {
    Ok(ValueWork::Adds(value.time_for(parse_limit(call.arg(2)?)? / PAGE_ELEMENTS, PAGE_NS)))
}

pub(super) fn estimate_info(value: &PlannedValue<'_>, call: &Call<'_>) -> Result<ValueWork, Error> {
    let is_full = call.args.len() > 2;
    Ok(ValueWork::Adds(if is_full { value.time_for(usize::MAX, PAGE_NS) } else { 0 }))
}

pub(super) fn slice_removal(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
) -> Result<Option<RemovalPlan>, Error> {
    let (array, limits) = (ArrayView(Some(value.entries(&COLLECTION)?)), value.shard.slice_limits);
    // A page costs more than a member of a set.
    let pages_max = limits.removed_entries / 2;
    if value.entry_count() <= pages_max {
        return Ok(None);
    }
    let (mut slices, mut all_ranks, mut pages) = (Vec::new(), Vec::new(), 0);
    for at in (2..call.args.len()).step_by(2) {
        let [start, end] = parse_range(call, at)?;
        let (mut low, high) = (start.min(end), start.max(end));
        let ranks = array.ranks_of([low, high]);
        all_ranks.push(ranks.clone());
        // Only the inner pages are certain to lose elements.
        pages += ranks.len().saturating_sub(2);
        for next in
            ranks.step_by(limits.slice_entries).skip(1).filter_map(|at| array.first_index(at))
        {
            slices.push([std::mem::replace(&mut low, next), next - 1]);
        }
        slices.push([low, high]);
    }
    let slices = slices.into_iter().map(|[low, high]| format!("{low} {high}"));
    let command =
        (call.spec, KeyEvent { name: call.spec.name, class: EVENTS | EventClass::CHANGE });
    Ok((pages > pages_max).then(|| {
        let plan = RemovalPlan::new(value, pages, command, slices);
        all_ranks.into_iter().fold(plan, |plan, ranks| plan.with_ranks(value, ranks))
    }))
}
