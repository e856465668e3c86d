//! Parser for the ACL file (`aclfile`): one `user name rules...` line per user, as `ACL LIST`
//! prints them. It is read at startup and by `ACL LOAD`, and written by `ACL SAVE`. Loading is all
//! or nothing.
//!
//! The format and the error messages are those of Redis 8.8: tokens are separated by single spaces,
//! there are no quotes, a line that starts with `#` is a comment, and all errors are reported in
//! one line.

use std::fmt;

use super::{
    Acl, AclUser, RuleError,
    selector::{ChannelDefault, has_whitespace},
    user,
};

/// The suffix of the error message for an invalid file.
pub(crate) const NO_CHANGE_WARNING: &str =
    "WARNING: ACL errors detected, no change to the previously active ACL rules was performed";

/// What is wrong with a line of an ACL file.
#[derive(Clone, Debug, PartialEq, Eq)]
enum UserLineError {
    /// The line does not start with `user` and a name.
    NotUserLine,
    /// This user name has whitespace.
    InvalidName(String),
    /// An earlier line defines this user.
    DuplicateUser(String),
    /// A selector is not closed.
    UnmatchedParenthesis,
    /// This rule names an unknown command or category. Such a name is no secret, so it is echoed.
    UnknownCommand(String),
    /// Another rule is invalid. It may hold a password, so it is not echoed.
    InvalidRule(RuleError),
}

/// All errors of an ACL file. They are displayed as one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AclFileError {
    path: String,
    /// Each error, with its line number.
    errors: Vec<(usize, UserLineError)>,
}

impl std::error::Error for AclFileError {}

impl fmt::Display for AclFileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The stray quote and the missing space are those of Redis.
        for (number, error) in &self.errors {
            let location = format!("{}:{number}", self.path);
            match error {
                UserLineError::NotUserLine => write!(
                    f,
                    "{location} should start with user keyword followed by the username. "
                ),
                UserLineError::InvalidName(name) => {
                    write!(f, "'{location}: username '{name}' contains invalid characters. ")
                }
                UserLineError::DuplicateUser(name) => {
                    write!(f, "WARNING: Duplicate user '{name}' found on line {number}. ")
                }
                UserLineError::UnmatchedParenthesis => {
                    write!(f, "{location}: Unmatched parenthesis in selector definition.")
                }
                UserLineError::UnknownCommand(rule) => {
                    let error = RuleError::UnknownCommand;
                    write!(f, "{location}: Error in applying operation '{rule}': {error}. ")
                }
                UserLineError::InvalidRule(error) => write!(f, "{location}: {error}. "),
            }?;
        }
        f.write_str(NO_CHANGE_WARNING)
    }
}

/// Parses the contents of an ACL file. `path` is used in error messages.
///
/// # Errors
/// At least one line is invalid.
pub fn parse(text: &[u8], path: &str, channels: ChannelDefault) -> Result<Acl, AclFileError> {
    let mut errors = Vec::new();
    let mut acl = Acl { users: Default::default(), next_user_id: 0, ..Acl::default() };
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        let line = line.trim_ascii();
        if !line.is_empty() && !line.starts_with(b"#") {
            let found = add_user_line(&mut acl, line, channels);
            errors.extend(found.into_iter().map(|error| (number, error)));
        }
    }
    if errors.is_empty() { Ok(acl) } else { Err(AclFileError { path: path.to_owned(), errors }) }
}

/// Adds the user that a line defines, and returns the errors of the line.
fn add_user_line(acl: &mut Acl, line: &[u8], channels: ChannelDefault) -> Vec<UserLineError> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let tokens: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let [b"user", name, rules @ ..] = tokens.as_slice() else {
        return vec![UserLineError::NotUserLine];
    };
    if has_whitespace(name) {
        return vec![UserLineError::InvalidName(text(name))];
    }
    if acl.users.contains_key(*name) {
        return vec![UserLineError::DuplicateUser(text(name))];
    }
    acl.users.insert_mut(name.to_vec(), AclUser::new(name, 0, channels).into());
    let Ok(rules) = user::join_selector_args(rules) else {
        return vec![UserLineError::UnmatchedParenthesis];
    };
    let user = acl.user_mut(name);
    let failures = rules
        .iter()
        .map(|rule| rule.trim_ascii())
        .filter_map(|rule| Some((rule, user.apply(rule, channels).err()?)));
    reportable_errors(&failures.collect::<Vec<_>>())
}

/// The error reply lists each unknown name of a line, and at most one other invalid rule.
fn reportable_errors(failures: &[(&[u8], RuleError)]) -> Vec<UserLineError> {
    let is_unknown = |error: &RuleError| *error == RuleError::UnknownCommand;
    let mut errors: Vec<_> = failures
        .iter()
        .filter(|(_, error)| is_unknown(error))
        .map(|(rule, _)| UserLineError::UnknownCommand(String::from_utf8_lossy(rule).into()))
        .collect();
    if let Some(at) = failures.iter().position(|(_, error)| !is_unknown(error)) {
        errors.insert(at, UserLineError::InvalidRule(failures[at].1));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_errors_are_reported_in_one_line() {
        // Recorded from Valkey 8.1.8.
        let text = b"user a on nopass ~x +get +nosuch foo\nuser a on\nfoo\nuser\nuser b (+get\n  \
                    user c on \"a\n\n";
        let message = parse(text, "users.acl", ChannelDefault::None).unwrap_err().to_string();
        assert_eq!(
            message,
            "users.acl:1: Error in applying operation '+nosuch': Unknown command or category name \
             in ACL. users.acl:1: Syntax error. WARNING: Duplicate user 'a' found on line 2. \
             users.acl:3 should start with user keyword followed by the username. users.acl:4 \
             should start with user keyword followed by the username. users.acl:5: Unmatched \
             parenthesis in selector definition.users.acl:6: Syntax error. WARNING: ACL errors \
             detected, no change to the previously active ACL rules was performed"
        );
    }

    #[test]
    fn acl_file_round_trips_through_parse() {
        // Round-trips users with every kind of rule.
        let text = "user a on sanitize-payload \
                    #30c952fab122c3f9759f02a6d95c3758b246b4fee239957b2d4fee46e26170c4 ~x* %R~y \
                    resetchannels &c -@all +@read -mget +config|get +select|0 (~z resetchannels \
                    -@all +set) (&* +@all)\nuser b off nopass skip-sanitize-payload ~* &* +@all \
                    -@dangerous\n";
        let acl = parse(text.as_bytes(), "users.acl", ChannelDefault::None).unwrap();
        let lines: Vec<u8> =
            acl.config_lines().into_iter().flat_map(|line| [line, vec![b'\n']].concat()).collect();
        assert_eq!(String::from_utf8(lines).unwrap(), text);
    }
}
