//! Restores a cluster node, and then its whole group, from a backup as the manual describes.

use nix::sys::signal::Signal;

use super::{
    ADD_REPLICAS, CLI,
    blocks::BlockName,
    configure_cluster, count_keys,
    site::{CONFIG, ManualSite},
    wait_for_cluster, wait_for_keys, write_keys,
};

pub(super) const SECTION: &str = "cluster-restore.md";
pub(super) const PROCEDURE: [BlockName; 2] =
    [BlockName(SECTION, "cp --archive"), BlockName(SECTION, "TAKEOVER")];

fn start(site: &mut ManualSite, host: usize) {
    site.serve(host, &format!("eagle-node {CONFIG}"));
}

/// Waits until some node is the primary of two replicas in sync.
fn wait_for_replicas(site: &mut ManualSite) {
    let all = format!("for host in 1 2 3; do {CLI} -h 10.0.0.$host INFO replication; done");
    site.wait_for(0, &all, "eagle_replicas_in_sync:2");
    wait_for_cluster(site, 3);
}

#[test]
#[ignore = "long: needs network namespaces"]
fn a_node_and_then_its_group_are_restored() {
    // The keys are removed after the backup. One restored node does not bring them back.
    let mut site = ManualSite::new(3, &PROCEDURE);
    let ([restore, take_over], cli) = (PROCEDURE, format!("{CLI} -c"));
    configure_cluster(&site, 3);
    site.run(&[0, 1, 2], ADD_REPLICAS[0]);
    wait_for_cluster(&mut site, 1);
    write_keys(&mut site, 0, CLI);
    site.run(&[0], ADD_REPLICAS[1]);
    site.wait_for(2, &format!("eagle-node cluster status {CONFIG} | grep -c votes"), "3");
    site.stop(0, Signal::SIGTERM);
    site.shell(0, "cp --archive /var/lib/eagledb backup");
    site.define("BACKUP", "backup");
    start(&mut site, 0);
    wait_for_replicas(&mut site);
    site.shell(0, &format!("seq 30 | sed 's/.*/DEL key:&/' | {cli}"));

    site.run(&[0], restore);
    wait_for_replicas(&mut site);
    site.wait_for(0, &format!("{CLI} INFO replication"), "master_link_status:up");
    wait_for_keys(&mut site, 0, "-eq 0");

    (0..3).for_each(|host| site.stop(host, Signal::SIGTERM));
    // The procedure begins by stopping the node. Alone, it has no majority and changes nothing.
    start(&mut site, 0);
    site.run(&[0], restore);
    for host in 1..3 {
        site.shell(host, "find /var/lib/eagledb -mindepth 1 ! -name nodes.conf -delete");
        start(&mut site, host);
    }
    let status = format!("eagle-node cluster status {CONFIG}");
    site.wait_for(0, &format!("{status} | grep -cE '^leader +[0-9a-f]{{40}}'"), "1");
    site.run(&[0], take_over);
    wait_for_replicas(&mut site);
    assert_eq!(count_keys(&mut site, 1, &cli), 30);
    site.finish();
}
