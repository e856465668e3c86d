//! The flags that scripts and functions declare, with `#!lua flags=...` or in
//! `redis.register_function`.

use super::ShebangError;

/// The declared flags of a script or function.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScriptFlags(u8);

/// The flags, in the order in which they are listed.
const FLAGS: [&str; 5] =
    ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

impl ScriptFlags {
    /// Looks up a flag by name, ignoring case.
    #[must_use]
    pub fn find(name: &str) -> Option<Self> {
        FLAGS.iter().position(|flag| flag.eq_ignore_ascii_case(name)).map(|at| Self(1 << at))
    }

    /// The union of both sets.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// The names of the flags that are set.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        FLAGS
            .into_iter()
            .enumerate()
            .filter(move |(at, _)| self.0 & 1 << at != 0)
            .map(|(_, name)| name)
    }

    /// It never writes.
    #[must_use]
    pub fn never_writes(self) -> bool {
        self.0 & 1 != 0
    }

    /// It may run on a replica that refuses to serve stale data.
    #[must_use]
    pub fn allows_stale(self) -> bool {
        self.0 & 1 << 2 != 0
    }

    /// It must not run in cluster mode.
    #[must_use]
    pub fn forbids_cluster(self) -> bool {
        self.0 & 1 << 3 != 0
    }

    /// It may use keys of several slots.
    #[must_use]
    pub fn allows_cross_slot(self) -> bool {
        self.0 & 1 << 4 != 0
    }

    /// It may start although memory is exhausted.
    #[must_use]
    pub fn allows_oom(self) -> bool {
        self.0 & 0b11 != 0
    }
}

/// Parses the flags in a script's shebang line. `None` if it has no `#!` line, in which case it is
/// unrestricted.
///
/// # Errors
/// The line is malformed, or names an unknown engine, option or flag.
pub fn parse_shebang_flags(source: &[u8]) -> Result<Option<ScriptFlags>, ShebangError> {
    if !source.starts_with(b"#!") {
        return Ok(None);
    }
    let end = source.iter().position(|byte| *byte == b'\n').ok_or(ShebangError::Unterminated)?;
    let line = String::from_utf8_lossy(&source[..end]);
    let mut tokens = line.split(' ').filter(|option| !option.is_empty());
    let engine = tokens.next().unwrap_or_default();
    if engine != "#!lua" {
        return Err(ShebangError::UnknownEngine(engine.to_owned()));
    }
    let mut declared = ScriptFlags::default();
    for option in tokens {
        let flags = option
            .strip_prefix("flags=")
            .ok_or_else(|| ShebangError::UnknownOption(option.to_owned()))?;
        for flag in flags.split(',').filter(|flag| !flag.is_empty()) {
            let found = ScriptFlags::find(flag);
            declared =
                declared.union(found.ok_or_else(|| ShebangError::UnknownFlag(flag.to_owned()))?);
        }
    }
    Ok(Some(declared))
}
