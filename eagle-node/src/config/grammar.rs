//! Value syntaxes that are specific to one directive. Each normalizes its input to the spelling
//! that `CONFIG GET` shows. Error messages follow Redis 7.2.

use eagle_shard::keyspace::change::Class;

use super::form::Wrong;

/// A directive-specific value syntax.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grammar {
    /// `save`: pairs of seconds and changes.
    SavePoints,
    /// `notify-keyspace-events`: letters that stand for classes of events.
    Events,
    /// `latency-tracking-info-percentiles`: numbers between 0 and 100.
    Percentiles,
    /// `oom-score-adj-values`: three numbers between -2000 and 2000.
    OomScores,
    /// `shutdown-on-sigterm`: options of `SHUTDOWN`.
    ShutdownOptions,
    /// `proc-title-template`: text with names of variables in braces.
    Title,
    /// `cluster-announce-hostname`.
    Hostname,
    /// `cluster-announce-human-nodename`.
    NodeName,
    /// `cluster-zone`.
    Zone,
    /// `cluster-announce-client-ipv4`.
    Ipv4,
    /// `cluster-announce-client-ipv6`.
    Ipv6,
    /// `replicaof`: a host and a port, or `no one`, which is shown as an empty string.
    Primary,
}

/// Event letters in the order in which Redis prints them. `A` stands for the first ten.
const EVENTS: [u8; 20] = *b"g$lshzxetdnocKEmSTIV";
const ALL_EVENTS: usize = 10;

/// The keyspace notifications to publish, and their channels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Notices {
    /// The event classes.
    pub classes: Class,
    /// `K`: publish on the key's channel.
    pub by_key: bool,
    /// `E`: publish on the event's channel.
    pub by_event: bool,
    /// `S`, `T`, `I`, `V`: publish hash field events on the channel of the hash, the event, the
    /// field, and the event plus the hash.
    pub of_fields: [bool; 4],
}

impl Notices {
    /// Parses letters that have already been validated.
    pub(super) fn of(letters: &str) -> Self {
        const CLASSES: [Class; 14] = [
            Class::GENERIC,
            Class::STRING,
            Class::LIST,
            Class::SET,
            Class::HASH,
            Class::SORTED_SET,
            Class::EXPIRED,
            Class::EVICTED,
            Class::STREAM,
            Class::MODULE,
            Class::NEW,
            Class::MISS,
            Class::OVERWRITTEN,
            Class::TYPE_CHANGED,
        ];
        const LETTERS: [u8; 14] = *b"g$lshzxetdnmoc";
        let has = |letter: u8| letters.bytes().any(|one| one == letter);
        let is_chosen = |place: usize| has(LETTERS[place]) || place < ALL_EVENTS && has(b'A');
        let classes = (0..CLASSES.len())
            .filter(|place| is_chosen(*place))
            .map(|place| CLASSES[place])
            .collect();
        Self { classes, by_key: has(b'K'), by_event: has(b'E'), of_fields: b"STIV".map(has) }
    }

    /// The event classes that are published on at least one channel.
    #[must_use]
    pub fn classes(self) -> Class {
        let mut classes = if self.by_key || self.by_event { self.classes } else { Class::empty() };
        classes.set(
            Class::NAMED,
            self.of_fields.contains(&true) && self.classes.contains(Class::HASH),
        );
        classes
    }
}

/// Characters that cluster nodes could not exchange within a name.
const NOT_IN_NODE_NAMES: &[u8] = b"!#$%&()*+;<>?@[]^{|}~";

const SHUTDOWN_OPTIONS: &[&str] = &["default", "save", "nosave", "now", "force"];

const TITLE_VARIABLES: [&str; 7] =
    ["title", "listen-addr", "server-mode", "port", "tls-port", "unixsocket", "config-file"];

impl Grammar {
    /// Validates a value and returns its normalized text.
    pub fn parse(self, text: &[u8]) -> Result<String, Wrong> {
        let text = str::from_utf8(text).map_err(|_| Wrong::NotUtf8)?;
        let words: Vec<&str> = text.split_ascii_whitespace().collect();
        match self {
            Self::SavePoints => save_points(&words),
            Self::Events => events(text),
            Self::Percentiles => percentiles(&words),
            Self::OomScores => oom_scores(&words),
            Self::ShutdownOptions => shutdown_options(&words),
            Self::Title => title(text),
            Self::Hostname => hostname(text),
            Self::NodeName if text.bytes().any(|byte| NOT_IN_NODE_NAMES.contains(&byte)) => {
                Err(Wrong::Grammar("Announced human node name contained invalid character"))
            }
            Self::NodeName => Ok(text.to_owned()),
            Self::Zone if text.len() < 256 && text.bytes().all(|byte| byte.is_ascii_graphic()) => {
                Ok(text.to_owned())
            }
            Self::Zone => {
                Err(Wrong::Grammar("A zone has up to 255 ASCII characters, and no blank"))
            }
            Self::Ipv4 if text.is_empty() || text.parse::<std::net::Ipv4Addr>().is_ok() => {
                Ok(text.to_owned())
            }
            Self::Ipv4 => Err(Wrong::Grammar("Invalid IPv4 address")),
            Self::Ipv6 if text.is_empty() || text.parse::<std::net::Ipv6Addr>().is_ok() => {
                Ok(text.to_owned())
            }
            Self::Ipv6 => Err(Wrong::Grammar("Invalid IPv6 address")),
            Self::Primary if text.eq_ignore_ascii_case("no one") => Ok(String::new()),
            Self::Primary => match words[..] {
                [] => Ok(String::new()),
                [_, port] if port.parse::<u16>().is_ok_and(|port| port > 0) => Ok(words.join(" ")),
                _ => Err(Wrong::Grammar("a host and its port are wanted, or 'no one'")),
            },
        }
    }

