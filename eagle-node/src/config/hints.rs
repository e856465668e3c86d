//! Hints for configuration errors: the directive that a mistyped name may stand for, and an example
//! of a valid value. No hint repeats the user's value, which may be a password.
//!
//! A *row* is a directive's entry in the directive table (`TABLE`).

use super::{
    format::{DirectiveError, ValueFormat},
    table::{self, DirectiveSpec, TABLE},
};

/// The directives of a file that are not in the table, because they have no single value.
const FILE_DIRECTIVES: [&str; 4] = ["include", "loadmodule", "rename-command", "user"];

/// Longer words are not compared, which bounds the work for a client's argument.
const WORD_BYTES_MAX: usize = 64;

/// The candidate that `word` is most likely a misspelling of. Case and punctuation do not count.
pub fn closest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    if word.len() > WORD_BYTES_MAX {
        return None;
    }
    let letters = |text: &str| -> String {
        text.chars().filter(|c| c.is_alphanumeric()).map(|c| c.to_ascii_lowercase()).collect()
    };
    let word = letters(word);
    let distance_max = (word.len() / 4).min(3);
    candidates
        .into_iter()
        .map(|candidate| (strsim::osa_distance(&word, &letters(candidate)), candidate))
        .filter(|(distance, _)| *distance <= distance_max)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

/// The names and aliases of the table.
pub fn table_names() -> impl Iterator<Item = &'static str> {
    TABLE.iter().flat_map(|row| std::iter::once(row.name).chain(row.alias))
}

/// The directive that an unknown name in a file or a flag most likely stands for.
#[must_use]
pub fn closest_directive(name: &str) -> Option<&'static str> {
    closest(name, table_names().chain(FILE_DIRECTIVES))
}

/// The error for a name that is no directive.
#[must_use]
pub fn unknown_directive(name: &str) -> String {
    // As in `port=6379` and `port: 6379`, or with a no-break space from a web page.
    let (head, has_separator) = name
        .split_once(|c: char| c == '=' || c == ':' || c.is_whitespace())
        .map_or((name, false), |(head, _)| (head, true));
    match (table::find(head.as_bytes()).filter(|_| has_separator), closest_directive(head)) {
        (Some(row), _) => format!(
            "'{head}': only a space may follow the name; for example: {head} {}",
            example_value(row, b"")
        ),
        (None, Some(known)) => format!("'{head}': no such directive; did you mean '{known}'?"),
        (None, None) => format!("'{head}': no such directive; --help lists all"),
    }
}

/// The reason for an invalid value, followed by a valid line.
#[must_use]
pub fn invalid_value(row: &DirectiveSpec, given: &[u8], error: DirectiveError) -> String {
    let reason = error.to_string();
    match error {
        // It already says what to write.
        DirectiveError::NotAvailable(_) => reason,
        _ => {
            let (reason, value) = (reason.trim_end_matches('.'), example_value(row, given));
            format!("{reason}; for example: {} {value}", row.name)
        }
    }
}

/// A valid value as it is written in a file. Among keywords, it is the closest to the given one.
fn example_value(row: &DirectiveSpec, given: &[u8]) -> &'static str {
    let given = String::from_utf8_lossy(given).to_ascii_lowercase();
    match row.format {
        ValueFormat::Flag if ["false", "off", "0", "n", "disabled"].contains(&&*given) => "no",
        ValueFormat::Flag => "yes",
        ValueFormat::Choice(names) => closest(&given, names.iter().copied()).unwrap_or(row.default),
        ValueFormat::Memory(..) if row.default == "0" => "100mb",
        ValueFormat::Seconds(..) => "12h",
        ValueFormat::MemoryOrPercent => "10%",
        ValueFormat::Octal(_) => "770",
        ValueFormat::Text => "\"text in quotes\"",
        ValueFormat::Words => "first second",
        ValueFormat::Addresses => "127.0.0.1 -::1",
        ValueFormat::OutputLimits => "pubsub 32mb 8mb 60",
        ValueFormat::Custom(grammar) => grammar.example(),
        ValueFormat::Integer(..) | ValueFormat::Clamped(..) | ValueFormat::Memory(..) => {
            row.default
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{file::ConfigBuilder, table::ConfigField};

    #[test]
    fn every_example_is_a_valid_line() {
        // A user can paste it into a file.
        for row in TABLE.iter().filter(|row| !matches!(row.field, ConfigField::Unsupported(_))) {
            let line = format!("{} {}", row.name, example_value(row, b"?"));
            let result = ConfigBuilder::default().read_text(line.as_bytes(), "a.conf", 0);
            assert_eq!(result, Ok(()), "{line}");
        }
    }

    #[test]
    fn a_name_with_one_typo_gets_a_suggestion() {
        // A random letter of each name is dropped, doubled or swapped with the next one. The
        // suggestion is that name, or another that is as close.
        let mut rng = fastrand::Rng::with_seed(47);
        for name in table_names().filter(|name| name.len() > 4).step_by(5) {
            let mut typo = name.as_bytes().to_vec();
            let at = rng.usize(..typo.len() - 1);
            match rng.u8(..3) {
                0 => drop(typo.remove(at)),
                1 => typo.insert(at, typo[at]),
                _ => typo.swap(at, at + 1),
            }
            let typo = String::from_utf8(typo).unwrap();
            let found = closest_directive(&typo).unwrap_or_else(|| panic!("{typo}"));
            let letters = |name: &str| name.replace(['-', '_', '.'], "");
            assert!(strsim::osa_distance(&letters(&typo), &letters(found)) <= 1, "{typo}: {found}");
        }
    }

    #[test]
    fn unknown_names_get_the_best_hint() {
        // A value that is joined to the name is not repeated.
        for (name, message) in [
            ("max_memory", "'max_memory': no such directive; did you mean 'maxmemory'?"),
            ("requirepas", "'requirepas': no such directive; did you mean 'requirepass'?"),
            ("load-module", "'load-module': no such directive; did you mean 'loadmodule'?"),
            ("port:", "'port': only a space may follow the name; for example: port 6379"),
            ("port\u{a0}1", "'port': only a space may follow the name; for example: port 6379"),
            ("password=secret", "'password': no such directive; --help lists all"),
            ("xy", "'xy': no such directive; --help lists all"),
        ] {
            assert_eq!(unknown_directive(name), message);
        }
    }
}
