//! The operator procedures of `deploy/manual/` run as they stand there, passwords included.
//!
//! The tests read the shell blocks from the manual. They add what its prose asks for, and check
//! that the data is there afterwards. A new block in one of [`SECTIONS`] needs a place in a
//! procedure. [`examples`] runs the blocks that show their output.

mod blocks;
mod examples;
mod failover_group;
mod reference;
mod restore;
mod site;

use nix::sys::signal::Signal;

use self::{
    blocks::{BlockName, blocks_of},
    site::{CONFIG, ManualSite, PASSWORD},
};

const CLUSTER: &str = "cluster.md";
const RESIZE: &str = "cluster-resizing.md";
const REPLICAS: &str = "cluster-replicas.md";
const ZONES: &str = "cluster-zones.md";
const SENTINEL: &str = "replication.md";
const BACKUP: &str = "backup.md#Copy the data folder";
const MOVING_IN: &str = "moving-in-and-out.md#Move in from Redis";
const MOVING_OUT: &str = "moving-in-and-out.md#Move out";
const SECTIONS: [&str; 11] = [
    failover_group::SECTION,
    CLUSTER,
    RESIZE,
    REPLICAS,
    ZONES,
    restore::SECTION,
    SENTINEL,
    BACKUP,
    MOVING_IN,
    MOVING_OUT,
    "upgrade.md#Upgrade",
];

const CREATE_AND_RESIZE: [BlockName; 3] = [
    BlockName(CLUSTER, "--cluster create"),
    BlockName(RESIZE, "cluster rebalance"),
    BlockName(RESIZE, "cluster drain"),
];
const JOIN_AND_RECOVER: [BlockName; 3] = [
    BlockName(CLUSTER, "--cluster-join"),
    BlockName(restore::SECTION, "cluster recover"),
    BlockName(restore::SECTION, "CLUSTER MEET"),
];
const ADD_REPLICAS: [BlockName; 3] = [
    BlockName(REPLICAS, "ADDSLOTSRANGE"),
    BlockName(REPLICAS, "add-node"),
    BlockName(CLUSTER, "cluster transfer"),
];
const CREATE_IN_ZONES: [BlockName; 2] =
    [BlockName(ZONES, "--cluster-zone"), BlockName(ZONES, "--cluster create")];
const RUN_SENTINEL: [BlockName; 4] = [
    BlockName(SENTINEL, "eagle-node"),
    BlockName(SENTINEL, "REPLICAOF"),
    BlockName(SENTINEL, "sentinel monitor"),
    BlockName(SENTINEL, "SENTINEL FAILOVER"),
];
const FAIL_OVER: [BlockName; 3] =
    [RUN_SENTINEL[0], RUN_SENTINEL[1], BlockName(SENTINEL, "FAILOVER TO")];
const RESTORE: [BlockName; 1] = [BlockName(BACKUP, "eagle-node --dir")];
const IMPORT_FILES: [BlockName; 2] =
    [BlockName(MOVING_IN, "SHUTDOWN SAVE"), BlockName(MOVING_IN, "snapshot verify")];
const MOVE_IN: [BlockName; 3] = [
    BlockName(MOVING_IN, "REPLICAOF REDIS_HOST"),
    BlockName(MOVING_IN, "eagle-node compare"),
    BlockName(MOVING_IN, "REPLICAOF TAKE OVER"),
];
const MOVE_OUT: [BlockName; 2] =
    [BlockName(MOVING_OUT, "REPLICAOF EAGLEDB_HOST"), BlockName(MOVING_OUT, "CLIENT PAUSE")];
const PROCEDURES: [&[BlockName]; 12] = [
    &failover_group::PROCEDURE,
    &restore::PROCEDURE,
    &CREATE_AND_RESIZE,
    &JOIN_AND_RECOVER,
    &ADD_REPLICAS,
    &CREATE_IN_ZONES,
    &RUN_SENTINEL,
    &FAIL_OVER,
    &RESTORE,
    &IMPORT_FILES,
    &MOVE_IN,
    &MOVE_OUT,
];

