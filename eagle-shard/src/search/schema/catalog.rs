//! The catalog: all index definitions of a node, with their aliases and the spellcheck
//! dictionaries. It is an immutable value that all cores (the threads of the shards) share, and
//! each change creates a new one.
//!
//! It is stored, and written to snapshots, as the commands that recreate it.
//!
//! An *attribute* is an indexed field. A *dry run* indexes sample documents with a definition,
//! before it is stored.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use eagle_resp::{Args, OwnedArgs};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    IndexDefinition, dry_run::dry_run_definition, settings::SearchSettings, synonym_batch,
};
use crate::search::{
    aggregate::expression::EXPRESSION_BYTES_MAX,
    error::{ArgumentError, CatalogError, SchemaError, SearchError},
    exec::encoding::{WireReader, WireWriter},
    query::arguments::ArgReader,
};

/// The header of a stored catalog.
const HEADER: &[u8] = b"eagle.search 1\n";

/// All definitions of a node.
#[derive(Clone, Debug, Default)]
pub struct IndexCatalog {
    /// Increases with each change.
    version: u64,
    /// The fingerprint of the definitions that the nodes of a cluster have agreed on, or 0.
    cluster_fingerprint: u64,
    definitions: BTreeMap<Vec<u8>, Arc<IndexDefinition>>,
    aliases: BTreeMap<Vec<u8>, Vec<u8>>,
    dictionaries: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>,
    settings: SearchSettings,
}

impl IndexCatalog {
    /// The error of a drop whose index name has come to mean another index.
    pub const INDEX_REPLACED: &str = "ERR The index was replaced while it was being dropped";

    /// Increases with each change.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The fingerprint of the definitions that the nodes of a cluster have agreed on, or 0.
    #[must_use]
    pub fn cluster_fingerprint(&self) -> u64 {
        self.cluster_fingerprint
    }

    /// Builds the catalog from the commands that the cluster has agreed on. Indexes that are
    /// unchanged, or only gain attributes, keep their IDs and need not be rebuilt.
    #[must_use]
    pub fn with_cluster_definitions(
        &self,
        commands: &[OwnedArgs],
        cluster_fingerprint: u64,
    ) -> Self {
        let Ok(mut next) = Self::from_commands(commands) else {
            // A newer release has defined something that this one does not know.
            return Self { cluster_fingerprint, version: self.version + 1, ..self.clone() };
        };
        (next.cluster_fingerprint, next.version) = (cluster_fingerprint, self.version + 1);
        for definition in next.definitions.values_mut() {
            let known = self.definitions.get(&definition.name);
            let id = match known.filter(|known| definition.extends(known)) {
                Some(known) => known.id,
                None => {
                    next.version += 1;
                    next.version
                }
            };
            Arc::make_mut(definition).id = id;
        }
        next
    }

    fn from_commands(commands: &[OwnedArgs]) -> Result<Self, SearchError> {
        let mut catalog = Self::default();
        for command in commands {
            let args = command.as_args();
            match (args.get(0), args.get(1), args.get(2)) {
                // Earlier releases let a new index take the name of an alias.
                (Some(b"ft.aliasupdate"), Some(alias), Some(name))
                    if catalog.definitions.contains_key(name) =>
                {
                    catalog.version += 1;
                    catalog.aliases.insert(alias.to_vec(), name.to_vec());
                }
                _ => _ = catalog.apply(args)?,
            }
        }
        Ok(catalog)
    }

    /// The catalog in which these values, and no others, override the stored settings. It is the
    /// same catalog if that changes nothing.
    ///
    /// # Panics
    /// If `FT.CONFIG SET` would refuse a name or a value.
    #[must_use]
    pub fn with_overrides(self: &Arc<Self>, values: &BTreeMap<&'static str, String>) -> Arc<Self> {
        let overrides = SearchSettings::parse_overrides(values);
        if overrides == self.settings.overrides {
            return Arc::clone(self);
        }
        let mut next = Self::clone(self);
        next.settings.overrides = overrides;
        Arc::new(next)
    }

    /// The catalog after all keys were flushed: only the settings remain.
    #[must_use]
    pub fn after_flush(&self) -> Self {
        Self { version: self.version + 1, settings: self.settings.clone(), ..Self::default() }
    }

