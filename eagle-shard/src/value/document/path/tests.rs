//! Tests of paths and filters, based on those of RedisJSON.

use super::{
    super::{
        JsonToken,
        read::parse,
        write::{JsonLayout, JsonWriter},
    },
    *,
};

/// The matches of a path as `JSON.GET` prints them, or the path's error.
fn evaluate(path: &str, text: &str) -> String {
    let document = parse(text.as_bytes()).expect("a document");
    let path = match JsonPath::parse(path.as_bytes()) {
        Ok(path) => path,
        Err(error) => return error.to_string(),
    };
    let layout = JsonLayout::default();
    let mut writer = JsonWriter::new(&layout);
    writer.write_token(JsonToken::Array);
    path.find(document.root())
        .expect("few values")
        .iter()
        .for_each(|part| writer.write_value(*part));
    writer.write_token(JsonToken::End);
    String::from_utf8(writer.finish().expect("a short text")).expect("UTF-8")
}

#[test]
fn each_kind_of_step_selects_its_values() {
    // Each kind of step, in each notation.
    let foo = r#"{"foo":{"boo":[1,2,3],"a b":4},"n":[{"n":5},[6]]}"#;
    for (path, expected) in [
        ("$", &format!("[{foo}]")[..]),
        (".", &format!("[{foo}]")),
        ("$.foo.boo", "[[1,2,3]]"),
        ("foo.boo", "[[1,2,3]]"),
        ("$foo['boo']", "[]"),
        ("$.foo[\"a b\"]", "[4]"),
        ("$.foo.[\"boo\"][0,2]", "[1,3]"),
        ("$.foo.boo[-3,-1]", "[1,3]"),
        ("$.foo.boo[7]", "[]"),
        ("$.foo.boo[0:3:2]", "[1,3]"),
        ("$.foo.boo[:2]", "[1,2]"),
        ("$.foo.boo[-2:]", "[2,3]"),
        ("$.foo.boo[:-1]", "[1,2]"),
        ("$.foo.boo[:]", "[1,2,3]"),
        ("$.foo.*", "[[1,2,3],4]"),
        ("$..n", "[[{\"n\":5},[6]],5]"),
        ("$..[0]", "[1,{\"n\":5},6]"),
        ("$..boo[*]", "[1,2,3]"),
        ("$.none", "[]"),
    ] {
        assert_eq!(evaluate(path, foo), expected, "{path}");
    }
    let quoted = r#"{"\\":1,"\"":2,"'":3}"#;
    for (path, expected) in [(r#"$["\\"]"#, "[1]"), (r#"$["\""]"#, "[2]"), (r"$['\'']", "[3]")] {
        assert_eq!(evaluate(path, quoted), expected, "{path}");
    }
}

#[test]
fn filters_select_matching_values() {
    // Comparisons, their precedence, and what cannot be compared.
    for (path, text, expected) in [
        ("$.foo[?@ == 1.1]", r#"{"foo":[1.1,2]}"#, "[1.1]"),
        ("$.*[?@ != 1]", r#"{"a":[1,2],"b":["1"]}"#, r#"[2,"1"]"#),
        ("$.*[?@ >= \"b\"]", r#"{"a":["a","b","c"]}"#, r#"["b","c"]"#),
        ("$[?(@.a<3&&@.b==null)].a", r#"[{"a":2,"b":null},{"a":2},{"a":3,"b":null}]"#, "[2]"),
        ("$[?(@.f==true || @.n==1 && @.t==false)]", r#"[{"t":true,"f":false,"n":1}]"#, "[]"),
        ("$[?(@.f==true && @.t==false || @.n==1)].n", r#"[{"t":true,"f":false,"n":1}]"#, "[1]"),
        ("$[?!@.a]", r#"[{"a":1},{"b":2}]"#, r#"[{"b":2}]"#),
        ("$[?!@.a==1]", r#"[{"a":1},{"a":2}]"#, r#"[{"a":2}]"#),
        ("$.a[?@ == $.b]", r#"{"a":[1,2],"b":2}"#, "[2]"),
        ("$.a[?(@ =~ \"(?i)^AL\")]", r#"{"a":["alloy","metal",1]}"#, r#"["alloy"]"#),
        ("$.a[?@ in [2,4]]", r#"{"a":[1,2.0,3]}"#, "[2.0]"),
        (
            "$.a[?@.v nin @.set]",
            r#"{"a":[{"v":2,"set":5},{"v":1,"set":[1]}]}"#,
            r#"[{"v":2,"set":5}]"#,
        ),
        ("$.a[?@ subsetof [1,2]]", r#"{"a":[[1],[3],[],1]}"#, "[[1],[]]"),
        ("$.a[?@ anyof [1,2]]", r#"{"a":[[1,9],[3],[]]}"#, "[[1,9]]"),
        ("$.a[?@ noneof [1,2]]", r#"{"a":[[1,9],[3],[]]}"#, "[[3],[]]"),
        ("$.a[?@ sizeof 2]", r#"{"a":[[4,5],"ab",[1]]}"#, r#"[[4,5],"ab"]"#),
        ("$.a[?@ empty true]", r#"{"a":[[],[1],"",2]}"#, r#"[[],""]"#),
        ("$[?false]", "[1]", "[]"),
        ("$[?true]", "[1]", "[1]"),
    ] {
        assert_eq!(evaluate(path, text), expected, "{path}");
    }
}

#[test]
fn filters_evaluate_arithmetic_and_functions() {
    // Operators need spaces around them; otherwise they are part of a name. An expression without a
    // result selects nothing.
    for (path, text, expected) in [
        ("$[?@.a + @.b * 2 == 7].a", r#"[{"a":1,"b":3},{"a":2,"b":2}]"#, "[1]"),
        ("$[?(@.a + @.b) * 2 == 8].b", r#"[{"a":1,"b":3},{"a":2,"b":3}]"#, "[3]"),
        ("$[?@.a / 2 == 4].a", r#"[{"a":8},{"a":3}]"#, "[8]"),
        ("$[?@.a % 2 == 0].a", r#"[{"a":4},{"a":3}]"#, "[4]"),
        ("$[?@.a / 0 == 0]", r#"[{"a":5}]"#, "[]"),
        ("$[?@.a % -1 == 0]", r#"[{"a":-9223372036854775808}]"#, "[]"),
        ("$[?-@.a == -1.5].a", r#"[{"a":1.5},{"a":2.0}]"#, "[1.5]"),
        ("$[?@.a+1]", r#"[{"a+1":5},{"a":2}]"#, r#"[{"a+1":5}]"#),
        ("$.a[?length(@) > 2]", r#"{"a":[[1,2,3],"abcd","x",7]}"#, r#"[[1,2,3],"abcd"]"#),
        ("$[?count(@.*) == 2]", r#"[{"a":1,"b":2},{"a":1}]"#, r#"[{"a":1,"b":2}]"#),
        ("$.a[?match(@, \"a.*\")]", r#"{"a":["abc","xabc"]}"#, r#"["abc"]"#),
        ("$.a[?search(@, \"b\")]", r#"{"a":["abc","xyz"]}"#, r#"["abc"]"#),
        ("$.a[?ceiling(@) == 3]", r#"{"a":[2.1,3.9]}"#, "[2.1]"),
        ("$.a[?concat(@.x, @.y) == \"ab\"].x", r#"{"a":[{"x":"a","y":"b"}]}"#, r#"["a"]"#),
        ("$.a[?stddev(@) == 2]", r#"{"a":[[2,4,4,4,5,5,7,9],[1,2]]}"#, "[[2,4,4,4,5,5,7,9]]"),
        ("$.a[?sum(@) == 3]", r#"{"a":[[1,"x",2],[1,2],[]]}"#, "[[1,2]]"),
        ("$.a[?index(@, -1) == 2]", r#"{"a":[[1,2],[2,1]]}"#, "[[1,2]]"),
    ] {
        assert_eq!(evaluate(path, text), expected, "{path}");
    }
}

#[test]
fn invalid_paths_are_rejected() {
    // The error has a position, and the stack does not overflow.
    for path in
        ["", " ", "$.", "$[", "$[1", "$[?", "$[?(@.a]", "$[0:3:0]", "$.a b", "$[\"a]", "$..", "a\0"]
    {
        assert!(evaluate(path, "1").starts_with("Error occurred at position"), "{path}");
    }
    for deep in ["$[?(", "$[?!", "$[?-", "$[?@[", "$[?length("] {
        let path = format!("${}", deep.trim_start_matches('$').repeat(10_000));
        assert!(evaluate(&path, "1").starts_with("Error occurred"), "{deep}");
    }
}

#[test]
fn evaluation_stops_at_the_step_limit() {
    // A path that visits each value many times is aborted.
    let deep = format!("{}1{}", "[".repeat(100), "]".repeat(100));
    let document = parse(deep.as_bytes()).expect("a document");
    let path = JsonPath::parse(b"$..*..*..*..*..*..*").expect("a path");
    assert_eq!(path.find(document.root()).unwrap_err(), StepLimitExceeded);
}

#[test]
fn evaluation_depth_and_time_are_bounded() {
    // Neither many operators nor nested filters over a deep document overflow the stack. Set
    // comparisons of large arrays terminate too.
    let operators = format!("$[?1{}]", "*1".repeat(100_000));
    assert!(evaluate(&operators, "[1]").starts_with("Error occurred at position"));
    let deep = format!("{}1{}", "{\"a\":".repeat(127), "}".repeat(127));
    let document = parse(deep.as_bytes()).expect("a document");
    let names = ".a".repeat(125);
    let path = (0..30).fold(String::new(), |inner, _| format!("[?${names}{inner}]"));
    let path = JsonPath::parse(format!("${names}{path}").as_bytes()).expect("a path");
    assert!(path.find(document.root()).is_err());

    let items = "1,".repeat(20_000);
    let document = parse(format!("[[{items}1],[{items}2]]").as_bytes()).expect("a document");
    let path = JsonPath::parse(b"$[?(@ subsetof $[1] || $[0] noneof [3])][?(@ nin $[1])]");
    assert!(path.expect("a path").find(document.root()).is_ok());
}