/// The client command with the password, for the tests' own commands.
const CLI: &str = "redis-cli --no-auth-warning -a \"$PASSWORD\"";

fn is_listed(block: BlockName) -> bool {
    PROCEDURES.concat().contains(&block)
}

/// Gives hosts the configuration file of a cluster node, for `eagle-node cluster` and `systemctl`.
fn configure_cluster(site: &ManualSite, hosts: usize) {
    let text = format!("dir /var/lib/eagledb\nrequirepass {PASSWORD}\ncluster-enabled yes\n");
    (0..hosts).for_each(|host| site.configure(host, &text));
}

/// Writes 30 keys through a client. Some are in each third of the slots.
fn write_keys(site: &mut ManualSite, host: usize, cli: &str) {
    let replies = site.shell(host, &format!("seq 30 | sed 's/.*/SET key:& value:&/' | {cli}"));
    assert_eq!(replies.lines().filter(|line| *line == "OK").count(), 30, "{replies}");
}

/// How many of those keys a client finds.
fn count_keys(site: &mut ManualSite, host: usize, cli: &str) -> usize {
    let replies = site.shell(host, &format!("seq 30 | sed 's/.*/GET key:&/' | {cli}"));
    replies.lines().filter(|line| line.starts_with("value:")).count()
}

/// Waits until the number of keys on a host passes a comparison of `test`, such as `-eq 30`.
fn wait_for_keys(site: &mut ManualSite, host: usize, comparison: &str) {
    let code = format!("[ \"$({CLI} DBSIZE)\" {comparison} ] && echo has-keys");
    site.wait_for(host, &code, "has-keys");
}

/// Waits until the nodes on these hosts serve, and each knows all of them.
fn wait_for_cluster(site: &mut ManualSite, hosts: usize) {
    for host in 0..hosts {
        let info = format!("{CLI} CLUSTER INFO");
        site.wait_for(host, &info, &format!("cluster_known_nodes:{hosts}"));
        site.wait_for(host, &info, "cluster_state:ok");
    }
}

#[test]
fn each_block_belongs_to_a_procedure() {
    // Each name matches one block, and each block has a name.
    let names = PROCEDURES.concat();
    for section in SECTIONS {
        let of_section = names.iter().filter(|name| name.0 == section);
        let covered: Vec<String> = of_section.map(|name| name.text()).collect();
        for block in blocks_of(section) {
            assert!(covered.contains(&block), "no test runs this block of '{section}':\n{block}");
        }
    }
}

#[test]
#[ignore = "long: needs network namespaces"]
fn a_cluster_is_created_and_grows_and_shrinks() {
    // The fourth node gets a share of the keys, and gives it back.
    let mut site = ManualSite::new(4, &CREATE_AND_RESIZE);
    let ([create, grow, shrink], cli) = (CREATE_AND_RESIZE, format!("{CLI} -c"));
    configure_cluster(&site, 4);
    site.run(&[0, 1, 2], create);
    wait_for_cluster(&mut site, 3);
    write_keys(&mut site, 0, &cli);
    site.serve(3, &format!("eagle-node {CONFIG} --cluster-join 10.0.0.1:6379"));
    wait_for_cluster(&mut site, 4);
    site.run(&[0], grow);
    wait_for_keys(&mut site, 3, "-gt 0");
    assert_eq!(count_keys(&mut site, 0, &cli), 30);
    let id = site.shell(3, &format!("{CLI} CLUSTER MYID"));
    site.define("NODE", &id);
    site.run(&[3], shrink);
    wait_for_cluster(&mut site, 3);
    assert_eq!(count_keys(&mut site, 0, &cli), 30);
    site.finish();
}

#[test]
#[ignore = "long: needs network namespaces"]
fn a_cluster_is_created_in_three_zones() {
    // The nodes are listed zone by zone, so redis-cli puts one group into a single zone.
    let mut site = ManualSite::new(6, &CREATE_IN_ZONES);
    let [start, create] = CREATE_IN_ZONES;
    configure_cluster(&site, 6);
    for (zone, hosts) in [("a", [0, 1]), ("b", [2, 3]), ("c", [4, 5])] {
        site.define("ZONE", zone);
        site.run(&hosts, start);
    }
    site.run(&[0], create);
    site.finish();
}

