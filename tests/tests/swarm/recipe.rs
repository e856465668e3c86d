//! The ingredients of a world. A seed enables only a random part of them, because narrow mixes
//! reach deeper.
//!
//! From: Groce et al., "Swarm Testing", 2012.

use std::{collections::BTreeSet, fmt};

use fastrand::Rng;

use crate::{
    directives,
    events::{
        access::ACCESS_EVENTS,
        faults::{FAULTS, RoundEvent},
        folders::FOLDER_EVENTS,
        operators::OPERATORS,
    },
    oracle::replies::{PermittedFailure, lists},
    subjects::SUBJECTS,
    themes::THEMES,
};

/// A set of shapes.
pub(crate) type ShapeSet = u8;
pub(crate) const SINGLE: ShapeSet = 1;
/// A primary with plain replicas.
pub(crate) const REPLICAS: ShapeSet = 2;
pub(crate) const GROUP: ShapeSet = 4;
/// Three primaries.
pub(crate) const CLUSTER: ShapeSet = 8;
/// Two primaries with a replica each.
pub(crate) const REPLICATED_CLUSTER: ShapeSet = 16;
pub(crate) const CLUSTERS: ShapeSet = CLUSTER | REPLICATED_CLUSTER;
pub(crate) const WITH_FAILOVER: ShapeSet = GROUP | REPLICATED_CLUSTER;
pub(crate) const UNSHARDED: ShapeSet = SINGLE | REPLICAS | GROUP;
pub(crate) const ALL: ShapeSet = UNSHARDED | CLUSTERS;

/// The shapes other than one server. Each is an ingredient too.
const SHAPES: [(&str, ShapeSet); 4] = [
    ("replicas", REPLICAS),
    ("group", GROUP),
    ("cluster", CLUSTER),
    ("replicated-cluster", REPLICATED_CLUSTER),
];

/// The ingredients that are no theme, directive, fault or operator: the shapes that can have each,
/// and the percentage of their worlds that do.
const FEATURES: &[(&str, ShapeSet, u8)] = &[
    // Operations.
    ("exec", ALL, 60),
    ("watch", ALL, 30),
    ("scripts", ALL, 50),
    ("opaque-scripts", ALL, 40),
    ("slow-scripts", ALL, 30),
    ("large-values", ALL, 50),
    ("odd-arguments", ALL, 30),
    ("long-blocking", ALL, 30),
    ("hash-tags", UNSHARDED, 30),
    ("two-databases", UNSHARDED, 20),
    ("flushes", UNSHARDED, 20),
    ("concurrent-queries", UNSHARDED, 50),
    ("expiry", ALL, 60),
    ("short-lives", ALL, 25),
    ("undeclared-keys", ALL, 25),
    ("shuffled-options", ALL, 30),
    ("admin-transactions", ALL, 30),
    ("function-scopes", UNSHARDED, 50),
    ("definitions-in-transactions", UNSHARDED, 50),
    ("message-order", UNSHARDED, 50),
    ("keyspace-events", UNSHARDED, 90),
    ("idempotent-adds", ALL, 50),
    ("compaction-rules", ALL, 50),
    ("temporary-indexes", UNSHARDED, 50),
    // Themes that are added to others, or that need a shape.
    ("functions", UNSHARDED, 20),
    ("subscribers", UNSHARDED, 30),
    ("indexes", ALL, 20),
    ("users", GROUP, 20),
    // Clients.
    ("light-load", ALL, 35),
    ("client-durability", ALL, 20),
    ("durable-clients", SINGLE | GROUP, 20),
    ("resp3", ALL, 30),
    ("tracking", UNSHARDED, 25),
    ("long-pipelines", ALL, 25),
    ("departures", ALL, 25),
    ("primary-port", GROUP, 40),
    // Servers.
    ("shards", ALL, 85),
    ("changing-shards", ALL, 70),
    ("small-sizes", ALL, 70),
    ("slow-marks", ALL, 25),
    ("clock-skew", GROUP | CLUSTERS, 10),
    ("replica-defaults", REPLICAS, 50),
    ("password", ALL, 20),
    ("tiering", ALL, 25),
    ("cold", ALL, 20),
    ("lazy-expiry", ALL, 50),
    ("pool-dirs", ALL, 50),
    ("stray-files", ALL, 50),
    ("largest-values", ALL, 50),
    ("long-steps", ALL, 50),
    ("many-events", ALL, 40),
    ("shared-users", CLUSTERS, 75),
    ("tls", GROUP, 25),
    ("save-before-power-loss", ALL, 50),
    ("hung-disk", SINGLE, 40),
    ("restore-if-empty", SINGLE | GROUP | CLUSTER, 8),
    ("bad-byte", SINGLE | REPLICAS, 60),
    ("missing-volume", ALL, 50),
    ("redis-files", SINGLE | REPLICAS, 25),
    ("pmem", ALL, 15),
    ("sync-always", ALL, 10),
    ("busy-scripts", ALL, 15),
    ("backup", ALL, 15),
    ("default-pipeline-order", ALL, 50),
    ("forced-failover", WITH_FAILOVER, 70),
    // The model.
    ("redis", ALL, 20),
    // Further rules.
    ("sequences", UNSHARDED, 35),
];

