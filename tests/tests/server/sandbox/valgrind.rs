//! The server runs under Valgrind's memory checker.

use std::{thread, time::Duration};

use eagle_tests::{cluster::text, process::ServerProcess, raw_client::RawClient, wait::TIMEOUT};

use super::RestrictedServer;

#[test]
#[ignore = "long: needs Valgrind"]
fn the_memory_checker_finds_no_error_in_a_server_that_works_and_idles() {
    // Valgrind is slow to reserve a large address space, and does not see what io_uring writes.
    let valgrind =
        RestrictedServer::new("ulimit -v 8000000; prefix='valgrind -q --error-exitcode=9'");
    let options = ["--shards", "2", "--io-backend", "epoll", "--pool-size-max", "64mb"];
    let mut server = ServerProcess::start(&valgrind.path(), &options);
    let mut conn = RawClient::connect(server.address());
    conn.run_pipeline(["MSET a 1 b 2", "HSET hash field value", "EVAL return(1) 0", "SAVE"]);
    // An idle core releases its buffers.
    thread::sleep(Duration::from_secs(15));
    assert_eq!(text(&conn.call(&["GET", "b"])), "2");
    server.signal("TERM");
    assert!(server.wait(TIMEOUT).expect("it ends").success(), "{}", server.log());
}
