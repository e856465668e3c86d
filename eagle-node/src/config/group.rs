//! The directives that hold for a whole failover group ([`crate::topology::GroupSettings`]).

use std::{collections::BTreeMap, sync::LazyLock};

use super::{
    Config,
    table::{self, DirectiveSpec, TABLE},
};

type DirectiveValues = BTreeMap<String, String>;

static DEFAULTS: LazyLock<Config> = LazyLock::new(Config::default);

fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value).into_owned()
}

impl Config {
    fn group_values(
        &self,
        value_of: fn(&DirectiveSpec, &Self) -> Option<Vec<u8>>,
    ) -> DirectiveValues {
        let changed = |row: &DirectiveSpec| {
            let value =
                value_of(row, self).filter(|it| Some(it) != value_of(row, &DEFAULTS).as_ref());
            Some((row.name.to_owned(), text(&value?)))
        };
        TABLE.iter().filter(|row| row.is_of_group()).filter_map(changed).collect()
    }

    /// The values in effect, except the defaults.
    pub(crate) fn current_group_values(&self) -> DirectiveValues {
        self.group_values(|row, config| Some(row.get(config)))
    }

    /// The values that were asked for, except the defaults.
    pub(super) fn requested_group_values(&self) -> DirectiveValues {
        self.group_values(DirectiveSpec::configured)
    }

    /// The values of the group's directives among those that a `CONFIG SET` names.
    pub(crate) fn named_group_values(&self, pairs: &[(&[u8], &[u8])]) -> DirectiveValues {
        let rows = pairs.iter().filter_map(|(name, _)| table::find(name));
        let rows = rows.filter(|row| row.is_of_group());
        rows.map(|row| (row.name.to_owned(), text(&row.get(self)))).collect()
    }

    /// Records that `CONFIG REWRITE` has written those values, so the next start will find them.
    pub(crate) fn record_rewritten(&mut self, written: &Self) {
        let launch = &mut self.launch;
        let mut values = written.requested_group_values();
        values.retain(|name, _| !launch.set_outside_file.contains(name));
        launch.configured.retain(|name, _| launch.set_outside_file.contains(name));
        launch.configured.append(&mut values);
    }

    /// Whether this node is the primary of a group that follows another server.
    #[inline]
    pub(crate) fn follows_source(&self) -> bool {
        !self.replica.source.is_empty() && self.replica.primary.is_empty()
    }
}

/// Whether a directive with this name holds for the group.
pub(crate) fn is_of_group(name: &[u8]) -> bool {
    table::find(name).is_some_and(DirectiveSpec::is_of_group)
}
