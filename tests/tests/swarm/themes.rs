//! What a cell can hold. Each theme is an ingredient. A registered data type gets its theme from
//! its samples.
//!
//! Commands are written as templates. Of the alternatives `a|b` in a word, one is drawn.
//!
//! | in a word | becomes |
//! | --- | --- |
//! | `$k` | a key of the cell |
//! | `$c`, `$p` | the cell's name, and the prefix of its keys |
//! | `$m`, `$n` | one of six members, and a digit |
//! | `$u` | a number that is unlikely to repeat |
//! | `$b` | a timeout: 0 in a world with `long-blocking`, and otherwise 1 |
//! | `$f` | a version of the cell's function library |

use std::sync::LazyLock;

use eagle_node::table;
use eagle_shard::spec::{CommandGroup, DataType, TypeSamples};

/// Values for the arguments with these names in a command's syntax.
pub(crate) type ArgumentSamples = &'static [(&'static str, &'static [&'static str])];

#[derive(Clone, Copy)]
pub(crate) struct DataTheme {
    pub name: &'static str,
    /// The commands of this group are drawn from their syntax.
    pub group: Option<CommandGroup>,
    pub samples: ArgumentSamples,
    /// Further commands.
    pub templates: &'static [&'static str],
    /// Creates a key with so many elements.
    pub create: Option<fn(&str, usize) -> Vec<String>>,
    /// Together, these read all state of the key `k`.
    pub key_reads: &'static [&'static str],
    /// These read the state that belongs to no key.
    pub cell_reads: &'static [&'static str],
    /// These remove that state.
    pub removal: &'static [&'static str],
    pub mixing: ThemeMixing,
}

/// Which other themes a cell may have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ThemeMixing {
    Any,
    /// None, because other commands would expose what Redis leaves undefined.
    Alone,
    /// It is added to the others, and has no keys of its own.
    Extra,
}

pub(crate) const BLANK: DataTheme = DataTheme {
    name: "",
    group: None,
    samples: &[],
    templates: &[],
    create: None,
    key_reads: &[],
    cell_reads: &[],
    removal: &[],
    mixing: ThemeMixing::Any,
};

/// `template` for each of `len` elements, with its number in place of `#`. Only the first six are
/// those of `$m`, and the others may be too long for a packed value.
fn elements(template: &str, len: usize) -> String {
    let padding = |nth| if nth > 5 && len % 2 == 1 { "p".repeat(70) } else { String::new() };
    let element = |nth: usize| {
        template.replace("m#", &format!("m#{}", padding(nth))).replace('#', &nth.to_string())
    };
    (0..len).map(element).collect::<Vec<_>>().join(" ")
}

fn create_string(key: &str, len: usize) -> Vec<String> {
    vec![format!("SET {key} {}", elements("#", len * (len / 40 + 1)).replace(' ', ""))]
}

fn create_stream(key: &str, len: usize) -> Vec<String> {
    let entries = (1..=len.min(120)).map(|nth| format!("XADD {key} {nth}-0 f m{nth}"));
    let group = [
        format!("XGROUP CREATE {key} a 0"),
        format!("XREADGROUP GROUP a a COUNT 3 STREAMS {key} >"),
    ];
    entries.chain(group).collect()
}

const DIGESTS: &[&str] = &["0123456789abcdef"];
const ENTRY_IDS: &[&str] = &["0", "1-0", "2-0", "3-0", "4-0", "6-0", "130-0"];

