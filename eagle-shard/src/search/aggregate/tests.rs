//! Tests of `FT.AGGREGATE` over several shards, from the command to its reply.

use eagle_resp::{OwnedArgs, Protocol, Reply, RespValue};

use super::{
    pipeline::{AggregatePipeline, PipelineStage, ResultRow},
    row_value::RowValue,
};
use crate::{
    call::{Call, DbId, UnixMs},
    command::{
        all_commands,
        lookup::SpecLookup,
        request_check::{ResolvedCommand, resolve_command},
    },
    search::{
        ReceivedResponse, SearchCoordinator, SearchStep, SearchTargets, ShardAddress, ShardRequest,
        query::arguments::ArgReader,
    },
    shard::{Shard, ShardConfig},
    spec::CommandRoute,
};

/// Splits a line into arguments. `~` stands for a space within one.
fn words(line: &str) -> OwnedArgs {
    let words: Vec<String> = line.split_whitespace().map(|word| word.replace('~', " ")).collect();
    words.iter().map(String::as_bytes).collect()
}

/// A reply as text, with arrays in brackets.
fn render(reply: &[u8]) -> String {
    fn text(value: &RespValue) -> String {
        match value {
            RespValue::Array(items) => {
                format!("[{}]", items.iter().map(text).collect::<Vec<_>>().join(" "))
            }
            RespValue::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            RespValue::Integer(number) => number.to_string(),
            _ => "nil".to_owned(),
        }
    }
    match reply.first() {
        Some(b'*') => text(&RespValue::parse(reply).unwrap().unwrap().0),
        _ => String::from_utf8_lossy(reply).trim_end().to_owned(),
    }
}

/// The shards of a node.
pub(crate) struct ShardSet {
    shards: Vec<Shard>,
    commands: SpecLookup,
    /// This shard answers as one of an earlier release does.
    plain_shard: Option<u16>,
    /// The duration of a round of requests.
    pub(crate) round_ms: u64,
    /// Commands that run before the next fetch, each with its shard. `None` is for a search.
    pub(crate) before_fetch: Vec<(Option<usize>, String)>,
    /// The rounds of requests so far.
    pub(crate) rounds: usize,
}

impl ShardSet {
    pub(crate) fn new(count: usize, definition: &str) -> Self {
        let config = || ShardConfig { extent_size: 256 << 10, ..ShardConfig::default() };
        let shards = (0..count).map(|_| Shard::new(config()).unwrap()).collect();
        let mut set = Self {
            shards,
            commands: SpecLookup::new(all_commands()),
            plain_shard: None,
            round_ms: 0,
            before_fetch: Vec::new(),
            rounds: 0,
        };
        set.define(definition);
        set
    }

    /// Changes the definitions on all shards.
    pub(crate) fn define(&mut self, line: &str) {
        for shard in &mut self.shards {
            let (catalog, _) = shard.catalog().with_command(words(line).as_args()).unwrap();
            shard.set_catalog(&catalog.into(), false);
        }
    }

    /// Executes a write on the shard with this number, modulo their count.
    pub(crate) fn write(&mut self, shard: usize, line: &str) {
        let (args, mut out, count) = (words(line), Vec::new(), self.shards.len());
        let args = args.as_args();
        let ResolvedCommand::Known(spec) = resolve_command(&self.commands, args) else { panic!() };
        let (db, now, reply) = (DbId(0), UnixMs(1), Reply::new(&mut out, Protocol::Resp2));
        let mut call = Call { spec, args, db, now, first_key_hash: None, sources: &[], reply };
        self.shards[shard % count].execute(&mut call);
        assert_ne!(out[0], b'-', "{line}");
    }

