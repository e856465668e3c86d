//! Function libraries, as stored by `FUNCTION LOAD`.
//!
//! ```text
//!  #!lua name=mylib                                              the library's name
//!  redis.register_function('f', function(keys, args) ... end)    a function
//! ```
//!
//! [`LibrarySet`] is an immutable value that all cores read. Each change builds a new one.
//!
//! The `#!` line, the dump format and the errors match those of Redis 7.2.

use std::sync::Arc;

use eagle_resp::words;
use eagle_shard::rdb;
use rpds::RedBlackTreeMapSync;

use super::{
    LibraryError, ScriptEngine, ScriptFlags, SharedEngine, variables::has_mutable_variables,
};

/// A function of a library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LibraryFunction {
    /// Its name, which is unique across all libraries.
    pub name: String,
    /// Its description.
    pub description: Option<String>,
    /// Its declared flags.
    pub declared_flags: ScriptFlags,
}

impl LibraryFunction {
    pub(super) fn new(name: String, description: Option<String>, flags: &[String]) -> Self {
        let declared_flags = flags
            .iter()
            .filter_map(|flag| ScriptFlags::find(flag))
            .fold(ScriptFlags::default(), ScriptFlags::union);
        Self { name, description, declared_flags }
    }
}

/// A library.
#[derive(Debug)]
pub struct FunctionLibrary {
    /// Its name.
    pub name: String,
    /// Its source, including the `#!` line.
    pub source: Vec<u8>,
    /// Its functions, sorted by name.
    pub functions: Vec<LibraryFunction>,
    /// The interpreter that has its variables, if its functions may change any.
    pub shared_engine: Option<SharedEngine>,
}

impl PartialEq for FunctionLibrary {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

/// All libraries.
#[derive(Clone, Debug, Default)]
pub struct LibrarySet {
    all: RedBlackTreeMapSync<String, Arc<FunctionLibrary>>,
    /// The library of each function and its index there, by its name in lower case.
    functions: RedBlackTreeMapSync<Vec<u8>, (Arc<FunctionLibrary>, usize)>,
}

/// How [`LibrarySet::restore`] treats existing libraries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePolicy {
    /// They stay, and a name conflict is an error.
    Append,
    /// New libraries replace those with the same name.
    Replace,
    /// They are removed.
    Flush,
}

/// Where the source of a library comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LibraryOrigin {
    /// It is new, so its time to load is limited.
    Client,
    /// A server has accepted it. It must load however slow this host is.
    Stored,
}

/// A change to the libraries that a client requests.
#[derive(Clone, Debug)]
pub enum LibraryChange {
    /// Add a library.
    Load {
        /// Its source.
        source: Vec<u8>,
        /// It replaces a library with the same name.
        replaces: bool,
        /// Where it comes from.
        origin: LibraryOrigin,
    },
    /// Delete a library.
    Delete {
        /// Its name.
        name: Vec<u8>,
    },
    /// Delete all libraries.
    Flush,
    /// Add the libraries of a dump.
    Restore {
        /// The output of `FUNCTION DUMP`.
        payload: Vec<u8>,
        /// How existing libraries are treated.
        policy: RestorePolicy,
        /// Where it comes from.
        origin: LibraryOrigin,
    },
}

impl LibrarySet {
    /// Returns a copy with the change applied.
    ///
    /// # Errors
    /// The message of the [`LibraryError`].
    pub fn apply_change(&self, change: &LibraryChange) -> Result<Self, String> {
        let changed = match change {
            LibraryChange::Load { source, replaces, origin } => {
                self.with_library(source, *replaces, *origin)
            }
            LibraryChange::Delete { name } => self.without_library(name),
            LibraryChange::Flush => Ok(Self::default()),
            LibraryChange::Restore { payload, policy, origin } => {
                self.restore(payload, *policy, *origin)
            }
        };
        changed.map_err(|error| error.to_string())
    }

