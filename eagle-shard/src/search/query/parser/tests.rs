//! Tests the query parser: the trees of valid queries, and the errors of invalid ones.

use eagle_resp::OwnedArgs;

use super::*;

/// The tree of a query in dialect 2 on one line, or its error.
fn explain(query: &str) -> String {
    explain_in(Some(2), query)
}

/// Likewise in this dialect. `None` stands for a request without `DIALECT`.
fn explain_in(dialect: Option<u8>, query: &str) -> String {
    let line = "FT.CREATE i SCHEMA title TEXT body TEXT kind TAG price NUMERIC at GEO v VECTOR \
                FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 gone TAG INDEXMISSING note TEXT \
                INDEXEMPTY area GEOSHAPE FLAT";
    let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
    let definition = IndexDefinition::parse(args.as_args(), 1).unwrap();
    let parameters: [(&[u8], &[u8]); 4] = [
        (b"vector", &[0, 0, 128, 63]),
        (b"low", b"5"),
        (b"name", b"Sea Eagle"),
        (b"shape", b"POINT(1 2)"),
    ];
    let context = ParseContext {
        definition: &definition,
        parameters: &parameters,
        dialect: dialect.unwrap_or(1),
        is_default_dialect: dialect.is_none(),
        is_verbatim: true,
        keeps_stop_words: false,
        scope: None,
        proximity: TermProximity::default(),
        affix_bytes_min: 1,
    };
    match parse(query.as_bytes(), &context) {
        Ok(parsed) => {
            let text = parsed.explain(&definition);
            text.split_whitespace().collect::<Vec<_>>().join(" ")
        }
        Err(error) => error.to_string(),
    }
}

#[test]
fn queries_parse_to_the_expected_trees() {
    // Each construct of the language once, as FT.EXPLAIN shows it.
    for (query, tree) in [
        ("*", "<WILDCARD>"),
        ("hello the World", "INTERSECT { hello world }"),
        ("a b c | d", "UNION { INTERSECT { b c } d }"),
        ("hello -(a|x|y) ~z", "INTERSECT { hello NOT{ UNION { x y } } OPTIONAL{ z } }"),
        ("@title|body:(sea eagle)", "@title|body:INTERSECT { @title|body:sea @title|body:eagle }"),
        ("@title:sea eagle", "INTERSECT { @title:sea eagle }"),
        ("\"sea of eagles\"", "EXACT { sea eagles }"),
        (
            "he* *lo *el* %hallo% w'h?l*'",
            "INTERSECT { PREFIX{he*} SUFFIX{*lo} INFIX{*el*} \
                                         FUZZY{hallo} WILDCARD{h?l*} }",
        ),
        (
            "@kind:{Sea Eagle | a\\-b | pre* | $name}",
            "TAG:@kind { sea eagle a-b PREFIX{pre*} sea eagle }",
        ),
        ("@price:[$low (10.5]", "NUMERIC {5.000000 <= @price < 10.500000}"),
        ("@price:[-inf +inf]", "NUMERIC {-inf <= @price <= inf}"),
        (
            "@price > 3 @price==4",
            "INTERSECT { NUMERIC {3.000000 < @price <= inf} NUMERIC \
                                  {4.000000 <= @price <= 4.000000} }",
        ),
        ("@at:[13.4 52.5 2 km]", "GEO at:{13.400000,52.500000 --> 2.000000 km}"),
        ("ismissing(@gone)", "ISMISSING{gone}"),
        (
            "@v:[VECTOR_RANGE 0.5 $vector]=>{$yield_distance_as: d}",
            "VECTOR {Vectors that are within 0.5 distance radius from `$vector` in vector index \
             associated with field @v, yields distance as `d`}",
        ),
        (
            "(@kind:{a})=>[KNN 3 @v $vector AS d]",
            "VECTOR { TAG:@kind { a } } => {K=3 nearest vectors to `$vector` in vector index \
             associated with field @v, yields distance as `d`}",
        ),
        ("$name", "INTERSECT { sea eagle }"),
        ("@note:''", "@note:\"\""),
        ("isempty(@note)", "@note:\"\""),
        ("'sea eagle' eagle's", "INTERSECT { EXACT { sea eagle } eagle s }"),
        ("\"a-b\"* w'[b]*'", "INTERSECT { PREFIX{a-b*} WILDCARD{[b]*} }"),
        ("@title:the sea", "sea"),
        ("sea -5", "INTERSECT { sea -5 }"),
        (
            "(b c)=>{$slop: 1; $weight: 2} d",
            "INTERSECT { INTERSECT { b c } => { $weight: 2; $slop: 1; \
          $inorder: false; } d }",
        ),
        ("@area:[within $shape]", "GEOSHAPE{WITHIN @area}"),
    ] {
        assert_eq!(explain(query), tree, "{query}");
    }
}

