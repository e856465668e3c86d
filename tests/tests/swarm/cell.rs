//! A cell: a few keys, with the index, library or user of the same name. No operation uses two
//! cells, except those that affect all, so each has an order of its own.

use fastrand::Rng;

use crate::{
    operation::{CellCommand, CellOperation, RequestForm, library},
    recipe::WorldRecipe,
    themes::{DataTheme, THEMES, ThemeMixing},
};

/// The hash tags of the cells in a cluster, with their slots.
pub(crate) const TAGS: [(&str, u16); 3] = [("{b}", 3300), ("{c}", 7365), ("{a}", 15495)];

/// The numbers of elements of a new key. The larger ones exceed the limits of packed values.
const LENGTHS: [usize; 8] = [0, 2, 4, 4, 6, 41, 150, 700];

pub(crate) struct KeyCell {
    pub id: usize,
    pub name: String,
    /// Its index in [`TAGS`].
    pub tag: usize,
    prefix: String,
    pub themes: Vec<DataTheme>,
    /// The keys of each theme.
    pub keys: Vec<Vec<String>>,
    /// The rounds in which clients use it.
    pub first_round: usize,
    pub last_round: usize,
    has_databases: bool,
    has_function_scopes: bool,
    /// It decides which commands are frequent.
    pub weight_seed: u64,
    /// The timeout of the blocking commands that may wait longest.
    long_timeout: &'static str,
}

impl KeyCell {
    pub(crate) fn draw(id: usize, round: usize, recipe: &WorldRecipe, rng: &mut Rng) -> Self {
        let drawn = THEMES.iter().filter(|theme| recipe.has(theme.name)).copied();
        let (extras, mut themes): (Vec<_>, Vec<_>) =
            drawn.partition(|it| it.mixing == ThemeMixing::Extra);
        rng.shuffle(&mut themes);
        let first = themes.first().copied().unwrap_or(THEMES[0]);
        let second = themes.get(1).filter(|it| [first.mixing, it.mixing] == [ThemeMixing::Any; 2]);
        let mut themes =
            Vec::from_iter([first].into_iter().chain(second.filter(|_| rng.bool()).copied()));
        let (name, tag) = (format!("c{id}"), rng.usize(..TAGS.len()));
        let has_tag = recipe.is_cluster() || recipe.has("hash-tags") && rng.bool();
        let prefix = format!("{}{name}:", if has_tag { TAGS[tag].0 } else { "" });
        let keys = themes.iter().map(|theme| {
            let count = if theme.create.is_some() { rng.usize(2..=3) } else { 0 };
            (0..count).map(|nth| format!("{prefix}{}{nth}", &theme.name[..2])).collect()
        });
        let keys = keys.collect();
        themes.extend(extras.into_iter().filter(|_| first.create.is_some()));
        // The model repeats a cell's whole history, which is slow for changes of definitions.
        let may_last = themes.iter().all(|theme| theme.cell_reads.is_empty());
        let rounds = if first.name == "hyperloglogs" {
            // The next round would need an exact audit.
            0
        } else if recipe.has("short-lives") {
            2
        } else if may_last && (recipe.has("expiry") || rng.u8(..3) == 0) {
            rng.usize(..3).min(1) + usize::from(recipe.has("light-load"))
        } else {
            0
        };
        Self {
            id,
            name,
            tag,
            prefix,
            themes,
            keys,
            first_round: round,
            last_round: round + rounds,
            has_databases: recipe.has("two-databases"),
            has_function_scopes: recipe.has("function-scopes"),
            weight_seed: rng.u64(..),
            long_timeout: if recipe.has("long-blocking") { "0" } else { "1" },
        }
    }

    pub(crate) fn has(&self, theme: &str) -> bool {
        self.themes.iter().any(|own| own.name == theme)
    }

    /// Whether its audit tells all states apart. A HyperLogLog only shows its estimate.
    pub(crate) fn has_exact_audit(&self) -> bool {
        !self.has("hyperloglogs")
    }

