//! Loads that replace the items of each data type, at a constant size of the data.

/// The number of items.
pub const ITEMS: usize = 1000;
/// The size of an item's value.
pub const VALUE_BYTES: usize = 4000;

/// The commands that add an item, and those that replace one. `#` is its number, `%` that of its
/// collection, `@` its new value and `!` its old one.
pub const LOADS: [(&str, &str); 9] = [
    ("SET # @", "SET # @"),
    ("SET # @ EX 100000", "DEL #;SET # @ EX 100000"),
    // Locks with long names leave tombstones, while the other data hardly changes.
    ("MSET # @ count:# 0", "SET @ 1 NX EX 30;DEL @;SET count:# 1"),
    ("HSET % # @", "HDEL % #;HSET % # @"),
    ("SADD % @", "SREM % !;SADD % @"),
    ("ZADD % # @", "ZREM % !;ZADD % # @"),
    ("RPUSH % @", "LPOP %;RPUSH % @"),
    ("XADD % * field @", "XADD % MAXLEN 250 * field @"),
    ("JSON.SET # $ {\"a\":\"@\"}", "JSON.SET # $ {\"a\":\"@\"}"),
];

/// The commands of a pattern of [`LOADS`], for an item that was replaced `generation` times.
#[must_use]
pub fn commands(pattern: &str, item: usize, generation: usize) -> Vec<String> {
    let value =
        |generation: usize| format!("{item:04}{generation:04}") + &"v".repeat(VALUE_BYTES - 8);
    let word = |word: &str| match word {
        "%" => format!("collection:{}", item % 4),
        "!" => value(generation - 1),
        _ if word.contains('@') => word.replace('@', &value(generation)),
        _ => word.replace('#', &item.to_string()),
    };
    pattern.split(';').map(|line| Vec::from_iter(line.split(' ').map(word)).join(" ")).collect()
}