const CORE: &[DataTheme] = &[
    DataTheme {
        name: "strings",
        group: Some(CommandGroup::String),
        // Redis 8.8 replies twice to an invalid digest in a transaction.
        samples: &[
            ("lowerbound", &["0"]),
            ("upperbound", &["9"]),
            ("ifdeq-digest", DIGESTS),
            ("ifdne-digest", DIGESTS),
        ],
        create: Some(create_string),
        key_reads: &["GET k"],
        ..BLANK
    },
    DataTheme {
        name: "bitmaps",
        group: Some(CommandGroup::Bitmap),
        samples: &[
            ("encoding", &["u8", "i5", "i64"]),
            ("value", &["0", "1"]),
            ("bit", &["0", "1"]),
            ("offset", &["0", "3", "9", "100", "5000", "200000"]),
        ],
        create: Some(create_string),
        key_reads: &["GET k"],
        ..BLANK
    },
    DataTheme {
        name: "hyperloglogs",
        group: Some(CommandGroup::HyperLogLog),
        samples: &[("element", &["$m", "$u"])],
        create: Some(|key, len| vec![format!("PFADD {key} {}", elements("#", len * 3))]),
        key_reads: &["PFCOUNT k"],
        // The string has a cached estimate, which a replica may lack.
        mixing: ThemeMixing::Alone,
        ..BLANK
    },
    DataTheme {
        name: "hashes",
        group: Some(CommandGroup::Hash),
        samples: &[("field", &["$m"])],
        create: Some(|key, len| vec![format!("HSET {key} {}", elements("m# #", len))]),
        key_reads: &["HGETALL k", "HPEXPIRETIME k FIELDS 6 m0 m1 m2 m3 m4 m5"],
        ..BLANK
    },
    DataTheme {
        name: "lists",
        group: Some(CommandGroup::List),
        // Clients block only on empty keys, and random commands rarely remove one.
        templates: &[
            "DEL $k $k",
            "BLPOP|BRPOP $k $k 0.03|0.00$b",
            "BLMOVE $k $k LEFT RIGHT 0.03|0.00$b",
            "LPUSH|RPUSH $k $u",
            "LPUSH|RPUSH $k $u $u",
        ],
        create: Some(|key, len| vec![format!("RPUSH {key} {}", elements("m#", len))]),
        key_reads: &["LRANGE k 0 -1"],
        ..BLANK
    },
    DataTheme {
        name: "sets",
        group: Some(CommandGroup::Set),
        create: Some(|key, len| {
            vec![format!("SADD {key} {}", elements(if len % 4 == 0 { "#" } else { "m#" }, len))]
        }),
        key_reads: &["SMEMBERS k"],
        ..BLANK
    },
    DataTheme {
        name: "sorted-sets",
        group: Some(CommandGroup::SortedSet),
        samples: &[
            ("min", &["-inf", "0", "(1", "2"]),
            ("max", &["+inf", "3", "(5"]),
            ("start", &["0", "1", "-2"]),
            ("stop", &["-1", "2", "100"]),
        ],
        templates: &["DEL $k $k", "BZPOPMIN|BZPOPMAX $k $k 0.03|0.00$b", "ZADD $k $n $m"],
        create: Some(|key, len| vec![format!("ZADD {key} {}", elements("# m#", len))]),
        key_reads: &["ZRANGE k 0 -1 WITHSCORES"],
        ..BLANK
    },
    DataTheme {
        name: "equal-scores",
        templates: &[
            "ZADD $k 0 $m 0 $m",
            "ZREM $k $m",
            "ZLEXCOUNT|ZRANGEBYLEX|ZREMRANGEBYLEX $k -|[$m|($m +|[$m|($m",
            "ZREVRANGEBYLEX $k +|[$m -|($m LIMIT $n $n",
            "ZRANGESTORE $k $k -|[$m +|($m BYLEX",
        ],
        create: Some(|key, len| vec![format!("ZADD {key} {}", elements("0 m#", len))]),
        key_reads: &["ZRANGE k 0 -1 WITHSCORES"],
        // Redis defines no lexical order for unequal scores.
        mixing: ThemeMixing::Alone,
        ..BLANK
    },
    DataTheme {
        name: "places",
        group: Some(CommandGroup::Geo),
        samples: &[
            ("longitude", &["1.$u"]),
            ("latitude", &["1.$u"]),
            ("radius", &["20", "90000"]),
            ("width", &["90000"]),
            ("height", &["30", "90000"]),
        ],
        create: Some(|key, len| vec![format!("GEOADD {key} {}", elements("1.#1 1.2# m#", len))]),
        key_reads: &["ZRANGE k 0 -1 WITHSCORES"],
        mixing: ThemeMixing::Alone,
        ..BLANK
    },
    DataTheme {
        name: "streams",
        group: Some(CommandGroup::Stream),
        samples: &[
            ("group", &["a", "a", "b"]),
            ("consumer", &["a", "b"]),
            ("id", ENTRY_IDS),
            ("threshold", &["0", "2", "5", "100"]),
            ("start", &["-", "0", "2"]),
            ("end", &["+", "5"]),
            ("last-id", &["5-0", "130-0"]),
            ("lastid", ENTRY_IDS),
            ("max-deleted-id", ENTRY_IDS),
            ("min-idle-time", &["0", "0", "1000"]),
            ("milliseconds", &["5", "30", "$b"]),
        ],
        templates: &[
            "XADD $k * f $m",
            "XREADGROUP GROUP a a|b COUNT 2 STREAMS $k $k > >",
            "XREADGROUP GROUP a a|b BLOCK 5|30|$b STREAMS $k >",
        ],
        create: Some(create_stream),
        key_reads: &["XINFO STREAM k FULL COUNT 0"],
        ..BLANK
    },
    DataTheme {
        name: "indexes",
        templates: &[
            "HSET $k t $m|$m,$m n $n w $m",
            "HSET $k t $m|$m,$m n $n w $m",
            "HSET $k t|w $m",
            "HSETNX $k t|w $m",
            "HINCRBY $k n 1",
            "HGETDEL $k FIELDS 1 t|n|w",
            "RENAME|COPY $k $k",
            "HDEL $k t|n|w",
            "HPEXPIRE $k 2000 FIELDS 1 t|n",
            "FT.CREATE|FT._CREATEIFNX $c ON HASH PREFIX 1 $p SCHEMA t TAG n NUMERIC SORTABLE",
            "FT.ALTER $c SCHEMA ADD w TEXT",
            "FT.DROPINDEX $c",
            "FT.ALIASADD|FT.ALIASUPDATE $c-alias $c",
            "FT.ALIASDEL $c-alias",
            "FT.DICTADD|FT.DICTDEL $c $m",
        ],
        create: Some(|key, len| {
            vec![
                "FT.CREATE $c ON HASH PREFIX 1 $p SCHEMA t TAG n NUMERIC SORTABLE".into(),
                format!("HSET {key} t m1 n 1 w m1 {}", elements("m# #", len)),
            ]
        }),
        key_reads: &["HGETALL k", "HPEXPIRETIME k FIELDS 2 t n"],
        cell_reads: &[
            "FT.SEARCH $c * NOCONTENT",
            "FT.SEARCH $c-alias @t:{m1} NOCONTENT",
            "FT.SEARCH $c @n:[2,6] NOCONTENT",
            "FT.SEARCH $c @w:m1 NOCONTENT",
            "FT.DICTDUMP $c",
        ],
        removal: &["FT.DROPINDEX $c", "FT.DICTDEL $c m0 m1 m2 m3 m4 m5"],
        mixing: ThemeMixing::Alone,
        ..BLANK
    },
    DataTheme {
        name: "users",
        templates: &[
            "ACL SETUSER $c on|off +get|-get ~$m|resetkeys >$m|resetpass",
            "ACL SETUSER $c resetkeys %R~*|%W~$m|~'$m %W~*|&$m|(~$m)|clearselectors ~$m|+@read",
            "ACL DELUSER $c",
        ],
        cell_reads: &["ACL GETUSER $c"],
        removal: &["ACL DELUSER $c"],
        mixing: ThemeMixing::Alone,
        ..BLANK
    },
    DataTheme {
        name: "functions",
        templates: &["FUNCTION LOAD REPLACE $f", "FUNCTION LOAD REPLACE $f", "FUNCTION DELETE $c"],
        create: Some(|_, _| vec!["FUNCTION LOAD REPLACE $f".into()]),
        cell_reads: &["FUNCTION LIST LIBRARYNAME $c WITHCODE"],
        removal: &["FUNCTION DELETE $c"],
        mixing: ThemeMixing::Extra,
        ..BLANK
    },
    DataTheme {
        name: "subscribers",
        templates: &["PUBLISH $p $u"],
        mixing: ThemeMixing::Extra,
        ..BLANK
    },
];

/// All themes.
pub(crate) static THEMES: LazyLock<Vec<DataTheme>> = LazyLock::new(|| {
    let mut themes = CORE.to_vec();
    for data_type in table::all_rows().filter_map(|row| DataType::of_group(row.spec.group)) {
        let (name, group) = (data_type.acl_category, Some(data_type.group));
        let TypeSamples { create, reads: key_reads, arguments: samples, .. } = data_type.samples;
        if themes.iter().all(|theme| theme.name != name) {
            themes.push(DataTheme {
                name,
                group,
                samples,
                create: Some(create),
                key_reads,
                ..BLANK
            });
        }
    }
    themes
});

impl DataTheme {
    /// Whether only Redis' modules have its commands.
    pub(crate) fn is_module(&self) -> bool {
        self.group.is_some_and(CommandGroup::is_module) || self.name == "indexes"
    }
}
