//! Function libraries, as stored by `FUNCTION LOAD`.
//!
//! ```text
//!  #!lua name=mylib                                              the library's name
//!  redis.register_function('f', function(keys, args) ... end)    a function
//! ```
//!
//! [`Libraries`] is an immutable value that all cores read. Each change builds a new one.
//!
//! Based on `functions.c` of Redis 7.2.

use std::{collections::BTreeMap, sync::Arc};

use eagle_resp::words;
use eagle_shard::rdb;

use super::{Declared, Engine};

/// A function of a library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its name, which is unique across all libraries.
    pub name: String,
    /// Its description.
    pub description: Option<String>,
    /// Its declared flags.
    pub declared: Declared,
}

impl Member {
    pub(super) fn new(name: String, description: Option<String>, flags: &[String]) -> Self {
        let declared = flags
            .iter()
            .filter_map(|flag| Declared::find(flag))
            .fold(Declared::default(), Declared::and);
        Self { name, description, declared }
    }
}

/// A library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Library {
    /// Its name.
    pub name: String,
    /// Its source, including the `#!` line.
    pub source: Vec<u8>,
    /// Its functions, sorted by name.
    pub members: Vec<Member>,
}

/// All libraries.
#[derive(Clone, Debug, Default)]
pub struct Libraries {
    all: BTreeMap<String, Arc<Library>>,
}

/// How [`Libraries::restore`] treats existing libraries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// They stay, and a name conflict is an error.
    Append,
    /// New libraries replace those with the same name.
    Replace,
    /// They are removed.
    Flush,
}

/// A change to the libraries that a client requests.
#[derive(Clone, Debug)]
pub enum Change {
    /// Add a library.
    Load {
        /// Its source.
        source: Vec<u8>,
        /// It replaces a library with the same name.
        replaces: bool,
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
        policy: Policy,
    },
}

impl Libraries {
    /// Returns a copy with the change applied.
    ///
    /// # Errors
    /// The error line, without its code.
    pub fn after(&self, change: &Change) -> Result<Self, String> {
        match change {
            Change::Load { source, replaces } => self.with(source, *replaces),
            Change::Delete { name } => self.without(name),
            Change::Flush => Ok(Self::default()),
            Change::Restore { payload, policy } => self.restore(payload, *policy),
        }
    }

    /// All libraries, sorted by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Library>> {
        self.all.values()
    }

    /// Looks up a function by name, ignoring case, together with its library.
    #[must_use]
    pub fn find(&self, function: &[u8]) -> Option<(&Arc<Library>, &Member)> {
        self.iter().find_map(|library| {
            let is_named = |member: &&Member| member.name.as_bytes().eq_ignore_ascii_case(function);
            Some((library, library.members.iter().find(is_named)?))
        })
    }

    /// Returns a copy with the library that this source defines.
    ///
    /// # Errors
    /// The error line, without its code.
    pub fn with(&self, source: &[u8], replaces: bool) -> Result<Self, String> {
        let name = name_of(source)?;
        if self.all.contains_key(&name) && !replaces {
            return Err(format!("Library '{name}' already exists"));
        }
        let members = Engine::default().examine(source)?;
        if members.is_empty() {
            return Err("No functions registered".to_owned());
        }
        let mut all = self.all.clone();
        all.remove(&name);
        let others = Self { all };
        if let Some(member) =
            members.iter().find(|member| others.find(member.name.as_bytes()).is_some())
        {
            return Err(format!("Function {} already exists", member.name));
        }
        let Self { mut all } = others;
        all.insert(name.clone(), Arc::new(Library { name, source: source.to_vec(), members }));
        Ok(Self { all })
    }

    /// Returns a copy without the named library.
    ///
    /// # Errors
    /// The library does not exist.
    pub fn without(&self, name: &[u8]) -> Result<Self, String> {
        let mut all = self.all.clone();
        let removed = std::str::from_utf8(name).ok().and_then(|name| all.remove(name));
        removed.map(|_| Self { all }).ok_or_else(|| "Library not found".to_owned())
    }

    /// The sources of all libraries, as a snapshot stores them. [`Change::Load`] restores one.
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
    /// The error line, without its code.
    pub fn restore(&self, payload: &[u8], policy: Policy) -> Result<Self, String> {
        let sources = rdb::load_functions(payload).map_err(|refused| {
            let line = match refused {
                rdb::Refused::Checksum => "DUMP payload version or checksum are wrong",
                rdb::Refused::Format => "given type is not a function",
            };
            line.to_owned()
        })?;
        let mut new = Self::default();
        for source in &sources {
            new = new.with(source, false)?;
        }
        let mut joined = if policy == Policy::Flush { Self::default() } else { self.clone() };
        for name in new.all.keys() {
            if joined.all.remove(name).is_some() && policy == Policy::Append {
                return Err(format!("Library {name} already exists"));
            }
        }
        for member in new.iter().flat_map(|library| &library.members) {
            if joined.find(member.name.as_bytes()).is_some() {
                return Err(format!("Function {} already exists", member.name));
            }
        }
        joined.all.extend(new.all);
        Ok(joined)
    }
}

/// Parses a library's name from its first line.
///
/// # Errors
/// The error line, without its code.
pub fn name_of(source: &[u8]) -> Result<String, String> {
    if !source.starts_with(b"#!") {
        return Err("Missing library metadata".to_owned());
    }
    let line = source.iter().position(|byte| *byte == b'\n').map(|end| &source[2..end]);
    let words = line.and_then(words::split).filter(|words| !words.is_empty());
    let words = words.ok_or("Invalid library metadata")?;
    let text = |word: &[u8]| String::from_utf8_lossy(word).into_owned();
    let mut name = None;
    for word in &words[1..] {
        match word.split_at_checked(5) {
            Some((key, _)) if key.eq_ignore_ascii_case(b"name=") && name.is_some() => {
                return Err(
                    "Invalid metadata value, name argument was given multiple times".to_owned()
                );
            }
            Some((key, value)) if key.eq_ignore_ascii_case(b"name=") => name = Some(text(value)),
            _ => return Err(format!("Invalid metadata value given: {}", text(word))),
        }
    }
    let name = name.ok_or("Library name was not given")?;
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        let line = "Library names can only contain letters, numbers, or underscores(_) and must be \
                    at least one character long";
        return Err(line.to_owned());
    }
    if !words[0].eq_ignore_ascii_case(b"lua") {
        return Err(format!("Engine '{}' not found", text(&words[0])));
    }
    Ok(name)
}
