//! Grammars of the languages embedded in commands, in the notation of [`super::generator`].

use super::generator::GrammarRules;

/// Numbers, words and JSON.
#[rustfmt::skip]
pub(super) const COMMON: &GrammarRules = &[
    ("number", &["1", "0", "-1", "2", "5", "2.5", "90", "‹extreme›"]),
    ("extreme", &[
        "1e308", "-1e308", "1e-320", "inf", "-inf", "nan", "4294967295", "9223372036854775807",
        "-9223372036854775808", "18446744073709551615", "999999999999", "1⟦0⟧", "0.⟦0⟧1",
    ]),
    ("word", &["sea", "eagle", "the", "a", "b", "ea", "\u{c3}\u{9f}", "\u{ff}", "a\\-b", "e⟦a⟧"]),
    ("json", &[
        "1", "null", "true", "‹number›", "\"‹word›\"", "\"\\ud83d\\u0000\"", "[‹json›⟦,‹json›⟧]",
        "⟦[⟧‹json›⟦]⟧", "⟦{\"a\":⟧‹json›⟦}⟧", "{\"a\":‹json›⟦,\"‹word›\":‹json›⟧}",
    ]),
];

/// Search queries.
#[rustfmt::skip]
pub(super) const QUERY: &GrammarRules = &[
    ("search", &[
        "FT.SEARCH∣i∣‹query›∣‹parameters›⟦∣‹search option›⟧",
        "FT.SEARCH∣i∣(‹query›)=>[KNN ‹number› @v $v EF_RUNTIME ‹number›]∣‹parameters›",
        "FT.EXPLAIN∣i∣‹query›∣‹parameters›",
        "FT.PROFILE∣i∣SEARCH∣QUERY∣‹query›∣‹parameters›",
        "FT.SPELLCHECK∣i∣‹query›",
        "FT.HYBRID∣i∣SEARCH∣‹query›∣VSIM∣@v∣$v∣‹parameters›⟦∣‹stage›⟧",
    ]),
    ("parameters", &["PARAMS∣8∣w∣‹word› sea∣n∣‹number›∣v∣abcd∣s∣POINT(1 1)"]),
    ("search option", &[
        "VERBATIM", "INORDER", "SLOP∣‹number›", "WITHSCORES∣EXPLAINSCORE", "SORTBY∣n", "HIGHLIGHT",
        "SUMMARIZE∣FRAGS∣‹number›∣LEN∣‹number›", "LIMIT∣‹number›∣‹number›", "TIMEOUT∣‹number›",
        "FILTER∣n∣‹number›∣‹number›", "GEOFILTER∣p∣‹number›∣‹number›∣‹number›∣km",
    ]),
    ("query", &[
        "‹term›", "‹term›", "‹query›⟦ ‹term›⟧", "‹query›⟦|‹term›⟧", "⟦(⟧‹query›⟦)⟧", "⟦-⟧‹query›",
        "⟦~(sea ⟧‹query›⟦)⟧", "⟦-(a|⟧‹query›⟦)⟧", "⟦@t:⟧‹query›", "⟦@t|u:'⟧‹query›⟦'⟧",
        "(sea eagle ‹query›)=>{⟦$‹attribute›: ‹number›;⟧}",
    ]),
    ("attribute", &["weight", "slop", "inorder"]),
    ("term", &[
        "‹word›", "*", "‹word›*", "*‹word›", "*$w*", "⟦%⟧‹word›⟦%⟧", "\"sea⟦ ‹word›⟧\"", "''", "$w",
        "w'⟦*?⟧‹word›'", "ismissing(@g)", "@g:{‹word›⟦|‹tag›⟧}", "@n:[‹number› (‹number›]",
        "@n >= -$n", "@n != ‹number›", "@p:[‹number› ‹number› ‹number› km]", "@s:[WITHIN $s]",
        "@v:[VECTOR_RANGE ‹number› $v]=>{$yield_distance_as: d}",
    ]),
    ("tag", &["‹word›", "*‹word›*", "\"b c\"", "$w", "w'?'", ""]),
];