    fn request(&mut self, line: &str, protocol: Protocol) -> Vec<u8> {
        let (args, cores, mut now) = (words(line), self.shards.len() as u16, UnixMs(1));
        let args = args.as_args();
        let ResolvedCommand::Known(spec) = resolve_command(&self.commands, args) else { panic!() };
        let CommandRoute::Search(kind) = spec.route else { panic!("{line}") };
        let targets = SearchTargets::standalone(cores, DbId(0));
        let (mut coordinator, mut step) =
            SearchCoordinator::start(&self.shards[0], kind, args, protocol, targets, now);
        loop {
            let requests = match step {
                SearchStep::Reply(reply) => return reply,
                SearchStep::Send(requests) => requests,
            };
            self.rounds += 1;
            if matches!(requests.first(), Some((_, ShardRequest::Fetch(_)))) {
                for (shard, line) in std::mem::take(&mut self.before_fetch) {
                    match shard {
                        Some(shard) => self.write(shard, &line),
                        None => drop(self.run(&line)),
                    }
                }
            }
            let respond = |(to, request): (ShardAddress, ShardRequest)| {
                let is_plain = self.plain_shard == Some(to.core);
                let request = if is_plain { request.without_partial_results() } else { request };
                (to, self.shards[usize::from(to.core)].handle_search_request(&request))
            };
            let responses: Vec<_> = requests.into_iter().map(respond).collect();
            let received: Vec<_> = (0..)
                .zip(&responses)
                .map(|(request, (shard, response))| ReceivedResponse {
                    request,
                    shard: *shard,
                    response,
                })
                .collect();
            now.0 += self.round_ms;
            step = coordinator.handle_responses(&mut self.shards[0], &received, now);
        }
    }

    pub(crate) fn run(&mut self, line: &str) -> String {
        render(&self.request(line, Protocol::Resp2))
    }

    fn aggregate(&mut self, stages: &str) -> String {
        self.run(&format!("FT.AGGREGATE i * {stages}"))
    }
}

fn films(shards: usize) -> ShardSet {
    let mut set = ShardSet::new(
        shards,
        "ft.create i SCHEMA genres TAG studio TAG SORTABLE title TEXT SORTABLE UNF year NUMERIC \
         SORTABLE budget NUMERIC unset NUMERIC",
    );
    let films = [
        "genres crime,drama studio Fox title Alpha year 1990 budget 4 note x",
        "genres drama studio FOX title Beta year 1995",
        "genres comedy,crime,drama studio Ufa title Gamma~Ray~Ray year 2000 budget 8",
    ];
    for (number, fields) in films.iter().enumerate() {
        set.write(number, &format!("HSET f:{number} {fields}"));
    }
    set
}

const GROUPINGS: &[(&str, &str)] = &[
    (
        "APPLY split(@genres) AS g GROUPBY 1 @g REDUCE COUNT 0 AS n SORTBY 2 @n DESC",
        "[3 [g drama n 3] [g crime n 2] [g comedy n 1]]",
    ),
    (
        "APPLY split('a,b') AS x APPLY split('') AS y APPLY split('c,d') AS z GROUPBY 3 @x @y @z",
        "[4 [x a y nil z c] [x a y nil z d] [x b y nil z c] [x b y nil z d]]",
    ),
    ("APPLY split(@genres) AS g GROUPBY 0 REDUCE TOLIST 1 @g AS l", "[1 [l [crime drama comedy]]]"),
    ("GROUPBY 1 @studio REDUCE COUNT 0 AS n", "[2 [studio fox n 2] [studio ufa n 1]]"),
    ("LOAD 1 @studio GROUPBY 1 @studio", "[3 [studio Fox] [studio FOX] [studio Ufa]]"),
    ("GROUPBY 1 @budget SORTBY 1 @budget", "[3 [budget 4] [budget 8] [budget nil]]"),
    (
        "GROUPBY 0 REDUCE SUM 1 @unset AS a REDUCE AVG 1 @unset AS b REDUCE MIN 1 @unset AS c \
         REDUCE MAX 1 @unset AS d REDUCE QUANTILE 2 @unset 0.5 AS e REDUCE STDDEV 1 @unset AS f",
        "[1 [a nan b nan c inf d -inf e nan f 0]]",
    ),
    (
        "GROUPBY 0 REDUCE RANDOM_SAMPLE 2 @unset 5 AS a REDUCE TOLIST 1 @unset AS b REDUCE \
         FIRST_VALUE 1 @unset AS c REDUCE COUNT_DISTINCT 1 @unset AS d",
        "[1 [a [] b [] c nil d 0]]",
    ),
    (
        "GROUPBY 0 REDUCE STDDEV 1 @year AS a REDUCE QUANTILE 2 @year 0.5 AS b REDUCE AVG 1 \
         @budget AS c REDUCE SUM 1 @year REDUCE MIN 1 @year AS e REDUCE MAX 1 @year AS f",
        "[1 [a 5 b 1995 c 6 __generated_aliassumyear 5985 e 1990 f 2000]]",
    ),
    ("GROUPBY 0 REDUCE FIRST_VALUE 4 @title BY @budget DESC AS t", "[1 [t Gamma Ray Ray]]"),
    ("APPLY 1+@year/1e15 AS x GROUPBY 0 REDUCE COUNT_DISTINCT 1 @x AS n", "[1 [n 3]]"),
    ("GROUPBY 1 @studio REDUCE COUNT 0 AS n FILTER @n>1", "[1 [studio fox n 2]]"),
    ("SORTBY 1 @year MAX 2 GROUPBY 1 @studio", "[1 [studio fox]]"),
];

