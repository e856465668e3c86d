//! Runs worlds in parallel, saves and shrinks their failures, and reports what they have reached.

use std::{
    collections::HashMap,
    env, fs,
    ops::RangeFrom,
    panic::{self, AssertUnwindSafe},
    path::{Path, PathBuf},
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use eagle_node::table;
use eagle_tests::{
    cluster::text, ports::free_ports, process::ServerProcess, raw_client::RawClient,
};

use crate::{
    RuleResult, commands,
    deployment::KnownNames,
    oracle::replies,
    recipe::WorldRecipe,
    statistics,
    world::{self, PORTS},
};

/// How often a smaller world may pass before its missing ingredients count as necessary.
const SHRINK_RUNS: usize = 20;
/// The number of fresh seeds of which one is run.
const CANDIDATES: usize = 16;

fn variable<T: std::str::FromStr>(name: &str) -> Option<T> {
    Some(env::var(name).ok()?.parse().unwrap_or_else(|_| panic!("{name} is invalid")))
}

struct WorldRunner {
    vocabulary: KnownNames,
    /// The first port of each world that runs at a time.
    ports: Vec<u16>,
    /// The folder of the worlds.
    scratch: PathBuf,
}

impl WorldRunner {
    fn new(parallel: usize) -> Self {
        let server = ServerProcess::eagledb(&["--pool", "none"]);
        let mut client = RawClient::connect(server.address());
        let mut names = |args| {
            replies::parts(&client.call_when_ready(args))
                .iter()
                .map(|it| text(it).to_lowercase())
                .collect()
        };
        let vocabulary = KnownNames {
            commands: names(&["COMMAND", "LIST"]),
            directives: names(&["CONFIG", "GET", "*"]),
        };
        // A container's shared memory is small.
        let is_large =
            rustix::fs::statvfs("/dev/shm").is_ok_and(|it| it.f_bavail * it.f_frsize > 4 << 30);
        let scratch = if is_large { "/dev/shm".into() } else { env::temp_dir() };
        let ports =
            (0..variable("EAGLE_SWARM_PARALLEL").unwrap_or(parallel)).map(|_| free_ports(PORTS));
        Self { vocabulary, ports: ports.collect(), scratch }
    }

    /// Runs a world. After a failure, its files are in a folder that the error names.
    fn run_one(&self, recipe: &WorldRecipe, port: u16) -> RuleResult {
        let top =
            tempfile::Builder::new().prefix("swarm-").tempdir_in(&self.scratch).expect("a folder");
        let run = AssertUnwindSafe(|| world::run(recipe, &self.vocabulary, top.path(), port));
        let result = panic::catch_unwind(run).unwrap_or(Err("the test has panicked".into()));
        statistics::count("worlds");
        let Err(failure) = result else { return Ok(()) };
        let kept = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("swarm/{}", recipe.seed));
        let _ = fs::remove_dir_all(&kept);
        fs::create_dir_all(&kept).expect("a writable folder");
        for path in
            fs::read_dir(top.path()).expect("a folder").map(|it| it.expect("an entry").path())
        {
            if path.extension().is_some_and(|it| it == "log" || it == "conf" || it == "txt") {
                fs::copy(&path, kept.join(path.file_name().expect("a name")))
                    .expect("a writable folder");
            }
        }
        let report =
            format!("{failure}\n{recipe}\nThe history and the logs are in {}", kept.display());
        fs::write(kept.join("failure.txt"), &report).expect("a writable folder");
        Err(report)
    }

    /// Runs worlds until `next` gives none. It gets the number of failures so far.
    fn run(
        &self,
        next: impl FnMut(usize) -> Option<WorldRecipe> + Send,
    ) -> Vec<(WorldRecipe, String)> {
        let state = Mutex::new((next, Vec::new()));
        let lock = || state.lock().expect("no worker has panicked");
        let take = || {
            let (next, failures) = &mut *lock();
            next(failures.len())
        };
        thread::scope(|scope| {
            for port in &self.ports {
                scope.spawn(|| {
                    while let Some(recipe) = take() {
                        let Err(report) = self.run_one(&recipe, *port) else { continue };
                        println!("FAILED {report}\n");
                        lock().1.push((recipe, report));
                    }
                });
            }
        });
        state.into_inner().expect("no worker has panicked").1
    }

    /// Drops ingredients, first many at a time, as long as the same rule is still broken.
    fn shrink(&self, (mut recipe, mut report): (WorldRecipe, String)) -> String {
        let rule = |report: &str| report.split([':', '\n']).next().unwrap_or_default().to_owned();
        let mut count = recipe.ingredients.len();
        while count > 1 {
            count = count.div_ceil(2);
            for dropped in Vec::from_iter(recipe.ingredients.clone()).chunks(count) {
                let mut smaller = recipe.clone();
                smaller.ingredients.retain(|name| !dropped.contains(name));
                let mut runs = 0..SHRINK_RUNS;
                let failures =
                    self.run(|failed| runs.next().filter(|_| failed == 0).map(|_| smaller.clone()));
                if let Some(failure) = failures.into_iter().find(|it| rule(&it.1) == rule(&report))
                {
                    (recipe, report) = failure;
                }
            }
        }
        report
    }
}