    pub(crate) fn all_keys(&self) -> Vec<&String> {
        self.keys.iter().flatten().collect()
    }

    pub(crate) fn owns_channel(&self, channel: &[u8]) -> bool {
        memchr::memmem::find(channel, format!("{}:", self.name).as_bytes()).is_some()
    }

    pub(crate) fn first_db(&self) -> Option<u8> {
        self.has_databases.then_some(0)
    }

    /// A key of the theme with this index, or sometimes one of another type.
    pub(crate) fn key(&self, theme: usize, rng: &mut Rng) -> String {
        let own = self.keys.get(theme).filter(|_| rng.u8(..20) > 0);
        let key = own.and_then(|keys| rng.choice(keys)).or_else(|| rng.choice(self.all_keys()));
        key.cloned().unwrap_or_default()
    }

    /// Replaces the variables in a word of a [template](crate::themes).
    pub(crate) fn expand(&self, word: &str, theme: usize, rng: &mut Rng) -> Vec<u8> {
        let mut pieces = word.split('$');
        let mut text = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            let value = match piece.bytes().next() {
                Some(b'k') => self.key(theme, rng),
                Some(b'c') => self.name.clone(),
                Some(b'p') => self.prefix.clone(),
                Some(b'm') => format!("m{}", rng.u8(..6)),
                Some(b'n') => rng.u8(..10).to_string(),
                Some(b'u') => rng.u32(..).to_string(),
                Some(b'f') => library(
                    &self.name,
                    Some(rng.u32(..1000)).filter(|it| !self.has_function_scopes || it % 2 == 0),
                ),
                Some(b'b') => self.long_timeout.to_owned(),
                // A path in a JSON document.
                _ => format!("${}", piece.get(..1).unwrap_or_default()),
            };
            text += &(value + piece.get(1..).unwrap_or_default());
        }
        text.into()
    }

    /// Draws a command from a [template](crate::themes).
    pub(crate) fn command(&self, template: &str, theme: usize, rng: &mut Rng) -> CellCommand {
        let args = template.split(' ').map(|word| {
            let word = rng.choice(Vec::from_iter(word.split('|'))).expect("a word");
            self.expand(word, theme, rng)
        });
        CellCommand::find(args.collect()).expect("templates have known commands")
    }

    fn operation(&self, form: RequestForm, commands: Vec<CellCommand>) -> CellOperation {
        CellOperation { db: self.first_db(), ..CellOperation::new(Some(self.id), form, commands) }
    }

    /// The operations that fill its keys.
    pub(crate) fn creation(&self, recipe: &WorldRecipe, rng: &mut Rng) -> Vec<CellOperation> {
        let lengths = if recipe.has("large-values") { &LENGTHS[..] } else { &LENGTHS[..5] };
        let (mut operations, no_key) = (Vec::new(), vec![String::new()]);
        for (nth, theme) in self.themes.iter().enumerate() {
            for key in self.keys.get(nth).unwrap_or(&no_key) {
                let len = lengths[rng.usize(..lengths.len())];
                let Some(create) = theme.create.filter(|_| len > 0) else { continue };
                // A query by labels must find no other cell.
                let lines =
                    create(key, len).into_iter().map(|it| it.replace("LABELS a", "LABELS $c"));
                let expires = recipe.has("expiry")
                    && recipe.allows_expiry()
                    && !key.is_empty()
                    && rng.u8(..3) == 0;
                let lines = lines.chain(expires.then(|| format!("PEXPIRE {key} 500|2000")));
                let commands = lines.map(|line| self.command(&line, nth, rng));
                let (keyless, commands): (Vec<_>, Vec<_>) =
                    commands.partition(|it| it.spec.keys.is_empty());
                operations.extend(
                    keyless.into_iter().map(|it| self.operation(RequestForm::Plain, vec![it])),
                );
                operations.extend(
                    (!commands.is_empty()).then(|| self.operation(RequestForm::Exec, commands)),
                );
            }
        }
        operations
    }

    /// The operations that remove all of its state.
    pub(crate) fn removal(&self) -> Vec<CellOperation> {
        let keys = Vec::from_iter(self.all_keys().into_iter().cloned()).join(" ");
        let del = format!("DEL {keys} $c");
        let lines = ["SELECT 1", &del, "SELECT 0", &del];
        let others = self.themes.iter().flat_map(|theme| theme.removal);
        let commands = lines
            .into_iter()
            .chain(others.copied())
            .map(|line| self.command(line, 0, &mut Rng::new()));
        commands
            .map(|command| CellOperation::new(None, RequestForm::Plain, vec![command]))
            .collect()
    }

    /// The operations that let about half of its keys expire before the next round.
    pub(crate) fn short_lives(&self, rng: &mut Rng) -> Vec<CellOperation> {
        let keys = self.all_keys().into_iter().filter(|_| rng.bool());
        let commands = keys.map(|key| vec![CellCommand::parse(&format!("PEXPIRE {key} 50"))]);
        commands.map(|commands| self.operation(RequestForm::Plain, commands)).collect()
    }

    /// Removes the fields of hashes that have expired. Until then, `HLEN` may count such a field.
    pub(crate) fn expiry(&self) -> Vec<CellOperation> {
        // Redis removes them in a read, and EagleDB in a write, here one that changes nothing else.
        const FIELDS: &str = "m0 m1 m2 m3 m4 m5 t n";
        let lines = self.all_keys().into_iter().flat_map(|key| {
            [format!("HMGET {key} {FIELDS}"), format!("HPEXPIREAT {key} 1 GT FIELDS 8 {FIELDS}")]
        });
        let commands = lines.map(|line| CellCommand::parse(&line)).collect();
        let removal =
            CellOperation { removes_expired: true, ..self.operation(RequestForm::Exec, commands) };
        let dbs = [self.first_db(), Some(1)].into_iter().take(1 + usize::from(self.has_databases));
        dbs.filter(|_| self.has("hashes") || self.has("indexes"))
            .map(|db| CellOperation { db, ..removal.clone() })
            .collect()
    }

    /// The commands that read all state of a key.
    pub(crate) fn key_reads(&self, key: &str) -> Vec<CellCommand> {
        let mut reads = vec!["TYPE k", "PEXPIRETIME k"];
        reads.extend(self.themes.iter().flat_map(|theme| theme.key_reads));
        // `SORT` can store a list in any cell.
        if !self.has("lists") {
            reads.push("LRANGE k 0 -1");
        }
        if self.themes.iter().any(|it| it.is_module() && it.group.is_some()) {
            reads.push("DEBUG DIGEST-VALUE k");
        }
        let with_key = |read: &str| format!("{read} ").replace(" k ", &format!(" {key} "));
        reads.into_iter().map(|read| CellCommand::parse(with_key(read).trim_end())).collect()
    }

    /// The operations that read all of its state. The first reads all keys atomically.
    pub(crate) fn audit(&self) -> Vec<CellOperation> {
        let mut reads =
            Vec::from_iter(self.all_keys().into_iter().flat_map(|key| self.key_reads(key)));
        if self.has_databases && !reads.is_empty() {
            let select = |db| vec![CellCommand::parse(&format!("SELECT {db}"))];
            reads = [reads.clone(), select(1), reads, select(0)].concat();
        }
        let of_keys = (!reads.is_empty()).then(|| self.operation(RequestForm::Exec, reads));
        let others = self.themes.iter().flat_map(|theme| theme.cell_reads).map(|template| {
            self.operation(
                RequestForm::Plain,
                vec![self.command(template, 0, &mut Rng::with_seed(0))],
            )
        });
        let mut audit = Vec::from_iter(
            of_keys.into_iter().chain(others).map(|it| CellOperation { is_read: true, ..it }),
        );
        audit.last_mut().expect("a cell has state").ends_audit = self.has_exact_audit();
        audit
    }
}
