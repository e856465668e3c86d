//! Value syntaxes that are specific to one directive. Each normalizes its input to the spelling
//! that `CONFIG GET` shows. Error messages follow Redis 7.2.

use eagle_shard::{
    keyspace::change::EventClass, rdb::RdbTarget, spec::DirectiveRange, types::TYPES,
};

use super::format::{DirectiveError, ValueFormat};

/// A directive-specific value syntax.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CustomSyntax {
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
    /// `failover-group`.
    GroupName,
    /// `cluster-announce-client-ipv4`.
    Ipv4,
    /// `cluster-announce-client-ipv6`.
    Ipv6,
    /// `replicaof`: a host and a port, or `no one`, which is shown as an empty string.
    Primary,
    /// `bf-error-rate`: a number between 0 and 1, exclusive.
    Probability,
    /// A power of two from the first number to the second.
    PowerOfTwo(i64, i64),
    /// The directive with this name, which its data type checks, and an example.
    OfType(&'static str, &'static str),
    /// `cluster-slot-stats-enabled`: `yes`, `no`, or the kinds of statistics.
    SlotStats,
    /// `redis-version`: three numbers with dots between them.
    Version,
    /// `rdb-target`: a server and its version, or nothing.
    RdbTarget,
}

/// Event letters in the order in which Redis prints them. `A` stands for the first eleven.
const EVENTS: [u8; 21] = *b"g$lshzxetdanocKEmSTIV";
const ALL_EVENTS: usize = 11;

/// The keyspace notifications to publish, and their channels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NotifyFlags {
    /// The event classes.
    pub classes: EventClass,
    /// `K`: publish on the key's channel.
    pub by_key: bool,
    /// `E`: publish on the event's channel.
    pub by_event: bool,
    /// `S`, `T`, `I`, `V`: publish hash field events on the channel of the hash, the event, the
    /// field, and the event plus the hash.
    pub field_channels: [bool; 4],
}

impl NotifyFlags {
    /// Parses letters that have already been validated.
    pub(super) fn from_letters(letters: &str) -> Self {
        const CLASSES: [EventClass; 14] = [
            EventClass::GENERIC,
            EventClass::STRING,
            EventClass::LIST,
            EventClass::SET,
            EventClass::HASH,
            EventClass::SORTED_SET,
            EventClass::EXPIRED,
            EventClass::EVICTED,
            EventClass::STREAM,
            EventClass::MODULE,
            EventClass::NEW,
            EventClass::MISS,
            EventClass::OVERWRITTEN,
            EventClass::TYPE_CHANGED,
        ];
        const LETTERS: [u8; 14] = *b"g$lshzxetdnmoc";
        let has = |letter: u8| letters.bytes().any(|one| one == letter);
        let is_chosen = |letter| has(letter) || EVENTS[..ALL_EVENTS].contains(&letter) && has(b'A');
        let of_types = TYPES.iter().filter_map(|data_type| Some(data_type.native()?.events));
        let all = LETTERS.into_iter().zip(CLASSES).chain(of_types);
        let classes = all.filter(|(letter, _)| is_chosen(*letter)).map(|(_, it)| it).collect();
        Self { classes, by_key: has(b'K'), by_event: has(b'E'), field_channels: b"STIV".map(has) }
    }

    /// The event classes that are published on at least one channel.
    #[must_use]
    pub fn classes(self) -> EventClass {
        let mut classes =
            if self.by_key || self.by_event { self.classes } else { EventClass::empty() };
        classes.set(
            EventClass::SUBKEYS,
            self.field_channels.contains(&true) && self.classes.contains(EventClass::HASH),
        );
        classes
    }
}

/// Characters that cluster nodes could not exchange within a name.
const NOT_IN_NODE_NAMES: &[u8] = b"!#$%&()*+;<>?@[]^{|}~";

const SHUTDOWN_OPTIONS: &[&str] =
    &["default", "save", "nosave", "now", "force", "safe", "failover"];