const PAGES: &[(&str, &str)] = &[
    ("GROUPBY 1 @year SORTBY 2 @year DESC MAX 1", "[3 [year 2000]]"),
    ("SORTBY 1 @year MAX 1 LIMIT 1 2", "[3 [year 1995] [year 2000]]"),
    ("LIMIT 0 1 SORTBY 2 @year DESC", "[3 [year 2000]]"),
    ("SORTBY 1 @year APPLY @year%7 AS x LIMIT 2 1", "[3 [year 2000 x 5]]"),
    ("SORTBY 0 MAX 1", "[3 []]"),
    ("LIMIT 0 0", "[3]"),
    ("FILTER @year>1990 LIMIT 1 5", "[2 [year 2000]]"),
    ("APPLY 1+1 SORTBY 1 @year LOAD 1 @note LIMIT 0 1", "[3 [1+1 2 year 1990 note x]]"),
    ("APPLY case(exists(@budget),@budget,0) AS b SORTBY 1 @b MAX 1", "[3 [b 0]]"),
    ("FILTER exists(@budget)&&@budget>5", "[1 [budget 8]]"),
    ("LOAD * FILTER exists(@note) GROUPBY 1 @note", "[1 [note x]]"),
];

#[test]
fn results_are_those_of_redis() {
    // The number of shards makes no difference.
    for shards in [1, 3] {
        let mut set = films(shards);
        for (stages, expected) in GROUPINGS.iter().chain(PAGES) {
            assert_eq!(set.aggregate(stages), *expected, "{stages}");
        }
    }
}

#[test]
fn mistakes_are_errors() {
    // Some show in the request, and others only in a row.
    let mut set = films(2);
    let many = format!("APPLY split('{}') AS a APPLY @a AS b GROUPBY 2 @a @b", "x,".repeat(300));
    for (stages, expected) in [
        ("GROUPBY 1 @yaer", "No such property `yaer`"),
        ("GROUPBY 0 REDUCE SUM 1 @yaer", "Property is not loaded: 'yaer'"),
        ("GROUPBY 0 REDUCE FIRST_VALUE 3 @year BY @yaer", "not loaded"),
        ("SORTBY 1 @note", "Property `note` not loaded nor in schema"),
        ("APPLY @yaer*2 AS x", "Property `yaer` not loaded nor in pipeline"),
        ("FILTER @__score>0", "`__score` not loaded"),
        ("GROUPBY 1 @studio SORTBY 1 @year", "`year` not loaded"),
        ("GROUPBY 1 @studio LOAD 1 @year", "LOAD cannot be applied after"),
        ("GROUPBY 1 @year REDUCE COUNT 0 AS year", "`year` specified more than once"),
        ("SORTBY 1 @year SORTBY 1 @title", "Multiple SORTBY steps"),
        ("LOAD 2 @year AS", "must be accompanied with NAME"),
        ("LIMIT 1 0", "must be 0 when `num` is 0"),
        ("WITHCURSOR COUNT 0", "outside acceptable bounds"),
        ("GROUPBY 0 REDUCE COUNT 1 @year", "Count accepts 0 values only"),
        ("GROUPBY 0 REDUCE QUANTILE 2 @year 50", "between 0.0 and 1.0"),
        ("GROUPBY 0 REDUCE QUANTILE 4 @year 0.5 10 x", "Bad arguments for QUANTILE"),
        ("GROUPBY 0 REDUCE RANDOM_SAMPLE 2 @year 1001", "Sample size too large"),
        ("GROUPBY 0 REDUCE FIRST_VALUE 4 @title BY @year UP", "Bad arguments for FIRST_VALUE"),
        ("APPLY matched_terms() AS x", "'matched_terms' is not supported"),
        ("FILTER @budget>5", "consider using EXISTS if applicable for budget"),
        ("APPLY @title+1 AS x", "Could not convert value to a number"),
        ("FILTER @title<5", "Error converting string"),
        ("APPLY to_number(@title) AS x", "Error converting string"),
        ("APPLY strlen(@year) AS x", "argument 0 in function 'strlen'"),
        ("APPLY format('%d',1) AS x", "Unknown format specifier"),
        ("APPLY format('%s') AS x", "Not enough arguments"),
        (&many, "more than 65536 combinations"),
    ] {
        let reply = set.aggregate(stages);
        assert!(reply.starts_with("-ERR") && reply.contains(expected), "{stages}: {reply}");
    }
    for line in ["FT.CURSOR READ i 2 COUNT x", "FT.CURSOR READ i 2 SIZE 1"] {
        assert!(set.run(line).contains("argument"), "{line}");
    }
    assert!(set.run("FT.PROFILE i FIND QUERY *").starts_with("-ERR"));
}