#[test]
fn invalid_queries_give_specific_errors() {
    // Unclosed groups, unknown names and wrong field types.
    for (query, expected) in [
        ("(hello", "offset 6"),
        ("hello)", "offset 5"),
        ("@nosuch:x", "Unknown field at offset 1"),
        ("@price:x", "expected a TEXT field"),
        ("@price:[a b]", "expected a number"),
        ("@title:{x}", "Syntax error"),
        ("$nosuch", "No such parameter"),
        ("ismissing(@title)", "INDEXMISSING"),
        ("@title:''", "INDEXEMPTY"),
        ("@area:[near $shape]", "expected WITHIN"),
        ("@area:[within $low]", "parsing shape"),
        ("*=>[KNN -1 @v $vector]", "Invalid K"),
        ("*=>[KNN 1 @v $vector EF_RUNTIM 5]", "Invalid option `EF_RUNTIM`"),
        ("*=>[KNN 1 @v $vector BATCH_SIZE 0]", "Invalid value"),
        ("*=>[KNN 1 @v $vector AS price]", "already exists in schema"),
        ("sea=>{$ef_runtime: 5}", "Invalid attribute"),
        ("sea=>{$weight: -1}", "Invalid value"),
        ("sea=>{$phonetic: true}", "does not support phonetics"),
        ("@at:[200 0 1 km]", "lat/lon"),
        ("@at:[0 0 -1 km]", "radius"),
        ("@price:[(5]", "Syntax error"),
        ("@kind:{a*b}", "Syntax error"),
        ("@kind:{*}", "Syntax error"),
        ("@kind:{a | ** }", "Syntax error"),
        ("@kind:{\"\"}", "INDEXEMPTY"),
        ("@kind|gone:{a}", "Syntax error"),
        ("sea || eagle", "offset 5"),
        ("sea -", "Syntax error"),
        ("()", "Syntax error"),
        ("*=>[KNN 2 @v $low]", "blob size (1)"),
        ("\"open", "Syntax error"),
    ] {
        let error = explain(query);
        assert!(error.contains(expected), "{query}: {error}");
    }
    assert!(explain(&"(".repeat(10_000)).contains("too deeply"));
    assert!(explain(&"-".repeat(10_000)).contains("too deeply"));
}

#[test]
fn dialect_1_has_its_own_precedence() {
    // `|` binds tighter than a space, except within a run of plain words. A field covers such a
    // run, and a sign covers the clauses that follow it.
    for (query, tree) in [
        ("@kind:{k} b|c", "INTERSECT { TAG:@kind { k } UNION { b c } }"),
        ("b c | d e", "UNION { INTERSECT { b c } INTERSECT { d e } }"),
        ("b c | \"d\" e", "INTERSECT { UNION { INTERSECT { b c } d } e }"),
        ("@title:b|c", "@title:UNION { @title:b @title:c }"),
        ("@title:b c @body:d", "INTERSECT { @title:INTERSECT { @title:b @title:c } @body:d }"),
        ("@title:b c*", "INTERSECT { @title:b PREFIX{c*} }"),
        ("@title:b the c", "INTERSECT { @title:b c }"),
        ("@title:b | @body:c", "UNION { @title:b @NULL:c }"),
        ("@title:'b c'", "@title:INTERSECT { @title:b @title:c }"),
        ("-b c", "NOT{ INTERSECT { b c } }"),
        ("-@kind:{k} (b)", "NOT{ INTERSECT { TAG:@kind { k } b } }"),
        ("-b -c \"d\"", "INTERSECT { NOT{ b } NOT{ c } d }"),
        ("b | -\"c\" d", "UNION { b NOT{ INTERSECT { c d } } }"),
        ("~b -c ~d", "INTERSECT { OPTIONAL{ INTERSECT { b NOT{ c } } } OPTIONAL{ d } }"),
    ] {
        assert_eq!(explain_in(Some(1), query), tree, "{query}");
        assert_eq!(explain_in(None, query), tree, "{query}");
    }
}

