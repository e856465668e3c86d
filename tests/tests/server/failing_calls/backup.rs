//! The scenarios of a continuous backup, in a folder or a bucket.

use std::fs;

use eagle_tests::wait::wait_until;

use super::{
    fixture::{Trial, TrialNode, writes},
    standalone::check_start,
};
use crate::{
    backup::{fixture::next_ms, transfers::memory_bucket},
    group_network::info_field,
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreKind {
    Folder,
    Bucket,
}

/// A stopped server whose backup has a snapshot and later writes. Also returns the arguments of a
/// restore, and the contents.
fn backed_up(trial: &Trial, kind: StoreKind) -> (TrialNode<'_>, String, String) {
    let mut node = trial.node(0, "");
    let mut url = node.path("store").display().to_string();
    if kind == StoreKind::Bucket {
        let bucket = memory_bucket();
        (url, node.variables) = (bucket.url, bucket.variables);
        let port = node.variables.iter().find_map(|(_, it)| it.strip_prefix("http://127.0.0.1:"));
        let port = port.expect("an endpoint on loopback").to_owned();
        // A name needs a DNS lookup.
        node.variables.push(("AWS_ENDPOINT_URL".to_owned(), format!("http://localhost:{port}")));
        node.variables.push(("FAILING_CALL_PORT".to_owned(), port));
    }
    node.options = format!("--backup-url {url}");
    node.restart();
    wait_until("the backup", || node.reports("persistence", "eagle_backup_state:ok"));
    node.write("first");
    let contents = node.contents().unwrap();
    node.stop();
    (node, format!("backup restore {url}"), contents)
}

/// After a restart the backup goes on, and gets all writes.
pub(super) fn resume(trial: &Trial, kind: StoreKind) {
    let (mut node, restore, _) = backed_up(trial, kind);
    trial.plan.armed(|| {
        node.await_with_restarts("the writes", |node| node.call(&writes("second")).is_ok());
        let written_ms = next_ms();
        node.await_with_restarts("the upload", |node| {
            std::thread::sleep(std::time::Duration::from_millis(100));
            // A message makes the backup seal its segment.
            node.call("PUBLISH tick 1; INFO persistence").is_ok_and(|info| {
                info_field(&info, "eagle_backup_until_ms").parse::<u64>().unwrap() >= written_ms
                    && info_field(&info, "eagle_backup_state") == "ok"
            })
        });
    });
    node.await_recovery();
    node.options.clear();
    node.restart();
    let wanted = node.contents().unwrap();
    node.wipe();
    node.spawn(&restore);
    assert!(node.await_exit().success());
    node.restart();
    node.assert_has(&wanted);
}

/// The tool restores all, or fails and leaves the folder empty.
pub(super) fn restore(trial: &Trial, kind: StoreKind) {
    let (mut node, restore, wanted) = backed_up(trial, kind);
    node.wipe();
    let status = trial.plan.armed(|| {
        node.spawn(&restore);
        node.await_exit()
    });
    if status.code().is_some_and(|code| code != 0) {
        assert_eq!(fs::read_dir(node.path("data")).unwrap().count(), 0);
    } else if status.success() || node.path("data/appendonlydir").exists() {
        node.options.clear();
        node.restart();
        node.assert_has(&wanted);
    }
}

pub(super) fn restore_if_empty(trial: &Trial) {
    let (mut node, _, wanted) = backed_up(trial, StoreKind::Folder);
    node.wipe();
    node.options += " --restore-if-empty yes";
    check_start(trial, &mut node, &wanted);
}

#[test]
fn only_a_link_with_a_name_of_the_backup_must_be_readable() {
    // A loop is inaccessible to root too.
    let trial = Trial::new(None);
    let (mut node, restore, _) = backed_up(&trial, StoreKind::Folder);
    for (name, is_restored) in [("stray", true), ("1767225599123-9f3a01c2", false)] {
        std::os::unix::fs::symlink(name, node.path("store").join(name)).unwrap();
        node.wipe();
        node.spawn(&restore);
        assert_eq!(node.await_exit().success(), is_restored);
    }
}