    /// Whether a line may have several arguments.
    #[must_use]
    pub fn takes_words(self) -> bool {
        matches!(
            self,
            Self::SavePoints
                | Self::Percentiles
                | Self::OomScores
                | Self::ShutdownOptions
                | Self::Primary
        )
    }

    /// Describes the syntax, for the help.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::SavePoints => "seconds changes",
            Self::Events => "letters of events",
            Self::Percentiles => "percentiles",
            Self::OomScores => "three numbers",
            Self::ShutdownOptions => "options of SHUTDOWN",
            Self::Title => "template",
            Self::Hostname => "host name",
            Self::NodeName | Self::Zone => "name",
            Self::Ipv4 => "IPv4 address",
            Self::Ipv6 => "IPv6 address",
            Self::Primary => "host port",
        }
    }

    /// An example value in normalized form, for tests.
    #[must_use]
    pub fn example(self) -> &'static str {
        match self {
            Self::SavePoints => "3600 1 300 100",
            Self::Events => "AKE",
            Self::Percentiles => "50 99.5",
            Self::OomScores => "-1 0 2000",
            Self::ShutdownOptions => "nosave force",
            Self::Title => "{title} {port}",
            Self::Hostname => "node-1.example",
            Self::NodeName => "node-1",
            Self::Zone => "eu-west-1a",
            Self::Ipv4 => "192.0.2.1",
            Self::Ipv6 => "2001:db8::1",
            Self::Primary => "192.0.2.1 6379",
        }
    }
}

fn save_points(words: &[&str]) -> Result<String, Wrong> {
    let number = |word: &&str| word.parse::<i64>().ok();
    let right = |pair: &[&str]| {
        number(&pair[0]).is_some_and(|seconds| seconds >= 1)
            && number(&pair[1]).is_some_and(|changes| changes >= 0)
    };
    if words.len().is_multiple_of(2) && words.chunks_exact(2).all(right) {
        Ok(words.join(" "))
    } else {
        Err(Wrong::Grammar("Invalid save parameters"))
    }
}

fn events(text: &str) -> Result<String, Wrong> {
    let mut chosen = [false; EVENTS.len()];
    for letter in text.bytes() {
        match EVENTS.iter().position(|known| *known == letter) {
            Some(index) => chosen[index] = true,
            None if letter == b'A' => chosen[..ALL_EVENTS].fill(true),
            None => {
                return Err(Wrong::Grammar(
                    "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.",
                ));
            }
        }
    }
    let all = chosen[..ALL_EVENTS].iter().all(|is| *is);
    let from = if all { ALL_EVENTS } else { 0 };
    let letters = EVENTS
        .iter()
        .zip(chosen)
        .skip(from)
        .filter(|(_, is)| *is)
        .map(|(letter, _)| char::from(*letter));
    Ok(all.then_some('A').into_iter().chain(letters).collect())
}

fn percentiles(words: &[&str]) -> Result<String, Wrong> {
    for word in words {
        match word.parse::<f64>() {
            Ok(percentile) if (0.0..=100.0).contains(&percentile) => {}
            Ok(_) => {
                return Err(Wrong::Grammar(
                    "latency-tracking-info-percentiles parameters should sit between [0.0,100.0]",
                ));
            }
            Err(_) => {
                return Err(Wrong::Grammar("Invalid latency-tracking-info-percentiles parameters"));
            }
        }
    }
    Ok(words.join(" "))
}

fn oom_scores(words: &[&str]) -> Result<String, Wrong> {
    if words.len() != 3 {
        return Err(Wrong::WordCount);
    }
    let right =
        |word: &&str| word.parse::<i64>().is_ok_and(|score| (-2000..=2000).contains(&score));
    if words.iter().all(right) {
        Ok(words.join(" "))
    } else {
        Err(Wrong::Grammar(
            "Invalid oom-score-adj-values, elements must be between -2000 and 2000.",
        ))
    }
}