fn recipe(seed: u64) -> WorldRecipe {
    let changes = env::var("EAGLE_SWARM_WITH").unwrap_or_default();
    // Not each run has these programs.
    let programs = [("EAGLE_REDIS8_BIN", " -redis"), ("EAGLE_PREVIOUS_BIN", " -previous-release")];
    let missing = programs.into_iter().filter(|(name, _)| env::var_os(name).is_none());
    let changes = changes + &String::from_iter(missing.map(|row| row.1));
    match env::var("EAGLE_SWARM_ONLY") {
        Ok(names) => WorldRecipe::of(seed, &names),
        Err(_) => WorldRecipe::draw(seed, &changes, env::var_os("EAGLE_SWARM_KNOWN").is_some()),
    }
}

/// Chooses among fresh seeds, so that rare ingredients and their pairs are drawn about as often as
/// the frequent ones.
struct SeedChooser {
    seeds: RangeFrom<u64>,
    /// How many worlds have had an event together with an ingredient, or with itself.
    pairs: HashMap<(&'static str, &'static str), u32>,
}

impl SeedChooser {
    fn next(&mut self) -> WorldRecipe {
        // The rarest are often faults that permit much, so half of the worlds are not chosen.
        let count = if fastrand::bool() { CANDIDATES } else { 1 };
        let weight = |pair: &_| 1.0 / f64::from(self.pairs.get(pair).unwrap_or(&0) + 1);
        let novelty = |recipe: &WorldRecipe| {
            let pairs = recipe.pairs();
            let rarest = pairs.iter().filter(|it| it.0 == it.1).map(weight).fold(0.0, f64::max);
            // The sum would prefer the widest mixes.
            rarest + pairs.iter().map(weight).sum::<f64>() / (pairs.len() + 1) as f64
        };
        let candidates = self.seeds.by_ref().take(count).map(recipe);
        let rated = candidates.map(|recipe| (novelty(&recipe), recipe));
        let (_, best) = rated.max_by(|a, b| a.0.total_cmp(&b.0)).expect("a candidate");
        for pair in best.pairs() {
            *self.pairs.entry(pair).or_default() += 1;
        }
        best
    }
}

/// Prints the counts of the run. Returns what a long run should have reached, and has not.
fn report_coverage() -> Vec<String> {
    let counts = statistics::counts();
    let count = |name: &str| counts.get(name).copied().unwrap_or(0);
    let is_summary =
        |name: &str| !name.starts_with(statistics::COMMAND) && !name.starts_with(statistics::MARK);
    counts
        .iter()
        .filter(|it| is_summary(it.0))
        .for_each(|(name, count)| println!("{count:9} {name}"));
    let specs = table::all_rows().map(|row| row.spec).filter(|spec| spec.subcommands.is_empty());
    let commands = specs.filter(|spec| !commands::is_excluded(spec.name));
    let names = commands.map(|spec| format!("{}{}", statistics::COMMAND, spec.name));
    let names =
        names.chain(counts.keys().filter(|name| name.starts_with(statistics::MARK)).cloned());
    let mut gaps = Vec::from_iter(names.filter(|name| count(name) == 0));
    if count("inconclusive searches") * 100 >= count("searches") {
        gaps.push("fewer than 1 % of inconclusive searches".into());
    }
    println!("Not reached: {}", gaps.join(", "));
    gaps
}

#[test]
fn fixed_worlds_keep_all_promises() {
    // The same seeds on each machine. Their timing differs from run to run.
    let (runner, mut seeds) =
        (WorldRunner::new(4), Vec::from_iter(eagle_tests::first_seeds(160, 0..240)).into_iter());
    let failures = runner.run(|_| seeds.next().map(recipe));
    assert!(failures.is_empty(), "{} worlds have failed", failures.len());
}

#[test]
#[ignore = "long: runs for the seconds in EAGLE_SWARM_SECONDS"]
fn fresh_worlds_keep_all_promises() {
    // With `EAGLE_SEED`, it repeats that world. Only a run of half an hour must reach everything.
    let runner = WorldRunner::new(3 * thread::available_parallelism().map_or(1, usize::from));
    let time = Duration::from_secs(variable("EAGLE_SWARM_SECONDS").unwrap_or(120));
    let (deadline, fixed) = (Instant::now() + time, variable("EAGLE_SEED"));
    let seeds = u64::from(fastrand::u32(..)) * 1000..;
    let mut chooser = SeedChooser { seeds, pairs: HashMap::new() };
    let failures = runner.run(|failed| {
        let is_over = Instant::now() > deadline || fixed.is_some() && failed > 0;
        (!is_over).then(|| fixed.map_or_else(|| chooser.next(), recipe))
    });
    let (gaps, count) = (report_coverage(), failures.len());
    if let Some(failure) =
        failures.into_iter().next().filter(|_| variable("EAGLE_SWARM_SHRINK") != Some(0))
    {
        println!("SHRUNK {}", runner.shrink(failure));
    }
    assert_eq!(count, 0, "worlds have failed");
    assert!(gaps.is_empty() || time < Duration::from_secs(1800), "the run has gaps");
}