/// Faults of the server that are not fixed yet, by the ingredients that show them. A world that has
/// all of a row loses the last one, unless `EAGLE_SWARM_KNOWN` is set. A release has no row here.
const KNOWN_FAULTS: &[(&str, &str)] = &[
    (
        "shards definitions-in-transactions",
        "others change libraries within an EXEC, and replicas change aliases in another order",
    ),
    ("shards message-order keyspace-events", "messages come between those of a transaction"),
    ("shards compaction-rules", "a linked series gets TRYAGAIN"),
    ("forced-failover", "a read that is waiting can see a write that the failover drops"),
];

/// Ingredients that the test cannot combine, in the same form.
const CONFLICTS: &[(&str, &str)] = &[
    ("pmem tiering", "tiering needs a file"),
    ("pmem cold-records", "so do cold records"),
    ("pmem cold", "the same"),
    ("pmem folder-copy", "the copy is opened as a file"),
    ("pmem lasting-disk-error", "and a sync that fails"),
    ("pmem power-loss", "the emulation of a power loss cannot see stores to a mapping"),
    ("pmem host-power-loss", "the same"),
    ("pmem unsynced-power-loss", "the same"),
    ("two-databases tracking", "in Redis too, SWAPDB invalidates nothing"),
    ("cluster together", "a cluster refuses it"),
    ("replicated-cluster together", "the same"),
    ("backup restore-snapshot", "the restored server is foreign to the backup"),
    ("backup placed-snapshot", "the same"),
    ("backup restore-folder", "the same"),
    ("backup deleted-pools", "the same"),
    ("power-loss client-durability", "it would weaken 'sync always'"),
    ("documents durable-clients", "the operator's own writes would not be synced"),
    ("restore-if-empty users", "a backup has no users"),
    ("tls primary-port", "its clients would need TLS"),
    ("undeclared-keys script-undeclared-keys", "it refuses them"),
    ("undeclared-keys script-keys-share-tag", "it refuses some, depending on their shards"),
    ("previous-release default-pipeline-order", "0.4.0 reorders a run of equal writes"),
    ("previous-release placed-snapshot", "0.4.0 ignores the file"),
    ("previous-release missing-volume", "it starts empty"),
    ("previous-release other-dir", "it loses track of dump.rdb"),
    ("previous-release subscribers", "0.4.0 can crash on a script then"),
    ("shards hung-disk", "the test does not know which shard has stopped its writers"),
    ("previous-release save-before-power-loss", "its snapshots sync no pool"),
    ("shards previous-release unsynced-power-loss", "each of its shards loses its own last writes"),
    ("previous-release bad-byte", "it records a sync only with the next write"),
    ("previous-release hung-disk", "its writers do not wait"),
    ("previous-release lost-rights", "its waiting commands keep their permissions"),
    ("previous-release deleted-user", "it ends a running EXEC in part"),
    ("previous-release definitions-in-transactions", "others change indexes within an EXEC"),
    ("concurrent-queries script-undeclared-keys", "it may refuse a query in a script"),
    ("concurrent-queries script-keys-share-tag", "the same"),
    ("previous-release inspection", "it finalizes the upgrade"),
    ("previous-release secret-change", "that needs a finalized upgrade"),
    (
        "previous-release password-change",
        "a replica of 0.4.0 shows later writes to an old password",
    ),
    ("eviction indexes", "an index has expiring fields, and takes memory"),
    ("eviction short-lives", "the keys of cells could be evicted"),
    ("clock-skew short-lives", "the model has one clock"),
    ("clock-skew indexes", "the same"),
    ("clock-skew streams", "the same"),
    ("clock-skew timeseries", "the same"),
    ("clock-skew documents", "the same"),
    ("role-swap replica-defaults", "the model has the defaults of the first primary"),
    ("backup detached-replica", "its writes would enter the backup"),
    ("key-migration undeclared-keys", "as in Redis, a script fails at a key that has moved"),
    (
        "renamed-folder definitions-in-transactions",
        "a change that cannot be stored fails alone, as after any error in an EXEC",
    ),
    ("failing-call definitions-in-transactions", "the same"),
    ("renamed-folder indexes flushes", "the indexes return if a flush cannot store their removal"),
    ("previous-release sequences", "0.4.0 has no order across shards"),
    ("two-databases sequences", "SWAPDB brings back earlier values"),
    ("durable-clients sequences", "their writes would not be synced"),
    ("subscribers sequences", "a listener reads only at the end of a round"),
    ("tracking sequences", "the same"),
    ("redis users", "it prints some key patterns in a form that cannot be read again"),
    ("redis shuffled-options", "Redis accepts other orders"),
];