fn shutdown_options(words: &[&str]) -> Result<String, Wrong> {
    let mut chosen = [false; SHUTDOWN_OPTIONS.len()];
    for word in words {
        let index = SHUTDOWN_OPTIONS.iter().position(|option| option.eq_ignore_ascii_case(word));
        chosen[index.ok_or(Wrong::NoneOf(SHUTDOWN_OPTIONS))?] = true;
    }
    if words.is_empty() {
        return Err(Wrong::NoneOf(SHUTDOWN_OPTIONS));
    }
    if chosen[1] && chosen[2] {
        return Err(Wrong::Grammar(
            "shutdown options SAVE and NOSAVE can't be used simultaneously",
        ));
    }
    let options: Vec<&str> = SHUTDOWN_OPTIONS
        .iter()
        .zip(chosen)
        .skip(1)
        .filter(|(_, is)| *is)
        .map(|(option, _)| *option)
        .collect();
    Ok(if options.is_empty() { "default".to_owned() } else { options.join(" ") })
}

fn title(text: &str) -> Result<String, Wrong> {
    const WRONG: Wrong = Wrong::Grammar("template format is invalid or contains unknown variables");
    let mut rest = text;
    while let Some((_, behind)) = rest.split_once('{') {
        let (variable, behind) = behind.split_once('}').ok_or(WRONG)?;
        if !TITLE_VARIABLES.contains(&variable) {
            return Err(WRONG);
        }
        rest = behind;
    }
    if text.is_empty() { Err(WRONG) } else { Ok(text.to_owned()) }
}

fn hostname(text: &str) -> Result<String, Wrong> {
    if text.len() >= 256 {
        return Err(Wrong::Grammar("Hostnames must be less than 256 characters"));
    }
    if text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte)) {
        Ok(text.to_owned())
    } else {
        Err(Wrong::Grammar("Hostnames may only contain alphanumeric characters, hyphens or dots"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_shown_as_redis_shows_them() {
        // Recorded from redis-server 7.0.15: letters and options have a fixed order, and the full
        // set is abbreviated.
        for (grammar, written, shown) in [
            (Grammar::Events, "KEA", "AKE"),
            (Grammar::Events, "Kn", "nK"),
            (Grammar::Events, "Agx", "A"),
            (Grammar::Events, "m$", "$m"),
            (Grammar::Events, "KE$lshzxetdn", "$lshzxetdnKE"),
            (Grammar::Events, "$lshgzxetd", "A"),
            (Grammar::Events, "", ""),
            (Grammar::Percentiles, "50 50  1.123456", "50 50 1.123456"),
            (Grammar::Percentiles, "", ""),
            (Grammar::OomScores, "5 1 9", "5 1 9"),
            (Grammar::ShutdownOptions, "now SAVE", "save now"),
            (Grammar::ShutdownOptions, "default save", "save"),
            (Grammar::SavePoints, "900 1", "900 1"),
            (Grammar::Title, "{title} {port}", "{title} {port}"),
        ] {
            assert_eq!(
                grammar.parse(written.as_bytes()).as_deref(),
                Ok(shown),
                "{grammar:?} {written}"
            );
        }
    }

    #[test]
    fn complaints_read_as_those_of_redis() {
        // Recorded from redis-server 7.0.15 and Valkey 9.1.2.
        for (grammar, text, complaint) in [
            (Grammar::Events, "q", "Invalid event class character. Use 'Ag$lshzxeKEtmdn'."),
            (Grammar::Percentiles, "abc", "Invalid latency-tracking-info-percentiles parameters"),
            (
                Grammar::Percentiles,
                "101",
                "latency-tracking-info-percentiles parameters should sit between [0.0,100.0]",
            ),
            (Grammar::OomScores, "0 1", "wrong number of arguments"),
            (
                Grammar::OomScores,
                "0 1 x",
                "Invalid oom-score-adj-values, elements must be between -2000 and 2000.",
            ),
            (Grammar::Title, "{foo}", "template format is invalid or contains unknown variables"),
            (Grammar::Title, "{title", "template format is invalid or contains unknown variables"),
            (Grammar::Title, "", "template format is invalid or contains unknown variables"),
            (
                Grammar::ShutdownOptions,
                "",
                "argument(s) must be one of the following: default, save, nosave, now, force",
            ),
            (
                Grammar::ShutdownOptions,
                "save nosave",
                "shutdown options SAVE and NOSAVE can't be used simultaneously",
            ),
            (Grammar::SavePoints, "900", "Invalid save parameters"),
            (Grammar::SavePoints, "0 1", "Invalid save parameters"),
            (Grammar::SavePoints, "1 -1", "Invalid save parameters"),
            (Grammar::NodeName, "50%", "Announced human node name contained invalid character"),
            (
                Grammar::Hostname,
                "a b",
                "Hostnames may only contain alphanumeric characters, hyphens or dots",
            ),
            (Grammar::Ipv4, "zzz", "Invalid IPv4 address"),
            (Grammar::Ipv6, "127.0.0.1", "Invalid IPv6 address"),
        ] {
            assert_eq!(
                grammar.parse(text.as_bytes()).unwrap_err().to_string(),
                complaint,
                "{grammar:?} {text}"
            );
        }
    }
}
