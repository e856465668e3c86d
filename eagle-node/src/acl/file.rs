//! Parser for the ACL file (`aclfile`): one `user name rules...` line per user, as `ACL LIST`
//! prints them. It is read at startup and by `ACL LOAD`, and written by `ACL SAVE`. Loading is all
//! or nothing.
//!
//! As in Redis 7.2 (`src/acl.c: ACLLoadFromFile`), tokens are separated by single spaces, there are
//! no quotes or comments, and all errors in a file are reported in one line.

use super::{
    Acl, AclUser, RuleError,
    selector::{ChannelDefault, has_whitespace},
    user,
};

/// The suffix of the error message for an invalid file.
pub(crate) const NO_CHANGE_WARNING: &str =
    "WARNING: ACL errors detected, no change to the previously active ACL rules was performed";

/// Parses the contents of an ACL file. `path` is used in error messages.
///
/// # Errors
/// All errors, joined into one line.
pub fn parse(text: &[u8], path: &str, channels: ChannelDefault) -> Result<Acl, String> {
    let mut errors = String::new();
    let mut acl = Acl { users: Default::default(), next_user_id: 0 };
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        let line = line.trim_ascii();
        if !line.is_empty()
            && let Err(message) =
                add_user_line(&mut acl, line, &format!("{path}:{number}"), channels)
        {
            errors += &message;
        }
    }
    if errors.is_empty() { Ok(acl) } else { Err(errors + NO_CHANGE_WARNING) }
}

/// Adds the user that a line defines. `location` is `path:line`, for error messages.
fn add_user_line(
    acl: &mut Acl,
    line: &[u8],
    location: &str,
    channels: ChannelDefault,
) -> Result<(), String> {
    let tokens: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let [b"user", name, rules @ ..] = tokens.as_slice() else {
        return Err(format!(
            "{location} should start with user keyword followed by the username. "
        ));
    };
    let display_name = String::from_utf8_lossy(name);
    if has_whitespace(name) {
        return Err(format!(
            "'{location}: username '{display_name}' contains invalid characters. "
        ));
    }
    if acl.users.contains_key(*name) {
        let number = location.rsplit(':').next().unwrap_or_default();
        return Err(format!("WARNING: Duplicate user '{display_name}' found on line {number}. "));
    }
    let mut user = AclUser::new(name, 0, channels);
    let mut errors = String::new();
    let mut is_reported = false;
    match user::join_selector_args(rules) {
        Err(_) => errors = format!("{location}: Unmatched parenthesis in selector definition."),
        Ok(rules) => {
            for rule in rules.iter().map(|rule| rule.trim_ascii()) {
                match user.apply(rule, channels) {
                    Ok(()) => {}
                    // An unknown command name is not a secret, so it can be echoed.
                    Err(error @ RuleError::UnknownCommand) => {
                        let rule = String::from_utf8_lossy(rule);
                        errors +=
                            &format!("{location}: Error in applying operation '{rule}': {error}. ");
                    }
                    // Report only the first of the other errors: later ones may be caused by it.
                    Err(error) if !is_reported => {
                        errors += &format!("{location}: {error}. ");
                        is_reported = true;
                    }
                    Err(_) => {}
                }
            }
        }
    }
    acl.users.insert(name.to_vec(), user.into());
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_errors_are_reported_in_one_line() {
        // Recorded from Valkey 8.1.8.
        let text = b"user a on nopass ~x +get +nosuch foo\nuser a on\nfoo\nuser\nuser b (+get\n  \
                    user c on \"a\n\n";
        let message = parse(text, "users.acl", ChannelDefault::None).unwrap_err();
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
            acl.lines().into_iter().flat_map(|line| [line, vec![b'\n']].concat()).collect();
        assert_eq!(String::from_utf8(lines).unwrap(), text);
    }
}
