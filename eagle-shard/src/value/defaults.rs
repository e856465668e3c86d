//! The configurable parameters of values that a command creates without giving them.

use super::stream::ProducerStats;
use crate::{rdb::RdbTarget, spec::TypeDirective};

/// The defaults for new values, and for their serialization.
#[derive(Clone, Debug, PartialEq)]
pub struct ValueDefaults {
    /// The directives of the registered types, by name. A missing one has its default.
    pub directives: Vec<(&'static str, f64)>,
    /// The same as they were given, including those that are no numbers.
    pub texts: Vec<(&'static str, String)>,
    /// Seconds that a stream keeps idempotent IDs (`stream-idmp-duration`).
    pub idmp_duration_s: u64,
    /// Maximum idempotent IDs per producer (`stream-idmp-maxsize`).
    pub idmp_ids_max: u64,
    /// The server that `DUMP` and `DEBUG DIGEST` must suit (`rdb-target`).
    pub rdb_target: Option<RdbTarget>,
}

impl ValueDefaults {
    /// The defaults of a server that configures none.
    pub const STANDARD: Self = Self {
        directives: Vec::new(),
        texts: Vec::new(),
        idmp_duration_s: ProducerStats::DEFAULT_LIMIT,
        idmp_ids_max: ProducerStats::DEFAULT_LIMIT,
        rdb_target: None,
    };

    /// The value of a type's directive.
    pub(crate) fn get(&self, directive: &TypeDirective) -> f64 {
        let found = self.directives.iter().find(|(name, _)| *name == directive.name);
        found.map_or(directive.default, |(_, value)| *value)
    }

    /// The text of a type's directive, if it is set.
    pub(crate) fn text(&self, directive: &TypeDirective) -> Option<&str> {
        self.texts.iter().find(|(name, _)| *name == directive.name).map(|(_, text)| &text[..])
    }

    /// The producer settings of a new stream. Standard ones are not stored.
    pub(crate) fn producer_settings(&self) -> ProducerStats {
        let (duration_s, ids_max) = (self.idmp_duration_s, self.idmp_ids_max);
        if [duration_s, ids_max] == [ProducerStats::DEFAULT_LIMIT; 2] {
            ProducerStats::default()
        } else {
            ProducerStats { duration_s, ids_max, ..ProducerStats::default() }
        }
    }
}