/// The error names only these, as Redis does. The other two are Valkey's.
const REDIS_SHUTDOWN_OPTIONS: &[&str] = SHUTDOWN_OPTIONS.split_at(5).0;

const SLOT_STATS: &[&str] = &["no", "yes", "cpu", "net", "mem"];

const TITLE_VARIABLES: [&str; 7] =
    ["title", "listen-addr", "server-mode", "port", "tls-port", "unixsocket", "config-file"];

impl CustomSyntax {
    /// Validates a value and returns its normalized text.
    pub fn parse(self, text: &[u8]) -> Result<String, DirectiveError> {
        let text = str::from_utf8(text).map_err(|_| DirectiveError::NotUtf8)?;
        let words: Vec<&str> = text.split_ascii_whitespace().collect();
        match self {
            Self::SavePoints => parse_save_points(&words),
            Self::Events => parse_events(text),
            Self::Percentiles => parse_percentiles(&words),
            Self::OomScores => parse_oom_scores(&words),
            Self::ShutdownOptions => parse_shutdown_options(&words),
            Self::Probability => parse_probability(text),
            Self::PowerOfTwo(min, max) => parse_power_of_two(text, min, max),
            Self::OfType(name, _) => parse_type_text(name, text),
            Self::SlotStats => parse_slot_stats(&words),
            Self::Title => parse_title(text),
            Self::Version => parse_version(text),
            Self::RdbTarget => parse_rdb_target(text),
            Self::Hostname => parse_hostname(text),
            Self::NodeName if text.bytes().any(|byte| NOT_IN_NODE_NAMES.contains(&byte)) => {
                Err(DirectiveError::CustomSyntax(
                    "Announced human node name contained invalid character",
                ))
            }
            Self::NodeName => Ok(text.to_owned()),
            Self::Zone | Self::GroupName
                if text.len() < 256 && text.bytes().all(|byte| byte.is_ascii_graphic()) =>
            {
                Ok(text.to_owned())
            }
            Self::Zone => Err(DirectiveError::CustomSyntax(
                "A zone has up to 255 ASCII characters, and no blank",
            )),
            Self::GroupName => Err(DirectiveError::CustomSyntax(
                "The name of a group has up to 255 ASCII characters, and no blank",
            )),
            Self::Ipv4 if text.is_empty() || text.parse::<std::net::Ipv4Addr>().is_ok() => {
                Ok(text.to_owned())
            }
            Self::Ipv4 => Err(DirectiveError::CustomSyntax("Invalid IPv4 address")),
            Self::Ipv6 if text.is_empty() || text.parse::<std::net::Ipv6Addr>().is_ok() => {
                Ok(text.to_owned())
            }
            Self::Ipv6 => Err(DirectiveError::CustomSyntax("Invalid IPv6 address")),
            Self::Primary if text.eq_ignore_ascii_case("no one") => Ok(String::new()),
            Self::Primary => match words[..] {
                [] => Ok(String::new()),
                [_, port] if port.parse::<u16>().is_ok_and(|port| port > 0) => Ok(words.join(" ")),
                _ => {
                    Err(DirectiveError::CustomSyntax("a host and its port are wanted, or 'no one'"))
                }
            },
        }
    }

    /// Whether a line may have several arguments.
    #[must_use]
    pub fn takes_multiple_args(self) -> bool {
        matches!(
            self,
            Self::SavePoints
                | Self::Percentiles
                | Self::OomScores
                | Self::ShutdownOptions
                | Self::Primary
                | Self::SlotStats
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
            Self::NodeName | Self::Zone | Self::GroupName => "name",
            Self::Version => "major.minor.patch",
            Self::RdbTarget => "server-version",
            Self::Ipv4 => "IPv4 address",
            Self::Ipv6 => "IPv6 address",
            Self::Primary => "host port",
            Self::Probability => "probability",
            Self::PowerOfTwo(..) => "power of two",
            Self::OfType(..) => "text",
            Self::SlotStats => "kinds of statistics",
        }
    }