/// The first ingredient of each row does little without the others, which it brings along.
const COMPANIONS: &[&str] = &[
    "many-events light-load",
    "store-outage backup",
    "failing-reads cold",
    "short-lives expiry",
    "script-kill busy-scripts slow-scripts opaque-scripts functions",
    "busy-scripts slow-scripts",
    "restore-if-empty backup",
    "password-change lasting-cut",
    "documents compaction",
];

#[derive(Clone, Debug)]
pub(crate) struct WorldRecipe {
    pub seed: u64,
    pub ingredients: BTreeSet<&'static str>,
}

pub(crate) fn all_events() -> impl Iterator<Item = &'static RoundEvent> {
    FAULTS.iter().chain(OPERATORS).chain(FOLDER_EVENTS).chain(ACCESS_EVENTS)
}

/// The names of all ingredients.
pub(crate) fn all_ingredients() -> BTreeSet<&'static str> {
    let events = all_events().map(|event| event.name);
    let others = SHAPES.iter().map(|row| row.0).chain(FEATURES.iter().map(|row| row.0));
    events
        .chain(others)
        .chain(THEMES.iter().map(|it| it.name))
        .chain(directives::drawable())
        .collect()
}

impl WorldRecipe {
    /// `changes` names a subject, ingredients to add, and after a `-` those to leave out.
    pub(crate) fn draw(seed: u64, changes: &str, with_known_faults: bool) -> Self {
        let mut rng = Rng::with_seed(seed);
        let chosen = SHAPES.iter().find(|(name, _)| lists(changes, name));
        let drawn = SUBJECTS.get(rng.usize(..SUBJECTS.len() * 5 / 4));
        let subject = SUBJECTS.iter().find(|it| lists(changes, it.name)).or(drawn);
        let shapes = [0, 0, 1, 1, 1, 2, 3, 4, 4, 4, 4].map(|nth| SHAPES.get(nth));
        let fits = |shape| subject.is_none_or(|it| it.shapes & shape != 0);
        let shapes = shapes.into_iter().filter(|row| fits(row.map_or(SINGLE, |row| row.1)));
        let drawn = rng.choice(Vec::from_iter(shapes)).expect("a shape");
        let shape = chosen.or(drawn.filter(|(name, _)| !lists(changes, &format!("-{name}"))));
        let mut recipe = Self { seed, ingredients: shape.map(|row| row.0).into_iter().collect() };
        // A subject takes the place of most other themes and events.
        recipe.add_from_all(if subject.is_some() { 2 } else { 5 }, &mut rng);
        if let Some(subject) = subject {
            let frequent = subject.frequent.split(' ').filter(|_| rng.bool());
            recipe.ingredients.extend(subject.required.split(' ').chain(frequent));
        }
        if recipe.has("many-events") || lists(changes, "many-events") {
            recipe.ingredients.extend(all_events().map(|event| event.name).filter(|_| rng.bool()));
        }
        // Only the other worlds are judged without any permit for refusals.
        if rng.u8(..5) == 0 {
            let outages =
                all_events().filter(|event| event.permits.contains(&PermittedFailure::Outage));
            outages.for_each(|event| _ = recipe.ingredients.remove(event.name));
        }
        for row in COMPANIONS {
            if row.split(' ').take(1).any(|name| recipe.has(name) || lists(changes, name)) {
                recipe.ingredients.extend(row.split(' '));
            }
        }
        let all = all_ingredients();
        let is_ingredient = |change: &&str| SUBJECTS.iter().all(|it| it.name != *change);
        for change in changes.split_ascii_whitespace().filter(is_ingredient) {
            let name = change.trim_start_matches('-');
            let name = *all.get(name).unwrap_or_else(|| panic!("no ingredient is named {name}"));
            if name == change {
                recipe.ingredients.insert(name)
            } else {
                recipe.ingredients.remove(name)
            };
        }
        let events = all_events().map(|event| (event.name, event.shapes));
        for (name, shapes) in events.chain(FEATURES.iter().map(|row| (row.0, row.1))) {
            if shapes & recipe.shape() == 0 {
                recipe.ingredients.remove(name);
            }
        }
        recipe.remove_conflicts(CONFLICTS);
        if !with_known_faults {
            recipe.remove_conflicts(KNOWN_FAULTS);
        }
        for theme in THEMES.iter().filter(|theme| theme.is_module()) {
            if recipe.has("redis") {
                recipe.ingredients.remove(theme.name);
            }
        }
        recipe
    }