/// An operand of each kind that dialect 1 lacks.
const NEWER_OPERANDS: [&str; 14] = [
    "$low",
    "@kind:{$name}",
    "@kind:{\"b c\"}",
    "@price:[$low 9]",
    "@price:[5]",
    "@price>=5",
    "ismissing(@gone)",
    "@area:[WITHIN $shape]",
    "@v:[VECTOR_RANGE 1 $vector]",
    "@note:\"\"",
    "''",
    "(*)",
    "\"b\"*",
    "*\"b\"",
];

#[test]
fn newer_operands_are_allowed_unless_the_request_names_dialect_1() {
    // They bind as in dialect 1.
    for operand in NEWER_OPERANDS {
        let query = format!("@kind:{{k}} b | {operand}");
        assert_eq!(explain_in(None, &query), explain(&format!("@kind:{{k}} (b | {operand})")));
        let named = explain_in(Some(1), &query);
        assert!(named.ends_with("needs DIALECT 2") || operand == "''", "{query}: {named}");
    }
    let knn = "=>[KNN 1 @v $vector]";
    assert_eq!(
        explain_in(None, &format!("@kind:{{k}} c|d{knn}")),
        explain(&format!("(@kind:{{k}} (c|d)){knn}"))
    );
    assert!(explain_in(Some(1), &format!("*{knn}")).ends_with("needs DIALECT 2"));
    assert_eq!(explain_in(None, "w'b?c'"), "WILDCARD{b?c}");
    assert_eq!(explain_in(None, "@kind:{w'b c*'}"), "TAG:@kind { WILDCARD{b c*} }");
    assert_eq!(explain_in(Some(1), "w'b?c'"), "INTERSECT { w b c }");
}

#[test]
fn what_dialect_1_would_widen_is_refused_beside_newer_operands() {
    // Dialect 1 would find more than the dialect that has these operands.
    for query in [
        "-@kind:{k} $name",
        "~b @kind:{$name}",
        "$name -b c",
        "-b|c =>[KNN 1 @v $vector]",
        "@title:$name|@note:b",
        "$name -(@title:b|@note:b)",
        "-@title:((b)|@note:$name)",
        "$name -(@kind:{k} b|c)",
        "$name @title:'b c'",
    ] {
        assert!(explain_in(None, query).ends_with("or DIALECT 2"), "{query}");
    }
    for query in [
        "(-@kind:{k}) $name",
        "-(b $name)",
        "$name -b",
        "-b -@kind:{$name}",
        "(@title:$name)|(@note:b)",
        "$name it's @kind:{'k'}",
    ] {
        assert_eq!(explain_in(None, query), explain(query));
    }
}