#[test]
fn normalized_scores_are_known_to_the_stages() {
    let line = "FT.AGGREGATE i ray|alpha ADDSCORES SCORER BM25STD.NORM GROUPBY 0 REDUCE MAX 1 \
                @__score AS best REDUCE COUNT_DISTINCT 1 @__score AS n";
    assert_eq!(films(2).run(line), "[1 [best 1 n 2]]");
}

#[test]
fn a_cursor_keeps_its_count_and_its_timeout() {
    // Each read of incomplete rows has the warning.
    let mut set = ShardSet::new(1, "ft.create i SCHEMA t TAG");
    (0..500).for_each(|number| set.write(0, &format!("HSET d:{number} t x")));
    assert_eq!(set.aggregate("LIMIT 0 0"), "[500]");
    set.round_ms = 10;
    let first = set.aggregate("FILTER @t TIMEOUT 25 WITHCURSOR COUNT 1");
    let cursor = first.trim_end_matches(']').rsplit(' ').next().unwrap();
    for count in ["COUNT 2", "", "COUNT 0"] {
        let reply = set.request(&format!("FT.CURSOR READ i {cursor} {count}"), Protocol::Resp3);
        let reply = String::from_utf8(reply).unwrap();
        assert_eq!(reply.matches("extra_attributes").count(), 2, "{count}");
        assert!(reply.contains("Timeout limit was reached"), "{reply}");
    }
}

#[test]
fn a_sample_is_drawn_from_all_shards_in_proportion() {
    // One shard has nine tenths of the rows. The seeds are fixed, and so is the result.
    let mut set = ShardSet::new(2, "ft.create i SCHEMA n NUMERIC");
    for number in 0..1000 {
        let shard = usize::from(number % 10 == 0);
        set.write(shard, &format!("HSET d:{number} n {}", 7 + shard));
    }
    let sample = set.aggregate("GROUPBY 0 REDUCE RANDOM_SAMPLE 2 @n 300 AS s");
    let (common, rare) = (sample.matches('7').count(), sample.matches('8').count());
    assert!(common + rare == 300 && (10..60).contains(&rare), "{common} and {rare}");
}

/// Stages whose result does not depend on the order of the rows.
fn random_stages(rng: &mut fastrand::Rng) -> String {
    let mut pick = |choices: &[&str]| choices[rng.usize(..choices.len())].to_owned();
    let filter = pick(&["", "", "FILTER @id%3", "FILTER exists(@b)&&@b>0", "APPLY @id%4 AS a"]);
    let page = pick(&["", "MAX 3", "LIMIT 0 1000", "LIMIT 2 7", "LIMIT 0 0"]);
    let (key, other, order) =
        (pick(&["a", "b", "s", "t"]), pick(&["s", "a"]), pick(&["ASC", "DESC"]));
    let reducers: String = (0..3)
        .map(|at| {
            let reducer = pick(&[
                "COUNT 0",
                "SUM 1 @b",
                "AVG 1 @a",
                "MIN 1 @b",
                "MAX 1 @id",
                "QUANTILE 2 @b 0.3",
                "STDDEV 1 @b",
                "COUNT_DISTINCT 1 @t",
                "FIRST_VALUE 4 @s BY @id DESC",
            ]);
            format!(" REDUCE {reducer} AS r{at}")
        })
        .collect();
    // The last digits of a deviation depend on the order of the sums, so it is rounded.
    let rounded = "APPLY floor(1e4*abs(@r0)+0.123) AS r0 APPLY floor(1e4*abs(@r1)+0.123) AS r1";
    let reducers = format!("{} {rounded}", reducers.replace("STDDEV 1 @b AS r2", "COUNT 0 AS r2"));
    let split = "FILTER exists(@t) APPLY split(@t) AS e";
    pick(&[
        &format!("{filter} GROUPBY 0 {reducers}"),
        &format!("{filter} GROUPBY 1 @{key} {reducers} SORTBY 2 @{key} {order} {page}"),
        &format!("{filter} GROUPBY 2 @b @{other} {reducers} SORTBY 2 @{other} @b {page}"),
        &format!("{split} GROUPBY 1 @e {reducers} SORTBY 3 @r2 {order} @e {page}"),
        &format!("{filter} SORTBY 3 @{key} {order} @id MAX 40 GROUPBY 0 {reducers}"),
        &format!("{filter} SORTBY 3 @{key} {order} @id {page} GROUPBY 1 @id REDUCE MAX 1 @a"),
        &format!("GROUPBY 1 @{key} REDUCE COUNT 0 AS n GROUPBY 1 @n REDUCE COUNT 0 SORTBY 1 @n"),
    ])
}