#[test]
#[ignore = "long: needs network namespaces"]
fn a_cluster_forms_by_itself_and_is_recovered_without_a_majority() {
    // Three of five nodes are lost, one of them with slots. The two others keep their keys.
    let mut site = ManualSite::new(5, &JOIN_AND_RECOVER);
    let ([join, recover, meet], cli) = (JOIN_AND_RECOVER, format!("{CLI} -c"));
    configure_cluster(&site, 5);
    site.run(&[0, 1, 2, 3, 4], join);
    wait_for_cluster(&mut site, 5);
    write_keys(&mut site, 0, &cli);
    // redis-cli migrates slot by slot. This leaves it 200 to migrate instead of 2,730.
    let id = site.shell(1, &format!("{CLI} CLUSTER MYID"));
    site.shell(0, &format!("{CLI} CLUSTER MIGRATESLOTS SLOTSRANGE 0 2529 NODE {id}"));
    (0..2).for_each(|host| site.wait_for(host, &format!("{CLI} CLUSTER NODES"), " 2530-5460"));
    let lost: usize = site.shell(2, &format!("{CLI} DBSIZE")).parse().expect("a number");
    let voters = format!("eagle-node cluster status {CONFIG} | grep -c votes");
    (0..2).for_each(|host| site.wait_for(host, &voters, "5"));
    (2..5).for_each(|host| site.stop(host, Signal::SIGKILL));
    (0..2).for_each(|host| site.run(&[host], recover));
    site.run(&[0], meet);
    wait_for_cluster(&mut site, 2);
    assert_eq!(count_keys(&mut site, 0, &cli), 30 - lost);
    site.finish();
}

#[test]
#[ignore = "long: needs network namespaces"]
fn one_server_gets_replicas() {
    // They have the keys. Then one of them tries each subcommand, and so leaves the cluster.
    let mut site = ManualSite::new(3, &ADD_REPLICAS);
    let [first, add, subcommands] = ADD_REPLICAS;
    configure_cluster(&site, 3);
    site.run(&[0, 1, 2], first);
    wait_for_cluster(&mut site, 1);
    write_keys(&mut site, 0, CLI);
    site.run(&[0], add);
    (1..3).for_each(|host| wait_for_keys(&mut site, host, "-eq 30"));
    site.wait_for(2, &format!("eagle-node cluster status {CONFIG} | grep -c votes"), "3");
    site.run(&[2], subcommands);
    wait_for_cluster(&mut site, 2);
    assert_eq!(count_keys(&mut site, 0, CLI), 30);
    site.finish();
}

#[test]
#[ignore = "long: needs network namespaces"]
fn sentinel_fails_over_to_a_replica() {
    // The old primary replicates the new one, which has the keys.
    let mut site = ManualSite::new(1, &RUN_SENTINEL);
    let [servers, replicas, sentinels, failover] = RUN_SENTINEL;
    site.run(&[0], servers);
    for port in 7001..=7003 {
        site.wait_for(0, &format!("redis-cli -p {port} DBSIZE && echo is-up"), "is-up");
    }
    write_keys(&mut site, 0, "redis-cli -p 7001");
    for block in [replicas, sentinels, failover] {
        site.run(&[0], block);
    }
    site.wait_for(0, "redis-cli -p 7001 INFO replication", "master_link_status:up");
    let port = site.shell(0, "redis-cli -p 26001 SENTINEL GET-MASTER-ADDR-BY-NAME main | tail -1");
    assert_ne!(port, "7001");
    assert_eq!(count_keys(&mut site, 0, &format!("redis-cli -p {port}")), 30);
    site.finish();
}

