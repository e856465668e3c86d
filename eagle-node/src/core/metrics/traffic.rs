//! Sums the work of clients by user, by client name and by address, closed connections included.
//!
//! A session only increments its own counters. The core adds their growth to its table when its
//! cron visits the session, which is once a second, and when the session closes. So a short
//! connection counts under the user and the name that it has at its end.
//!
//! The table keeps the rows that were busiest recently. The empty name has all the rest.

use std::cmp::Reverse;

use ahash::AHashMap;
use eagle_shard::compact_sort::CompactSort;

/// A core keeps between half as many and this many rows of each kind.
const ROWS_MAX: usize = 256;
/// Longer names are cut.
const NAME_BYTES_MAX: usize = 64;
/// The weight of a row halves in this time, in microseconds.
const HALF_LIFE_US: u64 = 10_000_000;

/// What the rows of a table are.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TrafficKind {
    User,
    Name,
    Address,
}

impl TrafficKind {
    pub(crate) const ALL: [Self; 3] = [Self::User, Self::Name, Self::Address];

    /// Its name in `INFO`, JSON and metrics.
    pub(crate) fn name(self) -> &'static str {
        ["user", "name", "address"][self as usize]
    }

    /// How many rows a report has, besides the empty name.
    fn reported_rows(self) -> usize {
        [100, 20, 20][self as usize]
    }
}

/// The names of the counters of a [`Traffic`].
pub(crate) const COUNTERS: [&str; 6] =
    ["connections", "commands", "usec", "bytes_in", "bytes_out", "errors"];

/// The work of some clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Traffic {
    /// In the order of [`COUNTERS`].
    pub(crate) counts: [u64; COUNTERS.len()],
    /// Its recent share of the server, in about microseconds.
    weight: u64,
}

impl Traffic {
    fn add(&mut self, other: &Self) {
        self.counts.iter_mut().zip(other.counts).for_each(|(sum, count)| *sum += count);
        self.weight += other.weight;
    }
}

/// See the [module](self).
#[derive(Clone, Debug, Default)]
pub struct TrafficTable {
    rows: [AHashMap<Box<str>, Traffic>; 3],
    decayed_us: u64,
}

impl TrafficTable {
    /// Adds the work of a client with this user, name and address.
    pub(crate) fn add_client(&mut self, names: [&[u8]; 3], counts: [u64; COUNTERS.len()]) {
        let [connections, commands, us, bytes_in, bytes_out, errors] = counts;
        let weight = 20 * connections + commands + errors + us + (bytes_in + bytes_out) / 1000;
        for (kind, name) in TrafficKind::ALL.into_iter().zip(names) {
            let name = String::from_utf8_lossy(&name[..name.len().min(NAME_BYTES_MAX)]);
            self.add_row(kind, &name, &Traffic { counts, weight });
            if self.rows[kind as usize].len() > ROWS_MAX {
                self.reduce(kind, ROWS_MAX / 2);
            }
        }
    }

    /// Lets rows that were busy long ago give way to others.
    pub(crate) fn tick(&mut self, now_us: u64) {
        if now_us >= self.decayed_us + HALF_LIFE_US {
            self.decayed_us = now_us;
            self.rows.iter_mut().flat_map(|rows| rows.values_mut()).for_each(|it| it.weight /= 2);
        }
    }

    /// Adds another core's table.
    pub(crate) fn add(&mut self, other: &Self) {
        for (kind, rows) in TrafficKind::ALL.into_iter().zip(&other.rows) {
            rows.iter().for_each(|(name, traffic)| self.add_row(kind, name, traffic));
        }
    }

    /// Leaves only the totals.
    pub(crate) fn remove_names(&mut self) {
        TrafficKind::ALL.into_iter().for_each(|kind| self.reduce(kind, 0));
    }

    /// The busiest rows of a kind, and last the empty name.
    pub(crate) fn report(&self, kind: TrafficKind) -> Vec<(&str, Traffic)> {
        self.busiest(kind, kind.reported_rows())
    }

    fn busiest(&self, kind: TrafficKind, len: usize) -> Vec<(&str, Traffic)> {
        let mut rows = Vec::from_iter(self.rows[kind as usize].iter().map(|(n, it)| (&**n, *it)));
        rows.compact_sort_by_key(|(name, it)| (name.is_empty(), Reverse((it.weight, it.counts))));
        let named = rows.iter().take(len).take_while(|(name, _)| !name.is_empty()).count();
        let mut rest = Traffic::default();
        rows.drain(named..).for_each(|(_, traffic)| rest.add(&traffic));
        rows.push(("", rest));
        rows
    }

    fn reduce(&mut self, kind: TrafficKind, len: usize) {
        let kept =
            self.busiest(kind, len).into_iter().map(|(name, it)| (name.into(), it)).collect();
        self.rows[kind as usize] = kept;
    }

    fn add_row(&mut self, kind: TrafficKind, name: &str, traffic: &Traffic) {
        let rows = &mut self.rows[kind as usize];
        match rows.get_mut(name) {
            Some(sum) => sum.add(traffic),
            None => drop(rows.insert(name.into(), *traffic)),
        }
    }
}