/// The reply of one pipeline that gets all rows.
fn plain_reply(stages: &str, rows: &[ResultRow]) -> String {
    let args = words(stages);
    let (mut arguments, mut stages) = (ArgReader::new(args.as_args(), 0), Vec::new());
    while let Some(keyword) = arguments.next() {
        stages.push(PipelineStage::parse(keyword, &mut arguments).unwrap().expect("a stage"));
    }
    let mut pipeline = AggregatePipeline::new(&stages, usize::MAX);
    rows.iter().for_each(|row| pipeline.push(row.clone()));
    pipeline.finish();
    assert!(pipeline.error.is_none(), "{:?}", pipeline.error);
    let mut out = Vec::new();
    let mut reply = Reply::new(&mut out, Protocol::Resp2);
    reply.array(1 + pipeline.rows.len());
    reply.integer(pipeline.total as i64);
    for row in &pipeline.rows {
        reply.array(2 * row.0.len());
        for (name, value) in &row.0 {
            reply.bulk(name);
            value.write(&mut reply);
        }
    }
    render(&out)
}

#[test]
fn partial_results_add_up_to_those_of_the_plain_pipeline() {
    // Fields come from columns and documents, and are often missing. Documents are replaced and
    // deleted first. One of the eight shards sends its rows instead of a partial result.
    const SCHEMA: &str = "ft.create i SCHEMA id NUMERIC SORTABLE a NUMERIC SORTABLE b NUMERIC s \
                          TAG SORTABLE t TAG";
    let mut rng = fastrand::Rng::with_seed(49);
    let mut sets = [1, 2, 8].map(|shards| ShardSet::new(shards, SCHEMA));
    sets[2].plain_shard = Some(3);
    let mut documents = std::collections::BTreeMap::new();
    for _ in 0..500 {
        let id = rng.usize(..300);
        let mut word = || ["x", "y", "z", "x,y", "y,y,z"][rng.usize(..5)].as_bytes().to_vec();
        let (sorted, tags) = (RowValue::Text(word()), RowValue::Text(word()));
        let [a, b] = [3, 20].map(|max| RowValue::Number(f64::from(rng.i32(-max..max)) / 4.0));
        let optional = [("a", a), ("b", b), ("s", sorted), ("t", tags)];
        let mut row = ResultRow(vec![(b"id".to_vec(), RowValue::Number(id as f64))]);
        let present = optional.into_iter().filter(|_| rng.u8(..5) > 0);
        present.for_each(|(name, value)| row.set(name.as_bytes(), value));
        let fields =
            row.0.iter().flat_map(|(name, value)| [name.clone(), value.text().into_owned()]);
        let fields = String::from_utf8(fields.collect::<Vec<_>>().join(&b' ')).unwrap();
        sets.iter_mut().for_each(|set| set.write(id, &format!("DEL d:{id}")));
        documents.remove(&id);
        if rng.u8(..8) > 0 {
            sets.iter_mut().for_each(|set| set.write(id, &format!("HSET d:{id} {fields}")));
            documents.insert(id, row);
        }
    }
    let rows: Vec<ResultRow> = documents.into_values().collect();
    for _ in 0..150 {
        let stages = random_stages(&mut rng);
        let expected = plain_reply(&stages, &rows);
        for set in &mut sets {
            assert_eq!(set.aggregate(&stages), expected, "{} shards: {stages}", set.shards.len());
        }
    }
}
