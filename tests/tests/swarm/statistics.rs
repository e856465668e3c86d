//! Counts what a run has done, so that a gap in its coverage shows.

use std::{collections::BTreeMap, sync::Mutex};

use eagle_resp::RespValue;

use crate::operation::CellCommand;

static COUNTS: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());

/// The prefix of the counts of successful commands.
pub(crate) const COMMAND: &str = "command ";
/// The prefix of the counts of marks.
pub(crate) const MARK: &str = "mark ";

pub(crate) fn add(name: &str, amount: u64) {
    *COUNTS.lock().expect("no count has panicked").entry(name.to_owned()).or_default() += amount;
}

pub(crate) fn count(name: &str) {
    add(name, 1);
}

/// Counts a request unless its reply is an error.
pub(crate) fn count_success(args: &[Vec<u8>], reply: &RespValue) {
    let command = CellCommand::find(args.iter().take(2).cloned().collect());
    if let Some(command) = command.filter(|_| !matches!(reply, RespValue::Error(_))) {
        count(&format!("{COMMAND}{}", command.spec.name));
    }
}

pub(crate) fn counts() -> BTreeMap<String, u64> {
    COUNTS.lock().expect("no count has panicked").clone()
}
