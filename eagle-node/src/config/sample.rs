//! Generates the annotated default configuration: every effective directive with its documentation,
//! valid values and default. The directives are commented out, so an installed file follows the
//! defaults of the version that reads it.
//!
//! Prose comments start with `# `, and disabled directives with `#` alone. Enabling all directives
//! gives the defaults again, which a test checks.
//!
//! A *row* is a directive's entry in the directive table. An *inert* directive is one of Redis that
//! is accepted but has no effect.

use super::{
    rewrite::quote,
    table::{ConfigField, DirectiveSpec, TABLE, groups::GROUPS},
};

/// The maximum length of a comment line, in bytes.
const WIDTH: usize = 100;

const HEAD: &str = "\
# The configuration of EagleDB: every directive that does something, with its default.
# To change a directive, remove the # before it.
#
# Lines are `directive value...` as in redis.conf. Sizes take kb, mb and gb. `include FILE` reads
# another file at that line. Of several lines with the same directive the last one wins.
#
# Variables override this file (EAGLE_CONF_MAXMEMORY=2gb). Flags override both (--maxmemory 2gb).
# CONFIG SET changes a running server, except for directives that are marked \"only at start\".
#
# `eagle-node generate config` prints this file. `eagle-node doctor FILE` checks whether this
# machine suits the configuration.
";

/// Generates the whole file.
#[must_use]
pub fn annotated_config() -> String {
    let mut text = HEAD.to_owned();
    for group in GROUPS {
        text.push_str(&format!("\n{:#<WIDTH$}\n", format!("#### {} ", group.title)));
        for row in group.rows().filter(|row| !row.hidden) {
            let when = if row.is_mutable { "" } else { "; only at start" };
            let alias = row.alias.map(|alias| format!("; also called {alias}")).unwrap_or_default();
            text.push('\n');
            text.push_str(&wrap_comment(row.long_doc));
            text.push_str(&wrap_comment(&format!("({}{when}{alias})", row.format.describe())));
            text.push_str(&format!("#{} {}\n", row.name, default_text(row)));
        }
    }
    let unsupported = TABLE
        .iter()
        .filter(|row| matches!(row.field, ConfigField::Unsupported(_)))
        .map(|row| row.name);
    text.push_str(
        "\n# EagleDB has no such feature yet. It refuses these, unless the value turns them off:\n",
    );
    text.push_str(&wrap_comment(&unsupported.collect::<Vec<_>>().join(" ")));
    let inert = TABLE
        .iter()
        .filter(|row| matches!(row.field, ConfigField::Inert) && !row.hidden)
        .map(|row| row.name);
    text.push_str("\n# These directives of Redis and Valkey are accepted and do nothing:\n");
    text.push_str(&wrap_comment(&inert.collect::<Vec<_>>().join(" ")));
    text
}

/// The default value, quoted for a file if needed.
fn default_text(row: &DirectiveSpec) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:".contains(&byte);
    if !row.default.is_empty()
        && (row.format.takes_multiple_args() || row.default.bytes().all(is_plain))
    {
        return row.default.to_owned();
    }
    String::from_utf8(quote(row.default.as_bytes())).expect("defaults are text")
}

/// Wraps text into comment lines.
fn wrap_comment(text: &str) -> String {
    let mut lines = String::new();
    let mut line = String::from("#");
    for word in text.split(' ') {
        if line.len() > 1 && line.len() + 1 + word.len() > WIDTH {
            lines.push_str(&line);
            lines.push('\n');
            line.truncate(1);
        }
        line.push(' ');
        line.push_str(word);
    }
    lines + &line + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, file::ConfigBuilder};

    #[test]
    fn the_sample_matches_the_defaults() {
        // Checked as generated and with every directive enabled. Each effective directive appears
        // once.
        let text = annotated_config();
        let mut settings = ConfigBuilder::default();
        settings.read_text(text.as_bytes(), "eagledb.conf", 0).unwrap();
        assert_eq!(settings.config, Config::default());
        let active = |line: &str| {
            line.strip_prefix('#')
                .filter(|rest| rest.starts_with(char::is_alphabetic))
                .map(str::to_owned)
        };
        let lines: Vec<String> = text.lines().filter_map(active).collect();
        let expected = TABLE.iter().filter(|row| row.has_effect() && !row.hidden).count();
        assert_eq!(lines.len(), expected);
        settings.read_text(lines.join("\n").as_bytes(), "eagledb.conf", 0).unwrap();
        settings.check().unwrap();
        // Their values are the same whether or not they are set explicitly.
        (settings.config.sync, settings.config.appendonly) = (None, None);
        settings.config.admin_port_is_explicit = false;
        settings.config.search_settings.clear();
        assert_eq!(settings.config, Config::default());
        assert!(settings.startup_messages.is_empty(), "{:?}", settings.startup_messages);
    }
}
