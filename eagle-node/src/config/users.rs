//! Loads and saves the ACL file (`aclfile`).

use std::{fs, io, path::Path};

use super::{
    Config,
    encoding::{self, ZeroByte},
    rewrite,
};
use crate::{
    acl::file::{self, AclFileError, NO_CHANGE_WARNING},
    file_ops,
};

/// Why the ACL file cannot be loaded. The messages are those of Redis.
#[derive(Debug, thiserror::Error)]
pub enum AclLoadError {
    /// The file at this path cannot be read.
    #[error(
        "Error loading ACLs, opening file '{0}': {reason}",
        reason = rewrite::os_error_text(.1)
    )]
    Unreadable(String, io::Error),
    /// The file at this path is damaged.
    #[error("{0}:{line}: {1}. {NO_CHANGE_WARNING}", line = .1.line)]
    Damaged(String, ZeroByte),
    /// The file has invalid lines.
    #[error("{0}")]
    Invalid(AclFileError),
}

/// Returns the configuration with the users from its ACL file.
///
/// # Errors
/// The message of the [`AclLoadError`].
pub fn load(config: &Config) -> Result<Config, String> {
    let config = with_file_users(config).map_err(|error| error.to_string())?;
    if let Some(warning) = overridden_password_warning(&config) {
        tracing::warn!("{warning}");
    }
    Ok(config)
}

/// A warning if `requirepass` is set and yet anyone can log in. As in Redis, the ACL file and
/// `user` lines override that directive.
pub(super) fn overridden_password_warning(config: &Config) -> Option<&'static str> {
    let is_open = config.acl.default_user().allows_passwordless_login();
    (is_open && !config.requirepass.is_empty()).then_some(
        "requirepass has no effect, and clients can log in without a password: the ACL file or a \
         'user default' line overrides it. Give the default user a password there",
    )
}

fn with_file_users(config: &Config) -> Result<Config, AclLoadError> {
    let path = &config.aclfile;
    let bytes = fs::read(path).map_err(|error| AclLoadError::Unreadable(path.clone(), error))?;
    let text =
        encoding::decode(&bytes).map_err(|error| AclLoadError::Damaged(path.clone(), error))?;
    let parsed =
        file::parse(&text, path, config.default_channel_access()).map_err(AclLoadError::Invalid)?;
    // Users that existed before keep their IDs, by which connections refer to them.
    let mut config = Config { acl: parsed.inherit_user_ids(&config.acl).into(), ..config.clone() };
    let lines = text.split(|byte| *byte == b'\n');
    let lines = lines.filter_map(|line| line.trim_ascii().strip_prefix(b"user "));
    let words = lines.map(|line| line.split(|byte| *byte == b' ').collect());
    config.keep_admin_logins(&Vec::from_iter(words));
    Ok(config)
}

/// Writes the users of a configuration to its ACL file.
///
/// # Errors
/// If the file system reports an error. The old file is then unchanged.
pub fn save(config: &Config) -> io::Result<()> {
    let text: Vec<u8> = config
        .acl
        .config_lines()
        .into_iter()
        .flat_map(|line| [line, vec![b'\n']].concat())
        .collect();
    file_ops::replace(Path::new(&config.aclfile), &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_may_be_saved_in_any_encoding_but_not_damaged() {
        // Notepad's UTF-16 with CRLF is accepted. A file that ends in zeros is rejected, even if
        // valid users precede them.
        let path = std::env::temp_dir().join(format!("eagle-users-{}.acl", std::process::id()));
        let config = Config { aclfile: path.display().to_string(), ..Config::default() };
        let load = |bytes: &[u8]| {
            fs::write(&path, bytes).unwrap();
            load(&config)
        };
        let utf16: Vec<u8> =
            "\u{feff}user a on\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert!(load(&utf16).unwrap().acl.user(b"a").is_some());
        let message = load(b"user a on\n\0\0\0").unwrap_err();
        fs::remove_file(&path).unwrap();
        let zeros = format!("{}:2: zero bytes from here to the end of the file", path.display());
        assert!(message.starts_with(&zeros), "{message}");
    }
}
