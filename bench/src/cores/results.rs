//! The results of `cores`, and their tables. A rate is only ever compared with the rate of one
//! shard on the same clock, real or virtual, or with that of a peer on the same real CPUs.

use std::collections::{BTreeMap, BTreeSet};

use super::loads::{LOADS, LoadSpec};
use super::measurement::LoadSample;
use crate::report::ReportTable;

/// The utilization above which the client threads may have limited a rate.
const CLIENT_LOAD_MAX: f64 = 0.9;
/// The share of a fixed rate below which a server has not kept up.
const FIXED_RATE_SHARE_MIN: f64 = 0.95;

/// The result of a load with one number of CPUs.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub(super) struct ResultCell {
    pub(super) load: String,
    pub(super) cpus: usize,
    pub(super) is_simulated: bool,
    #[serde(flatten)]
    pub(super) sample: LoadSample,
    /// The results of the peers on the same CPUs, by their names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) peers: BTreeMap<String, LoadSample>,
    /// The machine that produced it.
    pub(super) host: String,
}

impl ResultCell {
    /// Formats one of its figures, with the marks that the legend explains.
    pub(super) fn format(&self, value: f64) -> String {
        let decimals = [9.95, 0.995, 0.0995].iter().filter(|limit| value < **limit).count();
        let simulated = if self.is_simulated { " †" } else { "" };
        let limited = if self.sample.client_load > CLIENT_LOAD_MAX { " ‡" } else { "" };
        format!("{value:.decimals$}{simulated}{limited}")
    }
}

/// At most one result for each load, number of CPUs and clock.
#[derive(Default)]
pub(super) struct ResultSet {
    pub(super) cells: Vec<ResultCell>,
}

impl ResultSet {
    /// Adds or replaces a result.
    pub(super) fn insert(&mut self, cell: ResultCell) {
        match self.position(&cell.load, cell.cpus, cell.is_simulated) {
            Some(index) => self.cells[index] = cell,
            None => self.cells.push(cell),
        }
    }

    pub(super) fn get(&self, load: &str, cpus: usize, is_simulated: bool) -> Option<&ResultCell> {
        self.position(load, cpus, is_simulated).map(|index| &self.cells[index])
    }

