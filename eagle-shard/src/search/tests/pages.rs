//! Tests of what happens between the ranking of a page or a cursor and the fetch of its documents.

use crate::search::aggregate::tests::ShardSet;

/// Shards with the documents `d:0` to `d:99`, of which `d:n` is on shard `n`, modulo their count.
fn numbered(shards: usize) -> ShardSet {
    let mut set = ShardSet::new(
        shards,
        "ft.create i SCHEMA n NUMERIC t TEXT g TAG v VECTOR FLAT 6 TYPE INT8 DIM 2 \
         DISTANCE_METRIC L2",
    );
    (0..100)
        .for_each(|n| set.write(n, &format!("HSET d:{n} n {n} t sea{n} g bird v {n:02} x {n}")));
    assert_eq!(set.run("FT.SEARCH i * LIMIT 0 0"), "[100]");
    set
}

/// The total, the rows and the ID in a reply with a cursor.
fn split_cursor(reply: &str) -> [String; 3] {
    let (rows, id) = reply[2..reply.len() - 1].rsplit_once("] ").expect(reply);
    let (total, rows) = rows.split_at(rows.find(' ').unwrap_or(rows.len()));
    [total, rows, id].map(str::to_owned)
}

#[test]
fn a_page_is_full_although_its_documents_change() {
    // One is deleted, two stop matching, and one changes but still matches.
    let changes = [
        (20, "DEL d:20"),
        (21, "HSET d:21 t lake"),
        (22, "HSET d:22 g fish"),
        (23, "HSET d:23 t seal x new"),
    ];
    for (line, expected) in [
        (
            "FT.SEARCH i sea*~@g:{b*} SORTBY n RETURN 1 x",
            "[97 d:23 [x new] d:24 [x 24] d:25 [x 25] d:26 [x 26]]",
        ),
        (
            "FT.AGGREGATE i sea*~@g:{b*} LOAD 1 x SORTBY 1 @n",
            "[97 [x new n 23] [x 24 n 24] [x 25 n 25] [x 26 n 26]]",
        ),
    ] {
        let mut set = numbered(4);
        set.before_fetch = changes.map(|(shard, line)| (Some(shard), line.to_owned())).into();
        assert_eq!(set.run(&format!("{line} LIMIT 20 4")), expected);
    }
}

#[test]
fn a_page_is_sorted_by_the_values_that_it_shows() {
    // A document moves within the page, or out of it.
    let search = "FT.SEARCH i * SORTBY n RETURN 1 n";
    for (line, value, expected) in [
        (search, "21.5", "[100 d:21 [n 21] d:20 [n 21.5] d:22 [n 22]]"),
        (search, "500", "[100 d:21 [n 21] d:22 [n 22] d:23 [n 23]]"),
        (search, "-1", "[100 d:19 [n 19] d:21 [n 21] d:22 [n 22]]"),
        (
            "FT.AGGREGATE i * LOAD 1 x SORTBY 1 @n",
            "21.5",
            "[100 [x 21 n 21] [x 20 n 21.5] [x 22 n 22]]",
        ),
    ] {
        let mut set = numbered(4);
        set.before_fetch = vec![(Some(20), format!("HSET d:20 n {value}"))];
        assert_eq!(set.run(&format!("{line} LIMIT 20 3")), expected);
    }
}

#[test]
fn a_timeout_does_not_apply_once_the_ranking_is_complete() {
    // The ranking takes one round, and loading takes several. Each exceeds the timeout.
    for shards in [1, 4] {
        let (mut set, line) = (numbered(shards), "FT.SEARCH i * SORTBY n LIMIT 5 90");
        let expected = set.run(line);
        assert_eq!(expected.matches("bird").count(), 90);
        (set.round_ms, set.rounds) = (1000, 0);
        assert_eq!(set.run(line), expected);
        assert!(set.rounds > 2);
        set.define("ft.config|set SET ON_TIMEOUT fail");
        assert_eq!(set.run(line), expected);
    }
}

#[test]
fn a_small_search_takes_no_further_round() {
    // Nor does any page of a single shard, or one without content.
    for (shards, options) in [(4, "LIMIT 0 5"), (4, "LIMIT 50 5 NOCONTENT"), (1, "LIMIT 50 5")] {
        let mut set = numbered(shards);
        set.rounds = 0;
        let reply = set.run(&format!("FT.SEARCH i * SORTBY n {options}"));
        assert_eq!((reply.matches("d:").count(), set.rounds), (5, 1), "{options}");
    }
}

#[test]
fn a_cursor_returns_the_rows_and_the_total_of_its_aggregation() {
    // Its stages read columns, documents, each other's results, scores and distances.
    for shards in [1, 4] {
        let mut set = numbered(shards);
        for query in [
            "@n:[0~19] LOAD *",
            "* LOAD * LOAD 3 absent AS x SORTBY 2 @x DESC",
            "@n:[0~19] LOAD 1 x APPLY @x*2 AS x FILTER @x%3 APPLY upper(@t) AS u",
            "* LOAD * APPLY 0-@x AS y FILTER @n%2 SORTBY 1 @y MAX 30 FILTER @x<90",
            "sea1* ADDSCORES SCORER BM25STD.NORM LOAD 1 x SORTBY 1 @n",
            "sea1* ADDSCORES LOAD 1 x APPLY @__score*2 AS __score SORTBY 1 @n",
            "*=>[KNN~9~@v~$v~AS~d] PARAMS 2 v 44 LOAD 1 x APPLY @d+@x AS y",
        ] {
            let line = format!("FT.AGGREGATE i {query}");
            let [total, mut rows, mut id] =
                split_cursor(&set.run(&format!("{line} WITHCURSOR COUNT 4")));
            assert_ne!(id, "0", "{query}");
            while id != "0" {
                let [_, more, next] = split_cursor(&set.run(&format!("FT.CURSOR READ i {id}")));
                (rows, id) = (rows + &more, next);
            }
            assert_eq!(format!("[{total}{rows}]"), set.run(&line), "{query}");
        }
    }
}

#[test]
fn a_cursor_returns_documents_as_they_are_at_each_read() {
    // They change, move to another shard or are deleted, and the alias of the index is removed.
    let mut set = numbered(4);
    set.define("ft.aliasadd a i");
    let first =
        set.run("FT.AGGREGATE a sea*~@g:{b*} LOAD 1 x SORTBY 1 @n MAX 100 WITHCURSOR COUNT 2");
    let read = format!("FT.CURSOR READ i {}", split_cursor(&first)[2]);
    set.define("ft.aliasdel a");
    set.write(2, "HSET d:2 t seal g bat x new");
    set.write(3, "HSET d:3 g fish");
    (4..91).for_each(|n| set.write(n, &format!("DEL d:{n}")));
    set.write(91, "HSET d:90 n 90 t sea g bird x moved");
    assert_eq!(split_cursor(&set.run(&read))[1], " [x new n 2] [x moved n 90]");
    // Two clients that read at the same time get different rows.
    set.before_fetch = vec![(None, read.clone())];
    assert_eq!(split_cursor(&set.run(&read))[1], " [x 93 n 93] [x 94 n 94]");
    assert_eq!(split_cursor(&set.run(&format!("{read} COUNT 5")))[2], "0");
    assert_eq!(set.run(&read), "-ERR Cursor not found");
}
