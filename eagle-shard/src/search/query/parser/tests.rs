//! Tests the query parser: the trees of valid queries, and the errors of invalid ones.

use eagle_resp::OwnedArgs;

use super::*;

fn explain(query: &str) -> String {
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
        is_verbatim: true,
        keeps_stop_words: false,
        scope: None,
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
        ("hello -(a|x|y) ~z", "INTERSECT { hello NOT { UNION { <empty> x y } } OPTIONAL { z } }"),
        ("@title|body:(sea eagle)", "INTERSECT { @title|body:sea @title|body:eagle }"),
        ("@title:sea eagle", "INTERSECT { @title:sea eagle }"),
        ("\"sea of eagles\"", "EXACT { sea eagles }"),
        (
            "he* *lo *el* %hallo% w'h?l*'",
            "INTERSECT { PREFIX{he*} SUFFIX{*lo} INFIX{*el*} \
                                         FUZZY{hallo} WILDCARD{h?l*} }",
        ),
        (
            "@kind:{Sea Eagle | a\\-b | pre* | $name}",
            "TAG:@kind { sea eagle | a-b | \
                                                     PREFIX{pre*} | sea eagle }",
        ),
        ("@price:[$low (10.5]", "NUMERIC {5.000000 <= @price < 10.500000}"),
        ("@price:[-inf +inf]", "NUMERIC {-inf <= @price <= inf}"),
        (
            "@price > 3 @price==4",
            "INTERSECT { NUMERIC {3.000000 < @price <= inf} NUMERIC \
                                  {4.000000 <= @price <= 4.000000} }",
        ),
        ("@at:[13.4 52.5 2 km]", "GEO at:{13.400000,52.500000 --> 2000.000000 m}"),
        ("ismissing(@gone)", "ISMISSING{gone}"),
        (
            "@v:[VECTOR_RANGE 0.5 $vector]=>{$yield_distance_as: d}",
            "VECTOR {Vectors within \
                                                                   0.5 in @v}",
        ),
        (
            "(@kind:{a})=>[KNN 3 @v $vector AS d]",
            "VECTOR { K=3 nearest vectors in @v TAG:@kind \
                                                 { a } }",
        ),
        ("$name", "INTERSECT { sea eagle }"),
        ("@note:''", "@note:"),
        ("isempty(@note)", "@note:"),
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
        ("*=>[KNN 0 @v $vector]", "Invalid K"),
        ("*=>[KNN 2 @v $low]", "blob size (1)"),
        ("\"open", "Syntax error"),
    ] {
        let error = explain(query);
        assert!(error.contains(expected), "{query}: {error}");
    }
    assert!(explain(&"(".repeat(10_000)).contains("too deeply"));
    assert!(explain(&"-".repeat(10_000)).contains("too deeply"));
}