    /// The loads that have results.
    pub(super) fn loads(&self) -> impl Iterator<Item = &'static LoadSpec> {
        LOADS.iter().filter(|load| self.cells.iter().any(|cell| cell.load == load.name))
    }

    /// A rate as a multiple of that of one shard.
    pub(super) fn speedup(&self, cell: &ResultCell) -> Option<f64> {
        Some(cell.sample.rate / self.get(&cell.load, 1, cell.is_simulated)?.sample.rate)
    }

    /// The tables and their legend.
    pub(super) fn markdown(&self) -> String {
        let unlimited = self.loads().filter(|load| load.rate.is_none());
        let rates = self.table(unlimited, |_, cell| match cell.cpus {
            1 => Some(cell.format(cell.sample.rate / 1e3)),
            _ => Some(cell.format(self.speedup(cell)?)),
        });
        let busy = self.table(self.loads(), |load, cell| {
            let (text, rate) = (cell.format(cell.sample.busy_cpus), cell.sample.rate);
            let lags = load.rate.is_some_and(|goal| rate < FIXED_RATE_SHARE_MIN * goal as f64);
            Some(if lags { format!("{text} (reaches {:.0},000)", rate / 1e3) } else { text })
        });
        let mut text = format!(
            "Throughput: thousands of requests per second for one shard, and multiples of that.\n\n\
             {rates}\nBusy CPUs, on one replica if the load has any.\n\n{busy}\n"
        );
        for peer in self.cells.iter().flat_map(|cell| cell.peers.keys()).collect::<BTreeSet<_>>() {
            text += &self.peer_table(peer);
        }
        for (mark, meaning) in [
            ('†', "Simulated in virtual time."),
            ('‡', "The client threads were saturated, so the server may be faster."),
        ] {
            if text.contains(mark) {
                text += &format!("- {mark} {meaning}\n");
            }
        }
        for host in self.cells.iter().map(|cell| &cell.host).collect::<BTreeSet<_>>() {
            text += &format!("- Host: {host}.\n");
        }
        text
    }

    fn peer_table(&self, name: &str) -> String {
        let loads = self.loads().filter(|load| {
            self.cells.iter().any(|cell| cell.load == load.name && cell.peers.contains_key(name))
        });
        let table = self.table(loads, |_, cell| {
            let (ours, peer) = (cell.sample, cell.peers.get(name)?);
            let is_limited = ours.client_load.max(peer.client_load) > CLIENT_LOAD_MAX;
            let mark = if is_limited { " ‡" } else { "" };
            Some(format!("{:.2}{mark} ({:.1})", ours.rate / peer.rate, peer.busy_cpus))
        });
        format!(
            "Throughput as a multiple of {name}, which has an I/O thread for each CPU and no \
             persistence.\nIts busy CPUs are in parentheses.\n\n{table}\n"
        )
    }

    fn table(
        &self,
        loads: impl Iterator<Item = &'static LoadSpec>,
        format: impl Fn(&LoadSpec, &ResultCell) -> Option<String>,
    ) -> String {
        let columns: BTreeSet<usize> = self.cells.iter().map(|cell| cell.cpus).collect();
        let mut headers = vec!["load".to_owned()];
        headers.extend(columns.iter().map(|cpus| column_name(*cpus)));
        let mut table = ReportTable::new(&headers);
        for load in loads {
            let mut row = vec![load.name.to_owned()];
            for cpus in &columns {
                let cells = [false, true].map(|simulated| self.get(load.name, *cpus, simulated));
                let texts = cells.into_iter().filter_map(|cell| format(load, cell?));
                row.push(texts.collect::<Vec<_>>().join(", "));
            }
            table.row(row);
        }
        table.markdown()
    }

    fn position(&self, load: &str, cpus: usize, is_simulated: bool) -> Option<usize> {
        let wanted = (load, cpus, is_simulated);
        self.cells.iter().position(|cell| (&*cell.load, cell.cpus, cell.is_simulated) == wanted)
    }
}

pub(super) fn column_name(cpus: usize) -> String {
    if cpus == 1 { "1 shard".into() } else { format!("{cpus} CPUs") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_compared_with_one_shard_on_the_same_clock() {
        // Only simulated figures are marked, and the last result replaces the one before it.
        let mut results = ResultSet::default();
        for (cpus, is_simulated, rate) in
            [(1, false, 1e5), (1, true, 2e5), (4, false, 3e5), (16, true, 1e5), (16, true, 1e6)]
        {
            let sample = LoadSample { rate, busy_cpus: 1.0, client_load: 0.0 };
            let (load, host) = (LOADS[0].name.into(), String::new());
            results.insert(ResultCell {
                load,
                cpus,
                is_simulated,
                sample,
                peers: BTreeMap::new(),
                host,
            });
        }
        let text = results.markdown();
        assert!(text.contains("| 100, 200 † | 3.0    | 5.0 †   |"), "{text}");
    }

    #[test]
    fn a_peer_gets_a_table_and_is_saved_with_its_cell() {
        // The ratio is marked, because the clients may have limited the peer.
        let sample = LoadSample { rate: 3e5, busy_cpus: 4.0, client_load: 0.5 };
        let peer = LoadSample { rate: 4e5, busy_cpus: 3.5, client_load: 1.0 };
        let (load, peers) = (LOADS[0].name.into(), [("Valkey".into(), peer)].into());
        let cell =
            ResultCell { load, cpus: 4, is_simulated: false, sample, peers, host: "".into() };
        let saved = serde_json::to_string(&cell).unwrap();
        let text = ResultSet { cells: vec![serde_json::from_str(&saved).unwrap()] }.markdown();
        assert!(text.contains("multiple of Valkey") && text.contains("| 0.75 ‡ (3.5) |"), "{text}");
    }
}
