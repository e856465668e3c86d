//! Fetches what a command on a large hash, set or sorted set will read, through a view with a
//! fetcher ([`crate::value::fetch`]). The methods do nothing on other views.

use std::ops::{ControlFlow, Range};

use super::{
    CollectionView,
    entries::RANDOM_PICKS_MAX,
    timed::{expiry_key, with_expiry_prefix},
};
use crate::{
    call::UnixMs,
    dash::DashCursor,
    value::{ScoreBytes, decode_score, elements::ElementRef, order::ElementOrder, tree::TreeEntry},
};

/// What a command does to the hash fields that it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FieldChange {
    /// Nothing.
    Read,
    /// It removes them.
    Remove,
    /// It writes them with their current expiry.
    KeepExpiry,
    /// It writes them with this expiry.
    SetExpiry(Option<UnixMs>),
}

impl CollectionView<'_> {
    /// Whether all records that were asked for so far are in memory.
    pub(crate) fn is_fetched(&self) -> bool {
        self.element_fetcher().is_none_or(|elements| elements.fetcher.is_complete())
    }

    /// Fetches all entries.
    pub(crate) fn fetch_all(&self) {
        self.element_fetcher().map(|elements| elements.all());
    }

    /// Fetches the entries of these items.
    pub(crate) fn fetch_items<'f>(&self, items: impl Iterator<Item = &'f [u8]>) {
        if let Some(elements) = self.element_fetcher() {
            elements.fetcher.fetch_each(items, |item| _ = elements.field(item));
        }
    }

    /// Fetches what [`Self::rank`] reads.
    pub(crate) fn fetch_rank(&self, item: &[u8]) {
        if let Some(elements) = self.element_fetcher()
            && let Some(record) = elements.field(item)
        {
            elements.table.fetch_position(elements.fetcher, record);
        }
    }

    /// Fetches the entries of these ranks, unless a record for finding those was missing.
    pub(crate) fn fetch_ranks(&self, ranks: Range<usize>) {
        if let Some(elements) = self.element_fetcher().filter(|_| self.is_fetched()) {
            elements.ranks(ranks);
        }
    }

    /// Fetches for the removal of these items.
    pub(crate) fn fetch_removal<'f>(&self, items: impl Iterator<Item = &'f [u8]>) {
        let Some(elements) = self.element_fetcher() else { return };
        let mut changes = elements.changes();
        elements.fetcher.fetch_each(items, |item| _ = changes.remove(item));
        changes.finish();
    }

    /// Fetches for the removal of the entries of these ranks, unless a record for finding those was
    /// missing. In a hash, the ranks are those by expiry.
    pub(crate) fn fetch_removed_ranks(&self, ranks: Range<usize>) {
        let Some(elements) = self.element_fetcher() else { return };
        let fetch = |entry: TreeEntry| _ = elements.fetcher.prefix(entry.offset());
        if self.is_fetched()
            && elements.fetcher.fetch_each(elements.entries_of(ranks.clone()), fetch)
        {
            let log = elements.fetcher.log();
            self.fetch_removal(
                elements.entries_of(ranks).map(|at| log.read_prefix(at.offset()).key()),
            );
        }
    }

    /// Fetches for setting the scores of members. `new_score` gets the current score of a member,
    /// and the one that it comes with.
    pub(crate) fn fetch_scores<'f>(
        &self,
        members: impl Iterator<Item = (&'f [u8], f64)>,
        new_score: impl Fn(Option<f64>, f64) -> Option<f64>,
    ) {
        let Some(elements) = self.element_fetcher() else { return };
        let mut changes = elements.changes();
        elements.fetcher.fetch_each(members, |(member, score)| {
            let mut before = None;
            if !elements.fetcher.has_all(|| before = elements.field(member).map(|at| at.value())) {
                return;
            }
            let before = before.map(decode_score);
            if let Some(after) = new_score(before, score).filter(|after| Some(*after) != before) {
                changes.remove(member);
                changes.insert(member, ScoreBytes::encode(after).as_slice());
            }
        });
        changes.finish();
    }

    /// Fetches for a change of hash fields. The command first removes those of `checked` that have
    /// expired.
    pub(crate) fn fetch_fields<'f>(
        &self,
        checked: impl Iterator<Item = &'f [u8]>,
        fields: impl Iterator<Item = &'f [u8]>,
        change: FieldChange,
    ) {
        let Some(elements) = self.element_fetcher() else { return };
        if elements.table.order() != ElementOrder::Expiry {
            return match change {
                FieldChange::Remove => self.fetch_removal(fields),
                _ => self.fetch_items(fields),
            };
        }
        let mut changes = elements.changes();
        let expires = |tag| tag == ElementOrder::Expiry.tag();
        if let Some(now) = self.visible_time().filter(|_| self.expired_count() > 0) {
            elements.fetcher.fetch_each(checked, |field| {
                let record = elements.field(field).filter(|record| expires(record.tag()));
                if record.is_some_and(|record| expiry_key(record.value()) <= now.0) {
                    changes.remove(field);
                }
            });
        }
        let never = with_expiry_prefix(&[], None);
        elements.fetcher.fetch_each(fields, |field| match change {
            FieldChange::Remove => _ = changes.remove(field),
            FieldChange::KeepExpiry => {
                let old = changes.remove(field).filter(|record| expires(record.tag()));
                changes.insert(field, old.map_or(&never, |record| record.value()));
                // An expired field is added as a new one.
                if old.is_some() && self.get(field).is_none() {
                    changes.insert(field, &never);
                }
            }
            FieldChange::SetExpiry(time) => {
                changes.remove(field);
                changes.insert(field, &with_expiry_prefix(&[], time));
            }
            FieldChange::Read => _ = elements.field(field),
        });
        changes.finish();
    }

    /// Fetches one bucket of a scan, and adds its visible entries to `visited`. Returns the next
    /// cursor.
    pub(crate) fn fetch_bucket(&self, cursor: DashCursor, visited: &mut usize) -> DashCursor {
        let Some(elements) = self.element_fetcher() else { return DashCursor::START };
        elements.scan(cursor, |record| {
            *visited += usize::from(record.is_none_or(|record| self.is_visible(record)));
        })
    }

    /// Fetches what [`Self::sample`] reads for `count` distinct entries, or else what as many calls
    /// of [`Self::random`] read.
    pub(crate) fn fetch_random(&self, count: usize, are_distinct: bool) {
        self.fetch_picks(count, are_distinct, |_| {});
    }

    /// The same if the entries are then removed from a set.
    pub(crate) fn fetch_random_removal(&self, count: usize, are_distinct: bool) {
        self.fetch_picks(count, are_distinct, |member| _ = self.get(member));
    }

    fn fetch_picks(&self, count: usize, are_distinct: bool, on_pick: impl Fn(&[u8])) {
        let Some(elements) = self.element_fetcher().filter(|_| self.len() > 0) else { return };
        let is_visible = |record: ElementRef<'_>| {
            on_pick(record.key());
            self.is_visible(record)
        };
        let is_few = count < if are_distinct { self.len() / 3 } else { self.len() };
        if !is_few || !elements.random_picks((count, are_distinct), RANDOM_PICKS_MAX, is_visible) {
            elements.all();
        }
    }

    /// Fetches the entries of this set in another.
    pub(crate) fn fetch_in(&self, other: &CollectionView<'_>) {
        let Some(elements) = other.element_fetcher() else { return };
        self.try_for_each(|(member, _)| {
            elements.field(member);
            ControlFlow::Continue(())
        });
    }
}