/// Stages of `FT.AGGREGATE`, and their expressions.
#[rustfmt::skip]
pub(super) const EXPRESSION: &GrammarRules = &[
    ("stage", &[
        "APPLY∣‹expression›∣AS∣x", "APPLY∣‹expression›∣AS∣n", "FILTER∣‹expression›",
        "APPLY∣format('%s%s', @t, @t)∣AS∣t⟦∣APPLY∣substr(format('%s%s', @t, @t), 0, 99)∣AS∣t⟧",
        "GROUPBY∣1∣‹property›⟦∣REDUCE∣‹reducer›∣AS∣x⟧", "LOAD∣*⟦∣GROUPBY∣0∣REDUCE∣TOLIST∣1∣@n∣AS∣n⟧",
        "SORTBY∣2∣‹property›∣DESC∣MAX∣‹number›", "LIMIT∣‹number›∣‹number›",
    ]),
    ("reducer", &[
        "COUNT∣0", "TOLIST∣1∣‹property›", "STDDEV∣1∣‹property›", "QUANTILE∣2∣‹property›∣‹number›",
        "RANDOM_SAMPLE∣2∣‹property›∣‹number›", "FIRST_VALUE∣3∣‹property›∣BY∣‹property›",
    ]),
    ("property", &["@n", "@t", "@x", "@p", "@__key", "@nothing"]),
    ("expression", &[
        "‹operand›", "‹operand›", "‹expression›⟦ ‹operator› ‹operand›⟧", "⟦(⟧‹expression›⟦)⟧",
        "⟦!⟧‹expression›", "⟦-⟧‹property›", "⟦1 ‹operator› (⟧‹expression›⟦)⟧",
        "⟦(⟧‹expression›⟦ + 1)⟧", "⟦‹unary›(⟧‹expression›⟦)⟧", "‹unary›(‹expression›)",
        "‹binary›(‹expression›, ‹expression›)", "‹ternary›(‹expression›, ‹operand›, ‹operand›)",
        "format('⟦%s⟧'⟦, ‹operand›⟧)",
    ]),
    ("operand", &[
        "‹number›", "‹property›", "'‹word›'", "'‹extreme›'", "NULL", "'%F %T %j %s %y %b %'",
        "'2000-02-31 23:59:60'", "'%F %T'",
    ]),
    ("operator", &["||", "&&", "==", "!=", "<", ">=", "+", "-", "*", "/", "%", "^"]),
    ("unary", &[
        "abs", "log", "upper", "strlen", "split", "exists", "to_number", "to_str", "timefmt",
        "minute", "day", "month", "dayofweek", "dayofyear", "year",
    ]),
    ("binary", &["startswith", "contains", "split", "geodistance", "timefmt", "parsetime", "min"]),
    ("ternary", &["substr", "case", "split", "geodistance"]),
];

/// Commands that change the catalog. Attribute names often collide with option keywords.
#[rustfmt::skip]
pub(super) const DEFINITION: &GrammarRules = &[
    ("definition", &[
        "ft.create∣‹index›⟦∣‹index option›⟧∣SCHEMA∣‹field›⟦∣‹field›⟧",
        "ft.create∣‹index›∣ON∣JSON∣SCHEMA∣‹path›∣AS∣‹field›",
        "ft.alter∣‹index›∣SCHEMA∣ADD∣‹field›⟦∣‹field›⟧", "ft.alter∣‹index›∣SCHEMA∣ADD∣‹field›",
        "ft.aliasupdate∣‹index›∣‹index›", "ft.dropindex∣‹index›",
        "ft.synupdate∣‹index›∣‹word›⟦∣‹word›⟧", "ft.dictadd∣‹index›∣‹word›⟦∣‹word›⟧",
    ]),
    ("index", &["a", "b", "c"]),
    ("index option", &[
        "FILTER∣‹expression›", "PREFIX∣1∣‹word›", "STOPWORDS∣1∣‹word›", "SCORE∣‹number›", "NOHL",
    ]),
    ("field", &["‹field name›∣‹field type›"]),
    ("field name", &["‹word›", "n", "weight", "sortable", "separator", "flat", "text", "as"]),
    ("field type", &[
        "TEXT", "TEXT∣WEIGHT∣‹number›∣SORTABLE", "TAG", "NUMERIC", "GEO", "GEOSHAPE",
        "VECTOR∣HNSW∣8∣TYPE∣FLOAT32∣DIM∣‹number›∣DISTANCE_METRIC∣IP∣M∣‹number›",
    ]),
];

