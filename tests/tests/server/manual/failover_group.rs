//! The procedure of the manual that turns one server with data into a failover group.

use nix::sys::signal::Signal;

use super::{CLI, blocks::BlockName, count_keys, site::ManualSite, write_keys};

pub(super) const SECTION: &str = "failover-groups.md";
pub(super) const PROCEDURE: [BlockName; 3] = [
    BlockName(SECTION, "--failover-group"),
    BlockName(SECTION, "GET-MASTER-ADDR-BY-NAME"),
    BlockName(SECTION, "SENTINEL FAILOVER"),
];

#[test]
#[ignore = "long: needs network namespaces"]
fn one_server_with_data_becomes_a_group() {
    // Its keys are found through each host, also after a failover and without the first one.
    let mut site = ManualSite::new(3, &PROCEDURE);
    let ([start, look_up, fail_over], cli) = (PROCEDURE, format!("{CLI} -p 6380 -n 3"));
    site.serve(0, "eagle-node --dir /var/lib/eagledb");
    write_keys(&mut site, 0, "redis-cli -n 3");
    site.stop(0, Signal::SIGTERM);
    site.run(&[0, 1, 2], start);
    for host in 0..3 {
        let quorum = format!("{CLI} -p 26379 SENTINEL CKQUORUM main");
        site.wait_for(host, &quorum, "OK 3 usable");
    }
    site.run(&[1], look_up);
    site.run(&[2], fail_over);
    site.wait_for(0, &format!("{CLI} ROLE || true"), "slave");
    site.stop(0, Signal::SIGTERM);
    for host in [1, 2] {
        site.wait_for(host, &format!("{cli} GET key:1"), "value:1");
        assert_eq!(count_keys(&mut site, host, &cli), 30);
    }
    site.finish();
}
