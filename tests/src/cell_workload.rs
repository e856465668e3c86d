//! A deterministic write workload whose expected state follows from the number of acknowledged
//! commands alone.
//!
//! Each connection owns a set of *cells* (keys or hash fields), and sets or deletes them
//! round-robin. The number of acknowledged commands therefore determines every cell, except those
//! that in-flight commands may have touched.

use eagle_resp::RespValue;

/// The number of client connections.
pub const CONNECTIONS: u64 = 4;
/// Commands per pipelined batch on each connection.
pub const BATCH: u64 = 32;
/// Cells per connection that are keys.
const KEYS: u64 = 900;
/// Cells per connection that are hash fields. Each hash gets more than fit in one packed record.
const FIELDS: u64 = 600;
const HASHES: u64 = 3;
const CELLS: u64 = KEYS + FIELDS;

/// Command number `index` of a connection, counted from 0.
#[must_use]
pub fn command(connection: u64, index: u64) -> Vec<Vec<u8>> {
    let cell = index % CELLS;
    let names = names(connection, cell);
    match (value(connection, index), names.as_slice()) {
        (Some(value), [key]) => vec!["SET".into(), key.clone(), value],
        (Some(value), [key, field]) => vec!["HSET".into(), key.clone(), field.clone(), value],
        (None, [key]) => vec!["DEL".into(), key.clone()],
        (None, [key, field]) => vec!["HDEL".into(), key.clone(), field.clone()],
        _ => unreachable!("a cell has one name or two"),
    }
}

/// Commands that read every cell of a connection.
pub fn read_commands(connection: u64) -> impl Iterator<Item = Vec<Vec<u8>>> {
    (0..CELLS).map(move |cell| {
        let mut args = names(connection, cell);
        args.insert(0, if args.len() == 1 { "GET".into() } else { "HGET".into() });
        args
    })
}

/// Whether `found` is valid for a cell (numbered as in [`read_commands`]): its value after
/// `acknowledged` commands of the connection, or after any of the next `in_flight`.
#[must_use]
pub fn is_valid_value(
    connection: u64,
    cell: u64,
    found: &RespValue,
    acknowledged: u64,
    in_flight: u64,
) -> bool {
    let found = match found {
        RespValue::Bulk(bytes) => Some(bytes.as_slice()),
        RespValue::Null => None,
        _ => return false,
    };
    let last = (acknowledged > cell).then(|| acknowledged - 1 - (acknowledged - 1 - cell) % CELLS);
    let is_last = match last {
        Some(index) => found == value(connection, index).as_deref(),
        None => found.is_none(),
    };
    let mut later = (acknowledged..acknowledged + in_flight).filter(|index| index % CELLS == cell);
    is_last || later.any(|index| found == value(connection, index).as_deref())
}

fn names(connection: u64, cell: u64) -> Vec<Vec<u8>> {
    match cell.checked_sub(KEYS) {
        None => vec![format!("key:{connection}:{cell}").into()],
        Some(field) => vec![
            format!("hash:{connection}:{}", field % HASHES).into(),
            format!("field:{field}").into(),
        ],
    }
}

/// The value that a command writes, or `None` if it deletes the cell. Most values have a few
/// hundred bytes, and a few are larger than an extent.
fn value(connection: u64, index: u64) -> Option<Vec<u8>> {
    if (index % CELLS + index / CELLS) % 4 == 3 {
        return None;
    }
    let mut value = format!("{connection}:{index}:").into_bytes();
    let len = match index % 8191 {
        7 => 1_500_000,
        nth if nth % 199 == 0 => 30_000,
        nth => 40 + nth % 300,
    };
    value.resize(value.len() + usize::try_from(len).unwrap_or(0), b'a' + (index % 26) as u8);
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_acknowledged_count_detects_lost_writes() {
        // The state is valid however many in-flight commands executed, and an older state is
        // detected.
        let mut cells = vec![RespValue::Null; usize::try_from(CELLS).unwrap()];
        let before = cells.clone();
        let run = |cells: &mut Vec<RespValue>, range: std::ops::Range<u64>| {
            for index in range {
                cells[usize::try_from(index % CELLS).unwrap()] =
                    value(1, index).map_or(RespValue::Null, RespValue::Bulk);
            }
        };
        let lost = |cells: &[RespValue], acknowledged| {
            (0..)
                .zip(cells)
                .filter(|(cell, found)| !is_valid_value(1, *cell, found, acknowledged, 2 * BATCH))
                .count()
        };
        assert_eq!(lost(&before, 0), 0);
        run(&mut cells, 0..5000);
        assert_eq!(lost(&cells, 5000), 0);
        assert!(lost(&before, 5000) > 900);
        let older = cells.clone();
        run(&mut cells, 5000..5010);
        assert_eq!(lost(&cells, 5000), 0);
        assert_eq!(lost(&older, 5010), 10);
        assert_eq!(command(1, 901)[0], b"HSET");
        assert_eq!(read_commands(1).count(), cells.len());
    }
}