/// JSONPath, with its filters and their regular expressions.
#[rustfmt::skip]
pub(super) const PATH: &GrammarRules = &[
    ("json command", &[
        "JSON.GET∣j∣‹path›", "JSON.GET∣j∣‹path›", "JSON.TYPE∣j∣‹path›", "JSON.RESP∣j∣‹path›",
        "JSON.ARRINDEX∣j∣‹path›∣‹json›∣‹number›", "JSON.NUMMULTBY∣j∣‹path›∣‹number›",
        "JSON.‹json change›∣k∣$∣‹json›", "JSON.‹json change›∣k∣‹path›∣[1]", "JSON.RESP∣k",
        "JSON.GET∣k∣$..a", "JSON.DEL∣k∣‹path›",
    ]),
    ("json change", &["SET", "MERGE", "ARRAPPEND"]),
    ("path", &["$⟦‹step›⟧", "$‹step›", "$.a[?(‹condition›)]", "$..[?(‹condition›)]", "a⟦‹step›⟧"]),
    ("step", &[
        ".a", ".b", "..a", ".*", "['a'⟦,\"‹word›\"⟧]", "[‹number›⟦,‹number›⟧]",
        "[‹number›:‹number›:‹number›]", "[?(‹condition›)]",
    ]),
    ("condition", &[
        "‹term of path›", "‹term of path› ‹relation› ‹term of path›", "@ =~ '‹pattern›'",
        "‹condition›⟦ || @ == ‹number›⟧", "‹condition›⟦ && @.a⟧", "⟦(⟧‹condition›⟦)⟧",
        "⟦!⟧‹condition›", "⟦$.b[?(⟧‹condition›⟦)]⟧", "search(@, '‹pattern›')",
    ]),
    ("relation", &["==", "<", "!=", "in", "nin", "subsetof", "anyof", "sizeof", "empty"]),
    ("term of path", &[
        "@", "$.c", "@‹step›", "‹json›", "@⟦ ‹sign› ‹number›⟧", "⟦- ⟧@", "concat(@⟦, $.c⟧)",
        "⟦‹path function›(⟧‹term of path›⟦)⟧", "index($.a, ‹number›)",
    ]),
    ("sign", &["+", "-", "*", "/", "%"]),
    ("path function", &["length", "count", "value", "abs", "ceiling", "sum", "stddev", "last"]),
    ("pattern", &[
        "‹word›", "⟦(⟧a⟦)⟧", "⟦(?:⟧a⟦)*⟧", "a⟦|‹word›⟧", "a⟦?⟧", "⟦[^⟧a⟦]⟧", "a{‹number›}",
    ]),
];

/// Points and polygons in WKT.
#[rustfmt::skip]
pub(super) const SHAPE: &GrammarRules = &[
    ("shape command", &[
        "HSET∣d:4∣‹shape field›∣‹shape›",
        "FT.SEARCH∣i∣@‹shape field›:[‹shape relation› $s]∣NOCONTENT∣PARAMS∣2∣s∣‹small shape›",
        "FT.SEARCH∣i∣@‹shape field›:[‹shape relation› $s]∣INKEYS∣2∣d:2∣d:3∣PARAMS∣2∣s∣‹shape›",
    ]),
    ("shape field", &["s", "f"]),
    ("shape relation", &["WITHIN", "CONTAINS", "INTERSECTS", "DISJOINT"]),
    ("shape", &[
        "‹small shape›", "POLYGON((0 0, ‹corner›, ‹corner›⟦, ‹corner›⟧))",
        "POLYGON(‹ring›⟦, ‹ring›⟧)", "POLYGON⟦(⟧‹corner›⟦)⟧", "⟦GEOMETRYCOLLECTION(⟧‹shape›⟦)⟧",
    ]),
    ("small shape", &["POINT(‹corner›)", "POLYGON(‹ring›)", "POLYGON(‹ring›, ‹ring›)"]),
    ("ring", &["(‹corner›, ‹corner›, ‹corner›)", "(0 0, 0 9, ‹corner›, 9 0, 0 0)"]),
    ("corner", &["‹number› ‹number›"]),
];