    /// Adds features and directives, and up to `most` themes and events of each list.
    fn add_from_all(&mut self, most: usize, rng: &mut Rng) {
        self.ingredients.extend(FEATURES.iter().filter(|row| rng.u8(..100) < row.2).map(|it| it.0));
        let themes = THEMES.iter().filter(|theme| FEATURES.iter().all(|row| row.0 != theme.name));
        // The types of Redis itself are drawn twice as often.
        let themes =
            themes.flat_map(|theme| vec![theme.name; if theme.is_module() { 1 } else { 2 }]);
        self.add_some(themes.collect(), 1..=most + 1, rng);
        self.add_some(directives::drawable().collect(), 0..=30, rng);
        self.ingredients.extend(directives::FREQUENT.split(' ').filter(|_| rng.u8(..3) == 0));
        let counts = [0..=most, 1..=most, 0..=most / 2, 0..=most / 4];
        for (events, count) in
            [FAULTS, OPERATORS, FOLDER_EVENTS, ACCESS_EVENTS].into_iter().zip(counts)
        {
            let events = events.iter().filter(|event| event.shapes & self.shape() != 0);
            self.add_some(events.map(|event| event.name).collect(), count, rng);
        }
    }

    /// Whether the keys of cells may have expiry times. They could be evicted, or expire by a clock
    /// that the model lacks.
    pub(crate) fn allows_expiry(&self) -> bool {
        !self.has_any("eviction clock-skew")
    }

    /// Exactly these ingredients.
    pub(crate) fn of(seed: u64, names: &str) -> Self {
        let ingredients =
            BTreeSet::from_iter(all_ingredients().into_iter().filter(|it| lists(names, it)));
        assert_eq!(
            ingredients.len(),
            names.split_ascii_whitespace().count(),
            "an unknown ingredient"
        );
        Self { seed, ingredients }
    }

    fn add_some(
        &mut self,
        mut names: Vec<&'static str>,
        count: std::ops::RangeInclusive<usize>,
        rng: &mut Rng,
    ) {
        rng.shuffle(&mut names);
        self.ingredients.extend(names.into_iter().take(rng.usize(count)));
    }

    fn remove_conflicts(&mut self, rows: &[(&str, &str)]) {
        for (names, _) in rows {
            if names.split(' ').all(|name| self.has(name)) {
                self.ingredients.remove(names.rsplit(' ').next().expect("a name"));
            }
        }
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.ingredients.contains(name)
    }

    /// Each of its events with its shape, and with each event and feature.
    pub(crate) fn pairs(&self) -> Vec<(&'static str, &'static str)> {
        let events = || all_events().map(|event| event.name).filter(|name| self.has(name));
        let shape = SHAPES.iter().map(|row| row.0).find(|name| self.has(name)).unwrap_or_default();
        let features = FEATURES.iter().map(|row| row.0).filter(|name| self.has(name));
        let others = Vec::from_iter(events().chain(features).chain([shape]));
        events().flat_map(|event| others.iter().map(move |other| (event, *other))).collect()
    }

    pub(crate) fn has_any(&self, names: &str) -> bool {
        names.split_ascii_whitespace().any(|name| self.has(name))
    }

    pub(crate) fn shape(&self) -> ShapeSet {
        SHAPES.iter().find(|(name, _)| self.has(name)).map_or(SINGLE, |row| row.1)
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.shape() & CLUSTERS != 0
    }

    /// The version of RESP that its clients use.
    pub(crate) fn protocol(&self) -> u8 {
        if self.has("resp3") { 3 } else { 2 }
    }

    /// A generator for one purpose, so that its choices do not depend on those for others.
    pub(crate) fn rng(&self, purpose: &str) -> Rng {
        Rng::with_seed(self.seed ^ u64::from(crc32fast::hash(purpose.as_bytes())) << 32)
    }
}

impl fmt::Display for WorldRecipe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Vec::from_iter(self.ingredients.iter().copied()).join(" ");
        write!(f, "EAGLE_SEED={} EAGLE_SWARM_ONLY='{names}'", self.seed)
    }
}

#[test]
fn each_rule_names_ingredients() {
    // A misspelt name would keep nothing out.
    let all = all_ingredients();
    assert!(FEATURES.iter().all(|row| directives::drawable().all(|name| name != row.0)));
    let rows =
        KNOWN_FAULTS.iter().chain(CONFLICTS).map(|row| row.0).chain(COMPANIONS.iter().copied());
    let rows = rows.chain(SUBJECTS.iter().flat_map(|it| [it.required, it.frequent]));
    assert!(SUBJECTS.iter().all(|subject| !all.contains(subject.name)));
    let names = rows.flat_map(|names| names.split(' '));
    assert_eq!(Vec::from_iter(names.filter(|name| !all.contains(name))), [""; 0]);
}