#[test]
#[ignore = "long: needs network namespaces"]
fn a_planned_failover_swaps_the_roles() {
    // The old primary replicates the new one, which has the keys.
    let mut site = ManualSite::new(1, &FAIL_OVER);
    let [servers, replicas, failover] = FAIL_OVER;
    site.run(&[0], servers);
    for port in 7001..=7003 {
        site.wait_for(0, &format!("redis-cli -p {port} DBSIZE && echo is-up"), "is-up");
    }
    site.run(&[0], replicas);
    write_keys(&mut site, 0, "redis-cli -p 7001");
    site.run(&[0], failover);
    site.wait_for(0, "redis-cli -p 7001 INFO replication", "master_link_status:up");
    assert_eq!(site.shell(0, "redis-cli -p 7002 ROLE | head -1"), "master");
    assert_eq!(count_keys(&mut site, 0, "redis-cli -p 7002"), 30);
    site.finish();
}

#[test]
#[ignore = "long: needs network namespaces"]
fn a_backup_is_checked_and_restored() {
    // The backup is a copy of a stopped server's directory.
    let mut site = ManualSite::new(1, &RESTORE);
    site.serve(0, "eagle-node --dir /var/lib/eagledb");
    write_keys(&mut site, 0, "redis-cli");
    site.shell(0, "redis-cli SHUTDOWN");
    site.wait_for_exit(0);
    site.shell(0, "cp --archive /var/lib/eagledb backup && mkdir restored");
    site.define("BACKUP", "backup");
    site.define("DIR", "restored");
    site.run(&[0], RESTORE[0]);
    assert_eq!(count_keys(&mut site, 0, "redis-cli"), 30);
    site.finish();
}

#[test]
#[ignore = "long: needs network namespaces"]
fn the_files_of_redis_are_imported() {
    // Its snapshot passes the check, too.
    let mut site = ManualSite::new(1, &IMPORT_FILES);
    let [import, verify] = IMPORT_FILES;
    site.serve(0, "redis-server --dir /var/lib/redis");
    write_keys(&mut site, 0, "redis-cli");
    site.shell(0, "mkdir imported");
    site.define("DIR", "imported");
    site.run(&[0], import);
    assert_eq!(count_keys(&mut site, 0, "redis-cli"), 30);
    site.shell(0, "cp /var/lib/redis/dump.rdb .");
    site.run(&[0], verify);
    site.finish();
}

/// Starts Redis with a password on the second host.
fn start_redis(site: &mut ManualSite) {
    site.serve(1, "redis-server --dir /var/lib/redis --requirepass \"$PASSWORD\"");
    site.define("EAGLEDB_HOST", "10.0.0.1");
    site.define("REDIS_HOST", "10.0.0.2");
}

#[test]
#[ignore = "long: needs network namespaces"]
fn a_running_redis_is_replaced() {
    // A failover group has its keys, and takes writes.
    let mut site = ManualSite::new(4, &MOVE_IN);
    start_redis(&mut site);
    write_keys(&mut site, 1, CLI);
    let group = "--failover-group main --cluster-join 10.0.0.1:6379 10.0.0.3:6379 10.0.0.4:6379";
    for host in [0, 2, 3] {
        let options = "--requirepass \"$PASSWORD\" --primary-port 6380";
        site.serve(host, &format!("eagle-node --dir /var/lib/eagledb {options} {group}"));
    }
    let cli = format!("{CLI} -p 6380");
    site.wait_for(0, &format!("{cli} INFO replication"), "eagle_replicas_in_sync:2");
    MOVE_IN.into_iter().for_each(|block| site.run(&[0], block));
    assert_eq!(count_keys(&mut site, 0, &cli), 30);
    write_keys(&mut site, 0, &cli);
    site.finish();
}

#[test]
#[ignore = "long: needs network namespaces"]
fn redis_replaces_a_running_server() {
    // Redis has the keys, and takes writes.
    let mut site = ManualSite::new(2, &MOVE_OUT);
    start_redis(&mut site);
    site.serve(0, "eagle-node --dir /var/lib/eagledb --requirepass \"$PASSWORD\"");
    write_keys(&mut site, 0, CLI);
    MOVE_OUT.into_iter().for_each(|block| site.run(&[0], block));
    assert_eq!(count_keys(&mut site, 1, CLI), 30);
    write_keys(&mut site, 1, CLI);
    site.finish();
}