    /// All libraries, sorted by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<FunctionLibrary>> {
        self.all.values()
    }

    /// Looks up a function by name, ignoring case, together with its library.
    #[must_use]
    pub fn find(&self, function: &[u8]) -> Option<(&Arc<FunctionLibrary>, &LibraryFunction)> {
        let (library, index) = self.functions.get(&function.to_ascii_lowercase())?;
        Some((library, &library.functions[*index]))
    }

    /// Whether it has this version of a library.
    #[must_use]
    pub fn contains(&self, library: &Arc<FunctionLibrary>) -> bool {
        self.all.get(&library.name).is_some_and(|own| Arc::ptr_eq(own, library))
    }

    /// Adds a library whose name is not taken.
    fn insert(&mut self, library: &Arc<FunctionLibrary>) -> Result<(), LibraryError> {
        let mut names = library.functions.iter().map(|function| &function.name);
        if let Some(name) = names.find(|name| self.find(name.as_bytes()).is_some()) {
            return Err(LibraryError::FunctionExists(name.clone()));
        }
        for (index, function) in library.functions.iter().enumerate().rev() {
            let name = function.name.as_bytes().to_ascii_lowercase();
            self.functions.insert_mut(name, (library.clone(), index));
        }
        self.all.insert_mut(library.name.clone(), library.clone());
        Ok(())
    }

    /// Returns whether the library existed.
    fn remove(&mut self, name: &str) -> bool {
        for function in self.all.get(name).into_iter().flat_map(|library| &library.functions) {
            self.functions.remove_mut(&function.name.as_bytes().to_ascii_lowercase());
        }
        self.all.remove_mut(name)
    }

    /// Returns a copy with the library that this source defines.
    ///
    /// # Errors
    /// The source is invalid, or the name of the library or of a function is taken.
    pub fn with_library(
        &self,
        source: &[u8],
        replaces: bool,
        origin: LibraryOrigin,
    ) -> Result<Self, LibraryError> {
        let name = parse_library_name(source)?;
        if self.all.contains_key(&name) && !replaces {
            return Err(LibraryError::LibraryExists(name));
        }
        let functions = ScriptEngine::default().load_library_functions(source, origin)?;
        if functions.is_empty() {
            return Err(LibraryError::NoFunctions);
        }
        let mut changed = self.clone();
        changed.remove(&name);
        let shared_engine = has_mutable_variables(source).then(SharedEngine::default);
        let library = FunctionLibrary { name, source: source.to_vec(), functions, shared_engine };
        changed.insert(&Arc::new(library)).map(|()| changed)
    }

    /// Returns a copy without the named library.
    ///
    /// # Errors
    /// The library does not exist.
    pub fn without_library(&self, name: &[u8]) -> Result<Self, LibraryError> {
        let mut changed = self.clone();
        let has_existed = std::str::from_utf8(name).is_ok_and(|name| changed.remove(name));
        has_existed.then_some(changed).ok_or(LibraryError::NotFound)
    }

    /// The sources of all libraries, as a snapshot stores them. [`LibraryChange::Load`] restores
    /// one.
    #[must_use]
    pub fn sources(&self) -> Vec<Vec<u8>> {
        self.iter().map(|library| library.source.clone()).collect()
    }

    /// The payload of `FUNCTION DUMP`.
    #[must_use]
    pub fn dump(&self) -> Vec<u8> {
        rdb::dump_functions(self.iter().map(|library| &library.source[..]))
    }

    /// Returns a copy with the libraries of a dump.
    ///
    /// # Errors
    /// The payload is invalid, or the name of a library or of a function is taken.
    pub fn restore(
        &self,
        payload: &[u8],
        policy: RestorePolicy,
        origin: LibraryOrigin,
    ) -> Result<Self, LibraryError> {
        let sources = rdb::load_functions(payload).map_err(LibraryError::Payload)?;
        let mut new = Self::default();
        for source in &sources {
            new = new.with_library(source, false, origin)?;
        }
        let mut joined =
            if policy == RestorePolicy::Flush { Self::default() } else { self.clone() };
        for name in new.all.keys() {
            if joined.remove(name) && policy == RestorePolicy::Append {
                return Err(LibraryError::RestoredLibraryExists(name.clone()));
            }
        }
        new.iter().try_for_each(|library| joined.insert(library))?;
        Ok(joined)
    }
}

/// Parses a library's name from its first line.
///
/// # Errors
/// The `#!` line is missing or invalid.
pub fn parse_library_name(source: &[u8]) -> Result<String, LibraryError> {
    if !source.starts_with(b"#!") {
        return Err(LibraryError::MissingMetadata);
    }
    let line = source.iter().position(|byte| *byte == b'\n').map(|end| &source[2..end]);
    let tokens = line.and_then(words::split).filter(|tokens| !tokens.is_empty());
    let tokens = tokens.ok_or(LibraryError::InvalidMetadata)?;
    let text = |token: &[u8]| String::from_utf8_lossy(token).into_owned();
    let mut name = None;
    for token in &tokens[1..] {
        match token.split_at_checked(5) {
            Some((key, _)) if key.eq_ignore_ascii_case(b"name=") && name.is_some() => {
                return Err(LibraryError::RepeatedName);
            }
            Some((key, value)) if key.eq_ignore_ascii_case(b"name=") => name = Some(text(value)),
            _ => return Err(LibraryError::UnknownMetadata(text(token))),
        }
    }
    let name = name.ok_or(LibraryError::MissingName)?;
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Err(LibraryError::InvalidName);
    }
    if !tokens[0].eq_ignore_ascii_case(b"lua") {
        return Err(LibraryError::UnknownEngine(text(&tokens[0])));
    }
    Ok(name)
}
