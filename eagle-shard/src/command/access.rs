//! Key flags that depend on a command's options (`KeyFlags::VARIABLE`).
//!
//! A user with write-only access to a key must not learn its value. `SET` with `GET` returns it,
//! and a comparison allows guessing it. As in Redis, unknown options require the widest access.
//!
//! The flags are those of `COMMAND INFO`: `RO` reads, `RW` reads and writes, `OW` overwrites and
//! `RM` removes the key; `ACCESS` means that the client learns its value.

use eagle_resp::Args;

use super::args::is_keyword;
use crate::spec::{CommandSpec, KeyFlags, KeySpec};

/// The access flags that a request needs for the keys of one key spec.
#[must_use]
pub fn key_flags_for(spec: &CommandSpec, keys: &KeySpec, args: Args<'_>) -> KeyFlags {
    match spec.variable_flags {
        // Options follow the required arguments, so a value that reads `get` is not an option.
        Some(by_options) if keys.access.contains(KeyFlags::VARIABLE) => {
            by_options(&mut args.iter().skip(usize::from(spec.arity.unsigned_abs())))
        }
        _ => keys.access,
    }
}

/// The key flags of `SET` with these options.
pub(super) fn set_key_flags(options: &mut dyn Iterator<Item = &[u8]>) -> KeyFlags {
    if options.map(reveals_value).max() == Some(true) {
        KeyFlags::RW_ACCESS_UPDATE
    } else {
        KeyFlags::OW_UPDATE
    }
}

/// The key flags of `BITFIELD` with these operations.
pub(super) fn bitfield_key_flags(options: &mut dyn Iterator<Item = &[u8]>) -> KeyFlags {
    if is_read_only(options) { KeyFlags::RO_ACCESS } else { KeyFlags::RW_ACCESS_UPDATE }
}

/// The key flags of `DELEX` with or without a condition.
pub(super) fn delex_key_flags(options: &mut dyn Iterator<Item = &[u8]>) -> KeyFlags {
    if options.next().is_none() { KeyFlags::RM_DELETE } else { KeyFlags::RW_ACCESS_DELETE }
}

/// Whether an option of `SET` reveals anything about the old value.
fn reveals_value(option: &[u8]) -> bool {
    ["GET", "IFEQ", "IFNE", "IFDEQ", "IFDNE"].into_iter().any(|keyword| is_keyword(option, keyword))
}

/// Whether all operations of a `BITFIELD` are `GET`.
fn is_read_only<'a>(mut args: impl Iterator<Item = &'a [u8]>) -> bool {
    while let Some(keyword) = args.next() {
        let values = match keyword {
            _ if is_keyword(keyword, "GET") => 2,
            _ if is_keyword(keyword, "OVERFLOW") => 1,
            _ => return false,
        };
        if args.by_ref().take(values).count() < values {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;
    use crate::command::all_commands;

    #[test]
    fn key_flags_depend_on_options() {
        // Redis' rules: a read needs no write permission, and a write that reveals the value needs
        // read permission.
        for (line, expected) in [
            ("set k get", KeyFlags::OW_UPDATE),
            ("set k v EX 1", KeyFlags::OW_UPDATE),
            ("set k v get", KeyFlags::RW_ACCESS_UPDATE),
            ("set k v IFEQ x", KeyFlags::RW_ACCESS_UPDATE),
            ("delex k", KeyFlags::RM_DELETE),
            ("delex k ifdne x", KeyFlags::RW_ACCESS_DELETE),
            ("bitfield k", KeyFlags::RO_ACCESS),
            ("bitfield k GET u8 0 OVERFLOW SAT GET u8 8", KeyFlags::RO_ACCESS),
            ("bitfield k GET u8 0 SET u8 8 1", KeyFlags::RW_ACCESS_UPDATE),
            ("bitfield k GET u8", KeyFlags::RW_ACCESS_UPDATE),
        ] {
            let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
            let spec =
                all_commands().find(|spec| line.starts_with(&format!("{} ", spec.name))).unwrap();
            assert_eq!(key_flags_for(spec, &spec.keys[0], args.as_args()), expected, "{line}");
        }
    }
}
