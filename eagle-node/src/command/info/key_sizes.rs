//! The section `keysizes`: a line such as `db0_distrib_lists_items:2=10,1K=1` for each type.

use std::fmt::Write as _;

use eagle_shard::keyspace::sizes::MEASURED_TYPES;

use super::InfoContext;

pub(in crate::command) fn write_info(node: &InfoContext<'_>, text: &mut String) {
    let bins = Vec::from_iter(node.metrics.key_sizes.iter().map(|(bin, count)| (*bin, *count)));
    for line in bins.chunk_by(|((db, kind, _), _), (next, _)| (*db, *kind) == (next.0, next.1)) {
        let (db, kind, _) = line[0].0;
        let counts = line.iter().map(|((.., len), count)| {
            let power = len.max(&1).ilog2() as usize / 10;
            format!("{}{}={count}", len >> (10 * power), ["", "K", "M", "G", "T"][power])
        });
        let (name, counts) = (MEASURED_TYPES[kind].1, Vec::from_iter(counts).join(","));
        let _ = write!(text, "db{db}_distrib_{name}:{counts}\r\n");
    }
}
