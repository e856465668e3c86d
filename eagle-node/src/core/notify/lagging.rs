//! The state of [`subscription_changes`](super::subscription_changes): for each name with changes
//! that have not taken effect, the subscribers that get the next publication.

use std::collections::VecDeque;

use ahash::AHashMap;
use eagle_shard::glob::{self, MatchCase};
use smallvec::SmallVec;

use crate::{
    core::{
        notify::tables::{ChannelName, Subscription},
        rpc::report::SubscriptionKind,
    },
    origin::ConnId,
};

#[derive(Clone, Copy, Debug)]
pub(super) struct SubscriptionChange {
    /// The number of the first publication that it concerns.
    first: u64,
    pub(super) conn: ConnId,
    pub(super) is_added: bool,
    /// The number of subscribers before it.
    len_before: usize,
}

/// The subscribers of a name that has changes.
#[derive(Debug)]
pub(super) struct LaggingSubscribers {
    /// Those that get the next publication.
    pub(super) clients: SmallVec<ConnId, 2>,
    /// In ascending order.
    pub(super) changes: VecDeque<SubscriptionChange>,
    /// The number of subscribers after those.
    pub(super) final_len: usize,
    /// How many running transactions have changed it.
    pub(super) transactions: usize,
}

impl LaggingSubscribers {
    /// How many get the publication with this number.
    pub(super) fn len_at(&self, number: u64) -> usize {
        let next = self.changes.partition_point(|change| change.first <= number);
        self.changes.get(next).map_or(self.final_len, |change| change.len_before)
    }
}

/// The subscriptions of a client that its transaction has added (`true`) or removed so far.
pub(super) type OwnChanges = Vec<(Subscription, bool)>;

/// For each kind of subscription.
pub(super) type ByName<T> = [AHashMap<ChannelName, T>; 3];

/// The changes on a core that have not taken effect.
#[derive(Debug, Default)]
pub(super) struct SubscriptionChanges {
    pub(super) lagging: ByName<LaggingSubscribers>,
    /// The name of each change that has its number, in ascending order.
    pub(super) order: VecDeque<(u64, Subscription)>,
    /// For each running transaction with changes: whether it was subscribed at its start.
    pub(super) of_transactions: AHashMap<ConnId, ByName<bool>>,
}

impl SubscriptionChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.lagging.iter().all(|names| names.is_empty())
    }

    pub(super) fn add(
        &mut self,
        first: u64,
        (kind, name): Subscription,
        conn: ConnId,
        is_added: bool,
    ) {
        let lagging = self.lagging[kind as usize].get_mut(&name).expect("the change has begun");
        let len_before = lagging.final_len;
        lagging.final_len = if is_added { len_before + 1 } else { len_before - 1 };
        lagging.changes.push_back(SubscriptionChange { first, conn, is_added, len_before });
        self.order.push_back((first, (kind, name)));
    }

    /// The changes of a client's transaction that concern a message.
    pub(super) fn own_changes(
        &self,
        conn: ConnId,
        has_subscription: impl Fn(SubscriptionKind, &[u8]) -> bool,
        (kind, channel): (SubscriptionKind, &[u8]),
    ) -> OwnChanges {
        let Some(own) = self.of_transactions.get(&conn) else { return Vec::new() };
        let patterns = own[SubscriptionKind::Pattern as usize].iter().filter(|(pattern, _)| {
            kind != SubscriptionKind::Shard && glob::matches(pattern, channel, MatchCase::Sensitive)
        });
        let patterns = patterns.map(|it| (SubscriptionKind::Pattern, it));
        let all = own[kind as usize].get_key_value(channel).map(|it| (kind, it)).into_iter();
        let changed = all
            .chain(patterns)
            .filter(|(kind, (name, was))| has_subscription(*kind, name) != **was);
        changed.map(|(kind, (name, was))| ((kind, name.clone()), !was)).collect()
    }
}
