//! Tests the ways in which clients find the primary of a failover group.
//!
//! | module | contents |
//! | --- | --- |
//! | `forwarding` | how a forwarded connection ends, also under faults |
//! | `primary_port` | forwarding, TLS, and what the primary knows of a forwarded client |
//! | `sentinel_port` | events, logins and limits. `peers/failover_group` compares the replies |
//! | `status` | `/primary`, and the replicas' lag and the degraded state on the admin port |

mod forwarding;
mod primary_port;
mod sentinel_port;
mod status;

use std::{io, net::SocketAddr};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text, group_ports::call_once, process::run_eagledb, raw_client::RawClient,
    wait::wait_for,
};

/// Sends a request whose arguments are separated by spaces, and returns the reply as text. The
/// elements of an array are separated by spaces too.
pub(crate) fn call(client: &mut RawClient, request: &str) -> String {
    flatten(&client.call(&request.split(' ').collect::<Vec<_>>()))
}

/// Repeats a request on new connections until its reply contains this text.
#[track_caller]
fn wait_for_reply(server: SocketAddr, request: &str, wanted: &str) {
    let args: Vec<&str> = request.split(' ').collect();
    wait_for(|| {
        let reply = flatten(&call_once(server, &args).map_err(|error| error.to_string())?);
        if reply.contains(wanted) { Ok(()) } else { Err(reply) }
    });
}

fn flatten(value: &RespValue) -> String {
    match value {
        RespValue::Array(items) => items.iter().map(flatten).collect::<Vec<_>>().join(" "),
        RespValue::Integer(number) => number.to_string(),
        other => text(other),
    }
}

/// Asserts that the server closes the connection, after any further replies.
fn assert_closes(client: &mut RawClient) {
    let error = std::iter::repeat_with(|| client.reply()).find_map(Result::err).expect("an end");
    let kinds = [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset];
    assert!(kinds.contains(&error.kind()), "{error}");
}

#[test]
fn settings_that_cannot_work_are_refused() {
    // The ports need a group, must be free, and forward no TLS client unencrypted.
    let dir = tempfile::tempdir().expect("a directory");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = taken.local_addr().expect("an address").port();
    let [port, bus] = [(); 2].map(|()| eagle_tests::ports::free_port());
    let group = format!("--failover-group main --cluster-port {bus}");
    for (flags, expected) in [
        (format!("--sentinel-port {taken}"), "failover-group"),
        (format!("--primary-port {taken} --cluster-enabled yes"), "failover-group"),
        (format!("{group} --primary-port {taken} --tls-port 1"), "tls-cluster"),
        (format!("{group} --sentinel-port {taken} --replica-announced no"), "lists all replicas"),
        (format!("{group} --primary-port {taken}"), "cannot be listened on"),
        (format!("{group} --sentinel-port {port}"), "cannot be listened on"),
    ] {
        let flags = format!("--port {port} --bind 127.0.0.1 --shards 1 {flags} --dir");
        let args: Vec<&str> = flags.split(' ').chain(dir.path().to_str()).collect();
        let (code, output) = run_eagledb(&args);
        assert!(code != 0 && output.contains(expected), "{flags}: {output}");
    }
}