#[test]
fn appended_text_never_changes_how_the_earlier_part_binds() {
    // A random query of dialect 1 is followed by a random text, which may have newer operands,
    // stray quotes and parentheses. The query's operands keep their relations, unless the whole is
    // refused. An optional word ends each pending operator, and so separates the two.
    const OPERANDS: &str = "b,c d,the,e*,\"f g\",'h i',w's,@kind:{k},@kind:{'l},@kind:{w'm},\
        @price:[1 2],@title:n,@title:o p,-q,-@kind:{r},(s|t),(u v)";
    const STRAY: [&str; 12] = ["'", "'}", "\"", "w'x'", "(", ")", "|", "-", "~", "}", "x", "'|y}"];
    let operands: Vec<&str> = OPERANDS.split(',').collect();
    let (mut rng, mut accepted) = (fastrand::Rng::with_seed(1), 0);
    for _ in 0..9000 {
        let mut query = "@kind:{ida}".to_owned();
        for _ in 0..rng.usize(..5) {
            query.extend([[" ", " ", "|"][rng.usize(..3)], operands[rng.usize(..operands.len())]]);
        }
        query += " ~end ~";
        let before = explain_in(Some(1), &format!("{query}x"));
        let (earlier, _) = before.split_once("OPTIONAL{ x }").expect(&before);
        for _ in 0..rng.usize(1..5) {
            let from = [&operands[..], &NEWER_OPERANDS, &STRAY][rng.usize(..3)];
            query.extend([from[rng.usize(..from.len())], [" ", "|", ""][rng.usize(..3)]]);
        }
        query += ["x", "x", "x=>[KNN 1 @v $vector]"][rng.usize(..3)];
        let after = explain_in(None, &query);
        let tree = after.strip_prefix("VECTOR { ").unwrap_or(&after);
        if tree.starts_with("INTERSECT") || tree.starts_with("UNION") {
            assert!(tree.starts_with(earlier), "{query}\n{before}\n{after}");
            accepted += 1;
        } else {
            assert!(!after.contains("TAG:"), "{query}\n{after}");
        }
    }
    assert!(accepted > 1000, "{accepted}");
}

#[test]
fn a_newer_operand_binds_like_one_of_dialect_1() {
    // Wherever it stands in a random query, the tree is the one with a range in its place.
    const PARTS: [&str; 12] =
        ["b ", "c ", "the ", "|", "|", "-", "~", "(", ")", "@title:", "@kind:{k} ", "\"d e\" "];
    let (mut rng, mut accepted) = (fastrand::Rng::with_seed(2), 0);
    for _ in 0..3000 {
        let [left, right]: [String; 2] =
            [(); 2].map(|()| (0..rng.usize(..5)).map(|_| PARTS[rng.usize(..12)]).collect());
        let newer = ["@price:[5]", "@price==5", "@price:[$low $low]"][rng.usize(..3)];
        let expected = explain_in(Some(1), &format!("{left}@price:[5 5] {right}"));
        let found = explain_in(None, &format!("{left}{newer} {right}"));
        if expected.starts_with("Syntax error") {
            assert!(found.starts_with("Syntax error"), "{left}{newer} {right}: {found}");
        } else if found.ends_with("or DIALECT 2") {
            assert!([left, right].concat().contains(['-', '~', ':']), "{found}");
        } else {
            assert_eq!(found, expected, "{left}{newer} {right}");
            accepted += 1;
        }
    }
    assert!(accepted > 500, "{accepted}");
}

#[test]
fn nested_lists_are_merged() {
    // Object mappers nest a list to the left or to the right. Alternating operators stay nested.
    for dialect in [1, 2] {
        for operator in [" | ", " "] {
            let nest = |wrap: &dyn Fn(String, String) -> String| {
                let query = (1..250).fold("x0".to_owned(), |all, at| wrap(all, format!("(x{at})")));
                explain_in(Some(dialect), &query).matches('x').count()
            };
            assert_eq!(nest(&|all, next| format!("({all}{operator}{next})")), 250);
            assert_eq!(nest(&|all, next| format!("({next}{operator}{all})")), 250);
        }
        let scoped = vec!["@title:x"; 5000].join("|");
        assert_eq!(explain_in(Some(dialect), &scoped).matches("@title:x").count(), 5000);
        let alternating = format!("{}x{}", "((".repeat(40), " b) | c)".repeat(40));
        assert!(explain_in(Some(dialect), &alternating).contains("too deeply"));
    }
}
