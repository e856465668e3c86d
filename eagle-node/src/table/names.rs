//! Command lookup with `rename-command` applied: commands may be renamed or disabled for clients.
//!
//! Only client requests are affected. ACL rules, COMMAND, statistics and requests between cores use
//! the original names.

use eagle_resp::Args;

use super::{CommandRow, FoundCommand, find, resolve_subcommand, rows};

/// The command names that differ from the table.
#[derive(Debug)]
pub struct RenamedCommands {
    /// Each changed name and the command that it now refers to. There are few, so a linear search
    /// is fast.
    changed: Vec<(Vec<u8>, Option<&'static CommandRow>)>,
}

/// Why a command cannot be renamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenameError {
    /// No command has the old name.
    Unknown,
    /// Another command has the new name.
    Taken,
}

impl RenamedCommands {
    /// Applies the renames in order; an empty new name disables the command. Returns `None` if
    /// nothing is renamed.
    ///
    /// # Errors
    /// If a rename is invalid.
    pub fn new(renamed: &[(Vec<u8>, Vec<u8>)]) -> Result<Option<Self>, RenameError> {
        let mut names = Self { changed: Vec::new() };
        for (old, new) in renamed {
            let row = names.row(old).ok_or(RenameError::Unknown)?;
            if !new.is_empty() && names.row(new).is_some() {
                return Err(RenameError::Taken);
            }
            names.set(old, None);
            if !new.is_empty() {
                names.set(new, Some(row));
            }
        }
        Ok(Some(names).filter(|names| !names.changed.is_empty()))
    }

    fn set(&mut self, name: &[u8], row: Option<&'static CommandRow>) {
        self.changed.retain(|(known, _)| !known.eq_ignore_ascii_case(name));
        self.changed.push((name.to_vec(), row));
    }

    fn row(&self, name: &[u8]) -> Option<&'static CommandRow> {
        let is_match = |own: &[u8]| own.eq_ignore_ascii_case(name);
        match self.changed.iter().find(|(known, _)| is_match(known)) {
            Some((_, row)) => *row,
            None => rows().find(|row| is_match(row.spec.name.as_bytes())),
        }
    }

    /// Looks up a request's command.
    #[must_use]
    pub fn find(&self, args: Args<'_>) -> FoundCommand {
        let name = args.get(0).unwrap_or_default();
        match self.changed.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)) {
            None => find(args),
            Some((_, None)) => FoundCommand::Unknown,
            Some((_, Some(row))) => resolve_subcommand(row, args),
        }
    }
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;

    fn names(renamed: &[(&str, &str)]) -> Result<Option<RenamedCommands>, RenameError> {
        let bytes = |(old, new): &(&str, &str)| (old.as_bytes().to_vec(), new.as_bytes().to_vec());
        RenamedCommands::new(&renamed.iter().map(bytes).collect::<Vec<_>>())
    }

    #[test]
    fn commands_can_be_renamed_or_disabled() {
        // An old name becomes free for another command. Subcommands follow their container.
        let names =
            names(&[("flushall", ""), ("CONFIG", "secret"), ("get", "config"), ("GETDEL", "get")])
                .unwrap()
                .unwrap();
        let found = |request: &str| {
            let args: OwnedArgs = request.split(' ').map(str::as_bytes).collect();
            match names.find(args.as_args()) {
                FoundCommand::Command(row) => row.spec.name,
                FoundCommand::Unknown => "?",
                FoundCommand::UnknownSubcommand(_) => "??",
            }
        };
        let requests = [
            "FLUSHALL",
            "Secret SET a b",
            "secret nosuch",
            "config a",
            "GET a",
            "getdel a",
            "set a b",
        ];
        assert_eq!(requests.map(found), ["?", "config|set", "??", "get", "getdel", "?", "set"]);
    }

    #[test]
    fn a_name_refers_to_one_command() {
        assert!(matches!(names(&[]), Ok(None)));
        assert_eq!(names(&[("nosuch", "")]).unwrap_err(), RenameError::Unknown);
        assert_eq!(names(&[("get", ""), ("get", "a")]).unwrap_err(), RenameError::Unknown);
        assert_eq!(names(&[("get", "SET")]).unwrap_err(), RenameError::Taken);
    }
}