    /// An example value in normalized form, which needs no quotes.
    #[must_use]
    pub fn example(self) -> &'static str {
        match self {
            Self::SavePoints => "3600 1 300 100",
            Self::Events => "AKE",
            Self::Percentiles => "50 99.5",
            Self::OomScores => "-1 0 2000",
            Self::ShutdownOptions => "nosave force",
            Self::Title => "{title}:{port}",
            Self::Hostname => "node-1.example",
            Self::NodeName => "node-1",
            Self::Zone => "eu-west-1a",
            Self::Version => "8.0.0",
            Self::RdbTarget => "redis-7.0",
            Self::OfType(_, example) => example,
            Self::GroupName => "main",
            Self::Ipv4 => "192.0.2.1",
            Self::Ipv6 => "2001:db8::1",
            Self::Primary => "192.0.2.1 6379",
            Self::Probability => "0.001",
            Self::PowerOfTwo(..) => "1024",
            Self::SlotStats => "cpu net",
        }
    }
}

fn parse_save_points(words: &[&str]) -> Result<String, DirectiveError> {
    let number = |word: &&str| word.parse::<i64>().ok();
    let is_valid = |pair: &[&str]| {
        number(&pair[0]).is_some_and(|seconds| seconds >= 1)
            && number(&pair[1]).is_some_and(|changes| changes >= 0)
    };
    if words.len().is_multiple_of(2) && words.as_chunks::<2>().0.iter().all(|pair| is_valid(pair)) {
        Ok(words.join(" "))
    } else {
        Err(DirectiveError::CustomSyntax("Invalid save parameters"))
    }
}

fn parse_events(text: &str) -> Result<String, DirectiveError> {
    let mut chosen = [false; EVENTS.len()];
    for letter in text.bytes() {
        match EVENTS.iter().position(|known| *known == letter) {
            Some(index) => chosen[index] = true,
            None if letter == b'A' => chosen[..ALL_EVENTS].fill(true),
            None => {
                return Err(DirectiveError::CustomSyntax(
                    "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.",
                ));
            }
        }
    }
    // Redis 7.2 has no `a`, so a list of all its classes also stands for `A`.
    let all = chosen[..ALL_EVENTS - 1].iter().all(|is| *is);
    let from = if all { ALL_EVENTS } else { 0 };
    let letters = EVENTS
        .iter()
        .zip(chosen)
        .skip(from)
        .filter(|(_, is)| *is)
        .map(|(letter, _)| char::from(*letter));
    Ok(all.then_some('A').into_iter().chain(letters).collect())
}

fn parse_power_of_two(text: &str, min: i64, max: i64) -> Result<String, DirectiveError> {
    ValueFormat::Integer(min, max).parse(text.as_bytes())?;
    let number = text.parse::<u64>().ok().filter(|number| number.is_power_of_two());
    Ok(number.ok_or(DirectiveError::CustomSyntax("argument must be a power of two"))?.to_string())
}

fn parse_percentiles(words: &[&str]) -> Result<String, DirectiveError> {
    for word in words {
        match word.parse::<f64>() {
            Ok(percentile) if (0.0..=100.0).contains(&percentile) => {}
            Ok(_) => {
                return Err(DirectiveError::CustomSyntax(
                    "latency-tracking-info-percentiles parameters should sit between [0.0,100.0]",
                ));
            }
            Err(_) => {
                return Err(DirectiveError::CustomSyntax(
                    "Invalid latency-tracking-info-percentiles parameters",
                ));
            }
        }
    }
    Ok(words.join(" "))
}