    /// Whether there is neither an index nor a dictionary.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.definitions.is_empty() && self.dictionaries.is_empty()
    }

    /// The number of indexes with `LANGUAGE chinese`, which releases up to 0.2.0 refuse.
    #[must_use]
    pub fn chinese_index_count(&self) -> usize {
        self.definitions().filter(|definition| definition.language.is_chinese).count()
    }

    pub(crate) fn definitions(&self) -> impl Iterator<Item = &Arc<IndexDefinition>> {
        self.definitions.values()
    }

    /// The index with this name or alias.
    pub(crate) fn find(&self, name: &[u8]) -> Option<&Arc<IndexDefinition>> {
        let name = self.aliases.get(name).map_or(name, |named| named);
        self.definitions.get(name)
    }

    /// The ID of the index with this name or alias. A later index of that name has another.
    #[must_use]
    pub fn index_id(&self, name: &[u8]) -> Option<u64> {
        self.find(name).map(|definition| definition.id)
    }

    /// A hash of the name, key type, prefixes and filter of an index. Unlike its ID, it is the same
    /// on all nodes. They compare it, so it must not change between releases.
    #[must_use]
    pub fn selection_hash(&self, name: &[u8]) -> Option<String> {
        let definition = self.find(name)?;
        let mut wire = WireWriter::default();
        wire.text(&definition.name).byte(u8::from(definition.is_json));
        wire.text(definition.filter.as_ref().map_or(&[][..], |(text, _)| text.as_slice()));
        for prefix in &definition.prefixes {
            wire.text(prefix);
        }
        Some(xxh3_64(&wire.0).to_string())
    }

    /// The names of all indexes.
    pub fn names(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.definitions.keys().map(|name| &name[..])
    }

    /// All aliases, each with the name of its index.
    pub(crate) fn aliases(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.aliases.iter().map(|(alias, name)| (&alias[..], &name[..]))
    }

    /// The words of a dictionary.
    pub(crate) fn dictionary(&self, name: &[u8]) -> Option<&BTreeSet<Vec<u8>>> {
        self.dictionaries.get(name)
    }

    /// Settings whose names match a pattern.
    pub fn settings(&self, pattern: &[u8]) -> Vec<(&'static str, String)> {
        self.settings.matching(pattern)
    }

    /// The settings of `FT.CONFIG`.
    pub(crate) fn search_settings(&self) -> &SearchSettings {
        &self.settings
    }

    /// The upper limit on the idle time of a cursor, in milliseconds.
    pub(crate) fn cursor_idle_ms_max(&self) -> u64 {
        self.settings.cursor_idle_ms_max()
    }

    /// Applies a command, whose name is in lower case, to a copy of the catalog. Returns the copy
    /// and the integer for the reply. A new or altered index must pass a dry run.
    ///
    /// # Errors
    /// The error line.
    pub fn with_command(&self, args: Args<'_>) -> Result<(Self, i64), String> {
        Ok(self.apply_to_copy(args)?)
    }

    fn apply_to_copy(&self, args: Args<'_>) -> Result<(Self, i64), SearchError> {
        let defines = matches!(args.get(0), Some(b"ft.create" | b"ft._createifnx" | b"ft.alter"));
        if defines && args.iter().any(|word| word.len() > EXPRESSION_BYTES_MAX) {
            return Err(SchemaError::ArgumentTooLong { max: EXPRESSION_BYTES_MAX }.into());
        }
        let mut next = self.clone();
        let number = next.apply(args)?;
        for (name, definition) in next.definitions.iter().filter(|_| defines) {
            match self.definitions.get(name) {
                Some(known) if Arc::ptr_eq(known, definition) => {}
                None if self.aliases.contains_key(name) => {
                    return Err(CatalogError::NameIsAlias.into());
                }
                known => {
                    // `FT._CREATEIFNX` also carries definitions that earlier releases accepted.
                    if args.get(0) != Some(b"ft._createifnx") {
                        definition.check_options(known.map(|known| &**known))?;
                    }
                    dry_run_definition(definition)?;
                }
            }
        }
        Ok((next, number))
    }

    /// Executes a command. After an error the catalog must be dropped.
    fn apply(&mut self, words: Args<'_>) -> Result<i64, SearchError> {
        self.version += 1;
        let mut arguments = ArgReader::new(words, 1);
        Ok(match words.get(0).unwrap_or_default() {
            b"ft.create" => self.create(IndexDefinition::parse(words, self.version)?, false)?,
            b"ft._createifnx" => {
                self.create(IndexDefinition::parse_stored(words, self.version)?, true)?
            }
            b"ft.alter" => self.alter(arguments)?,
            b"ft.dropindex" => self.drop_index(arguments.value("an index")?)?,
            b"ft.aliasadd" => self.add_alias(&mut arguments, false)?,
            b"ft.aliasupdate" => self.add_alias(&mut arguments, true)?,
            b"ft.aliasdel" => {
                let removed = self.aliases.remove(arguments.value("an alias")?);
                removed.map(|_| 0).ok_or(CatalogError::UnknownAlias)?
            }
            b"ft.dictadd" => {
                let words = self.dictionaries.entry(arguments.value("a name")?.to_vec());
                let words = words.or_default();
                arguments.filter(|word| words.insert(word.to_vec())).count() as i64
            }
            b"ft.dictdel" => {
                let name = arguments.value("a name")?;
                let Some(words) = self.dictionaries.get_mut(name) else { return Ok(0) };
                let removed = arguments.filter(|word| words.remove(*word)).count() as i64;
                if words.is_empty() {
                    self.dictionaries.remove(name);
                }
                removed
            }
            b"ft.synupdate" => self.add_synonyms(&mut arguments)?,
            b"ft.config" | b"ft.config|set" => self.set_config(&mut arguments)?,
            _ => return Err(ArgumentError::Syntax.into()),
        })
    }

    fn create(&mut self, definition: IndexDefinition, may_exist: bool) -> Result<i64, SearchError> {
        if self.definitions.contains_key(&definition.name) {
            return if may_exist { Ok(0) } else { Err(CatalogError::IndexExists.into()) };
        }
        self.definitions.insert(definition.name.clone(), Arc::new(definition));
        Ok(0)
    }

    /// `FT.ALTER index [SKIPINITIALSCAN] SCHEMA ADD field ...`
    fn alter(&mut self, mut arguments: ArgReader<'_>) -> Result<i64, SearchError> {
        let definition = self.definition_mut(arguments.value("an index")?)?;
        let scans = !arguments.accept("SKIPINITIALSCAN");
        if !(arguments.accept("SCHEMA") && arguments.accept("ADD")) {
            return Err(SchemaError::MissingSchemaAdd.into());
        }
        if arguments.is_empty() {
            return Err(SchemaError::NoFieldsToAdd.into());
        }
        *definition = Arc::new(definition.altered(arguments, scans)?);
        Ok(0)
    }

    /// The index with this name or alias, for modification.
    fn definition_mut(&mut self, name: &[u8]) -> Result<&mut Arc<IndexDefinition>, SearchError> {
        let name = self.aliases.get(name).map_or(name, |named| named);
        Ok(self.definitions.get_mut(name).ok_or(CatalogError::UnknownIndex)?)
    }

    fn drop_index(&mut self, name: &[u8]) -> Result<i64, SearchError> {
        let name = self.definition_mut(name)?.name.clone();
        self.definitions.remove(&name);
        self.aliases.retain(|_, named| *named != name);
        Ok(0)
    }

    fn add_alias(
        &mut self,
        arguments: &mut ArgReader<'_>,
        may_exist: bool,
    ) -> Result<i64, SearchError> {
        let alias = arguments.value("an alias")?;
        if self.aliases.contains_key(alias) && !may_exist || self.definitions.contains_key(alias) {
            return Err(CatalogError::AliasExists.into());
        }
        let name = arguments.value("an index")?;
        if !self.definitions.contains_key(name) {
            return Err(CatalogError::InvalidAliasTarget.into());
        }
        self.aliases.insert(alias.to_vec(), name.to_vec());
        Ok(0)
    }

    /// `FT.SYNUPDATE index group [SKIPINITIALSCAN] word ...`
    fn add_synonyms(&mut self, arguments: &mut ArgReader<'_>) -> Result<i64, SearchError> {
        let definition = self.definition_mut(arguments.value("an index")?)?;
        let group = arguments.value("a group")?;
        // A reserved group name marks many synonyms in one command, as when a snapshot is loaded.
        if group == synonym_batch::BATCH_GROUP {
            while let Some(group) = arguments.next() {
                let reindexes = arguments.value("a flag")? == synonym_batch::REINDEXES;
                definition.add_synonym(group, arguments.value("a word")?, reindexes);
            }
            return Ok(0);
        }
        let reindexes = !arguments.accept("SKIPINITIALSCAN");
        arguments.for_each(|word| definition.add_synonym(group, word, reindexes));
        Ok(0)
    }

    /// `FT.CONFIG SET TIMEOUT 100`
    fn set_config(&mut self, arguments: &mut ArgReader<'_>) -> Result<i64, SearchError> {
        arguments.next();
        self.settings.set(arguments)?;
        Ok(0)
    }

    /// The commands that recreate the catalog.
    #[must_use]
    pub fn commands(&self) -> Vec<OwnedArgs> {
        self.commands_with(IndexDefinition::commands)
    }

    /// The commands from which the nodes of a cluster update their catalogs and existing indexes.
    #[must_use]
    pub fn cluster_commands(&self) -> Vec<OwnedArgs> {
        self.commands_with(IndexDefinition::update_commands)
    }

    fn commands_with(&self, of_index: fn(&IndexDefinition) -> Vec<OwnedArgs>) -> Vec<OwnedArgs> {
        let mut commands = Vec::new();
        let mut add = |parts: &[&[u8]]| commands.push(parts.iter().copied().collect());
        for definition in self.definitions() {
            for command in of_index(definition) {
                add(&command.as_args().iter().collect::<Vec<_>>());
            }
            for (word, groups) in &definition.synonyms {
                for group in groups {
                    let mut parts = vec![&b"ft.synupdate"[..], &definition.name, &group.name];
                    parts.extend((!group.reindexes).then_some(&b"SKIPINITIALSCAN"[..]));
                    parts.push(word.as_bytes());
                    add(&parts);
                }
            }
        }
        for (alias, name) in self.aliases() {
            add(&[b"ft.aliasupdate", alias, name]);
        }
        for (name, parts) in &self.dictionaries {
            let parts: Vec<&[u8]> = [&b"ft.dictadd"[..], name]
                .into_iter()
                .chain(parts.iter().map(|word| &word[..]))
                .collect();
            add(&parts);
        }
        for (name, value) in self.settings.changes() {
            add(&[b"ft.config", b"SET", name.as_bytes(), value.as_bytes()]);
        }
        commands
    }

    /// Serializes the catalog.
    #[must_use]
    pub fn dump(&self) -> Vec<u8> {
        let mut wire = WireWriter(HEADER.to_vec());
        let commands = self.commands();
        wire.number(commands.len() as u64);
        for command in &commands {
            wire.number(command.as_args().len() as u64);
            command.as_args().iter().for_each(|word| {
                wire.text(word);
            });
        }
        let sum = xxh3_64(&wire.0);
        wire.number(sum);
        wire.0
    }

    /// The commands of a stored catalog. `None` if it is corrupted.
    #[must_use]
    pub fn stored_commands(bytes: &[u8]) -> Option<Vec<OwnedArgs>> {
        let (body, sum) = bytes.split_last_chunk()?;
        if u64::from_le_bytes(*sum) != xxh3_64(body) {
            return None;
        }
        let mut wire = WireReader(body.strip_prefix(HEADER)?);
        wire.list(|wire| {
            let args = wire.list(|wire| wire.text())?;
            Some(args.into_iter().collect())
        })
    }

    /// Reads a stored catalog.
    ///
    /// # Errors
    /// It is corrupted, or contains something that this version does not know.
    pub fn load(bytes: &[u8]) -> Result<Self, String> {
        let commands = Self::stored_commands(bytes)
            .ok_or(SearchError::from(CatalogError::ChecksumMismatch))?;
        Ok(Self::from_commands(&commands)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(catalog: &IndexCatalog, line: &str) -> Result<(IndexCatalog, i64), String> {
        let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
        catalog.with_command(args.as_args())
    }

    #[test]
    fn a_catalog_round_trips_through_its_commands() {
        // Covers everything a catalog can contain, before and after a dump and load.
        let mut catalog = IndexCatalog::default();
        for (line, number) in [
            ("ft.create books PREFIX 1 book: SCHEMA title TEXT", 0),
            ("ft.alter books SCHEMA ADD price NUMERIC SORTABLE", 0),
            ("ft.aliasadd b books", 0),
            ("ft.synupdate b birds eagle hawk", 0),
            ("ft.synupdate b birds SKIPINITIALSCAN kite", 0),
            ("ft.dictadd words one two one", 2),
            ("ft.dictdel words one three", 1),
            ("ft.config|set SET timeout 100", 0),
            ("ft.config|set SET on_timeout FAIL", 0),
        ] {
            let (next, replied) = after(&catalog, line).expect(line);
            assert_eq!(replied, number, "{line}");
            catalog = next;
        }
        for catalog in [IndexCatalog::load(&catalog.dump()).unwrap(), catalog] {
            let books = catalog.find(b"b").expect("by its alias");
            assert_eq!(books.attributes.len(), 2);
            assert_eq!(books.synonym_groups("hawk").collect::<Vec<_>>(), [b"birds"]);
            assert_eq!((books.synonyms.len(), books.synonyms_version), (3, 2));
            assert_eq!(catalog.dictionary(b"words").map(BTreeSet::len), Some(1));
            assert_eq!(catalog.settings(b"time*"), [("TIMEOUT", "100".to_owned())]);
            assert_eq!(catalog.settings(b"on*"), [("ON_TIMEOUT", "fail".to_owned())]);
            assert!(catalog.after_flush().is_empty());
        }
    }

    #[test]
    fn an_agreed_catalog_keeps_the_indexes() {
        // Indexes keep their IDs, even if an attribute was added. A redefined index gets a new ID.
        let lines = ["ft.create a SCHEMA t TEXT", "ft.create b SCHEMA t TEXT", "ft.dropindex a"];
        let mut own = IndexCatalog::default();
        for line in &lines[..2] {
            own = after(&own, line).expect(line).0;
        }
        let number = |catalog: &IndexCatalog, name: &[u8]| catalog.find(name).expect("there").id;
        let (mut cluster_fingerprint, _) = after(&own, "ft.alter b SCHEMA ADD n NUMERIC").unwrap();
        cluster_fingerprint = after(&cluster_fingerprint, lines[2]).unwrap().0;
        cluster_fingerprint = after(&cluster_fingerprint, "ft.create a SCHEMA t TAG").unwrap().0;
        let adopted = own.with_cluster_definitions(&cluster_fingerprint.commands(), 7);
        assert_eq!(
            (adopted.cluster_fingerprint(), number(&adopted, b"b")),
            (7, number(&own, b"b"))
        );
        assert!(number(&adopted, b"a") > own.version());
        assert_eq!(adopted.find(b"b").expect("there").attributes.len(), 2);
    }

    #[test]
    fn a_node_that_misses_a_drop_rebuilds_a_different_index() {
        // The new arguments start with the old ones in each case.
        let define = |schema: &str, words: &str| {
            let create = format!("ft.create i SCHEMA {schema}");
            let catalog = after(&IndexCatalog::default(), &create).unwrap().0;
            after(&catalog, &format!("ft.synupdate i g {words}")).unwrap().0
        };
        let own = define("t TEXT", "a b");
        for (schema, words, is_kept) in [
            ("t TEXT n NUMERIC", "a b c", true),
            ("t TEXT SORTABLE", "a b", false),
            ("t TEXT", "c d", false),
        ] {
            let adopted = own.with_cluster_definitions(&define(schema, words).commands(), 1);
            let [old, new] = [&own, &adopted].map(|catalog| catalog.find(b"i").unwrap().id);
            assert_eq!(old == new, is_kept, "{schema}, {words}");
        }
    }

    #[test]
    fn a_cluster_learns_which_attributes_need_no_scan() {
        // Until a later `FT.ALTER` asks for one.
        let mut catalog = IndexCatalog::default();
        for (line, scanned) in [
            ("ft.create i SCHEMA a TEXT", 1),
            ("ft.alter i SKIPINITIALSCAN SCHEMA ADD b TEXT", 1),
            ("ft.alter i SKIPINITIALSCAN SCHEMA ADD weight TAG", 1),
            ("ft.alter i SCHEMA ADD c TAG", 4),
        ] {
            let commands = after(&catalog, line).expect(line).0.cluster_commands();
            catalog = catalog.with_cluster_definitions(&commands, 1);
            assert_eq!(catalog.find(b"i").expect(line).scanned_attributes, scanned, "{line}");
        }
    }

    #[test]
    fn invalid_commands_and_files_are_rejected() {
        // Duplicate and unknown names are errors, and a corrupted file is rejected.
        let (catalog, _) = after(&IndexCatalog::default(), "ft.create i SCHEMA t TEXT").unwrap();
        for (line, error) in [
            ("ft.create i SCHEMA t TEXT", "Index already exists"),
            ("ft.dropindex j", "Unknown index name"),
            ("ft.alter i SCHEMA ADD t TAG", "ERR Duplicate field in schema - t"),
            ("ft.aliasdel j", "Alias does not exist"),
            ("ft.config|set SET nosuch 1", "ERR No such option"),
        ] {
            assert_eq!(after(&catalog, line).unwrap_err(), error);
        }
        let mut stored = catalog.dump();
        stored[20] ^= 1;
        assert!(IndexCatalog::load(&stored).is_err());
    }
}