fn parse_oom_scores(words: &[&str]) -> Result<String, DirectiveError> {
    if words.len() != 3 {
        return Err(DirectiveError::ArgCount);
    }
    let is_valid =
        |word: &&str| word.parse::<i64>().is_ok_and(|score| (-2000..=2000).contains(&score));
    if words.iter().all(is_valid) {
        Ok(words.join(" "))
    } else {
        Err(DirectiveError::CustomSyntax(
            "Invalid oom-score-adj-values, elements must be between -2000 and 2000.",
        ))
    }
}

fn parse_shutdown_options(words: &[&str]) -> Result<String, DirectiveError> {
    let mut chosen = [false; SHUTDOWN_OPTIONS.len()];
    for word in words {
        let index = SHUTDOWN_OPTIONS.iter().position(|option| option.eq_ignore_ascii_case(word));
        chosen[index.ok_or(DirectiveError::NotOneOf(REDIS_SHUTDOWN_OPTIONS))?] = true;
    }
    if words.is_empty() {
        return Err(DirectiveError::NotOneOf(REDIS_SHUTDOWN_OPTIONS));
    }
    if chosen[1] && chosen[2] {
        return Err(DirectiveError::CustomSyntax(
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

fn parse_probability(text: &str) -> Result<String, DirectiveError> {
    match text.parse::<f64>() {
        Ok(number) if number > 0.0 && number < 1.0 => Ok(text.to_owned()),
        _ => Err(DirectiveError::CustomSyntax("argument must be above 0 and below 1")),
    }
}

fn parse_type_text(name: &str, text: &str) -> Result<String, DirectiveError> {
    let mut directives = TYPES.iter().flat_map(|data_type| data_type.directives);
    let error = directives.find_map(|directive| match directive.range {
        DirectiveRange::Text(_, check) if directive.name == name => check(text),
        _ => None,
    });
    error.map_or_else(|| Ok(text.to_owned()), |error| Err(DirectiveError::CustomSyntax(error)))
}

fn parse_rdb_target(text: &str) -> Result<String, DirectiveError> {
    match RdbTarget::parse(&text.to_ascii_lowercase()) {
        None if !text.is_empty() => {
            Err(DirectiveError::CustomSyntax("argument must be like redis-7.0 or valkey-9.1"))
        }
        target => Ok(target.map(|target| target.to_string()).unwrap_or_default()),
    }
}

fn parse_version(text: &str) -> Result<String, DirectiveError> {
    match text.split('.').map(str::parse::<u8>).collect::<Vec<_>>()[..] {
        [Ok(major), Ok(minor), Ok(patch)] => Ok(format!("{major}.{minor}.{patch}")),
        _ => Err(DirectiveError::CustomSyntax("A version has three numbers from 0 to 255")),
    }
}

fn parse_slot_stats(words: &[&str]) -> Result<String, DirectiveError> {
    let is_known = |word: &&str| SLOT_STATS.iter().any(|kind| kind.eq_ignore_ascii_case(word));
    if !words.is_empty() && words.iter().all(is_known) {
        Ok(words.join(" ").to_ascii_lowercase())
    } else {
        Err(DirectiveError::NotOneOf(SLOT_STATS))
    }
}

fn parse_title(text: &str) -> Result<String, DirectiveError> {
    const INVALID_TEMPLATE: DirectiveError =
        DirectiveError::CustomSyntax("template format is invalid or contains unknown variables");
    let mut rest = text;
    while let Some((_, after)) = rest.split_once('{') {
        let (variable, after) = after.split_once('}').ok_or(INVALID_TEMPLATE)?;
        if !TITLE_VARIABLES.contains(&variable) {
            return Err(INVALID_TEMPLATE);
        }
        rest = after;
    }
    if text.is_empty() { Err(INVALID_TEMPLATE) } else { Ok(text.to_owned()) }
}

fn parse_hostname(text: &str) -> Result<String, DirectiveError> {
    if text.len() >= 256 {
        return Err(DirectiveError::CustomSyntax("Hostnames must be less than 256 characters"));
    }
    if text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte)) {
        Ok(text.to_owned())
    } else {
        Err(DirectiveError::CustomSyntax(
            "Hostnames may only contain alphanumeric characters, hyphens or dots",
        ))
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
            (CustomSyntax::Events, "KEA", "AKE"),
            (CustomSyntax::Events, "Kn", "nK"),
            (CustomSyntax::Events, "Agx", "A"),
            (CustomSyntax::Events, "m$", "$m"),
            (CustomSyntax::Events, "Kna$", "$anK"),
            (CustomSyntax::Events, "aA", "A"),
            (CustomSyntax::Events, "KE$lshzxetdn", "$lshzxetdnKE"),
            (CustomSyntax::Events, "$lshgzxetd", "A"),
            (CustomSyntax::Events, "", ""),
            (CustomSyntax::Percentiles, "50 50  1.123456", "50 50 1.123456"),
            (CustomSyntax::Percentiles, "", ""),
            (CustomSyntax::OomScores, "5 1 9", "5 1 9"),
            (CustomSyntax::ShutdownOptions, "now SAVE", "save now"),
            (CustomSyntax::ShutdownOptions, "default save", "save"),
            (CustomSyntax::SavePoints, "900 1", "900 1"),
            (CustomSyntax::Title, "{title} {port}", "{title} {port}"),
        ] {
            assert_eq!(
                grammar.parse(written.as_bytes()).as_deref(),
                Ok(shown),
                "{grammar:?} {written}"
            );
        }
    }

    #[test]
    fn error_messages_match_redis() {
        // Recorded from redis-server 7.0.15 and Valkey 9.1.2.
        for (grammar, text, message) in [
            (CustomSyntax::PowerOfTwo(2, 8), "6", "argument must be a power of two"),
            (CustomSyntax::Events, "q", "Invalid event class character. Use 'Ag$lshzxeKEtmdn'."),
            (
                CustomSyntax::Percentiles,
                "abc",
                "Invalid latency-tracking-info-percentiles parameters",
            ),
            (
                CustomSyntax::Percentiles,
                "101",
                "latency-tracking-info-percentiles parameters should sit between [0.0,100.0]",
            ),
            (CustomSyntax::OomScores, "0 1", "wrong number of arguments"),
            (
                CustomSyntax::OomScores,
                "0 1 x",
                "Invalid oom-score-adj-values, elements must be between -2000 and 2000.",
            ),
            (
                CustomSyntax::Title,
                "{foo}",
                "template format is invalid or contains unknown variables",
            ),
            (
                CustomSyntax::Title,
                "{title",
                "template format is invalid or contains unknown variables",
            ),
            (CustomSyntax::Title, "", "template format is invalid or contains unknown variables"),
            (
                CustomSyntax::ShutdownOptions,
                "",
                "argument(s) must be one of the following: default, save, nosave, now, force",
            ),
            (
                CustomSyntax::ShutdownOptions,
                "save nosave",
                "shutdown options SAVE and NOSAVE can't be used simultaneously",
            ),
            (CustomSyntax::SavePoints, "900", "Invalid save parameters"),
            (CustomSyntax::SavePoints, "0 1", "Invalid save parameters"),
            (CustomSyntax::SavePoints, "1 -1", "Invalid save parameters"),
            (
                CustomSyntax::NodeName,
                "50%",
                "Announced human node name contained invalid character",
            ),
            (
                CustomSyntax::Hostname,
                "a b",
                "Hostnames may only contain alphanumeric characters, hyphens or dots",
            ),
            (CustomSyntax::Ipv4, "zzz", "Invalid IPv4 address"),
            (CustomSyntax::Ipv6, "127.0.0.1", "Invalid IPv6 address"),
        ] {
            assert_eq!(
                grammar.parse(text.as_bytes()).unwrap_err().to_string(),
                message,
                "{grammar:?} {text}"
            );
        }
    }
}
