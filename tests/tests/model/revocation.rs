//! Changes a user while its commands wait for keys, or while its transaction runs.

use eagle_node::origin::ConnId;
use eagle_tests::{
    cluster::text,
    seeds,
    sim::{SimNode, SimParams},
};

type ClientConn = (usize, ConnId);

/// A script that runs until somebody subscribes to `stop`.
const SLOW_SCRIPT: &str =
    "EVAL \"while redis.call('PUBLISH', 'stop', '') == 0 do for i = 1, 50000 do end end\"";

/// A node with an administrator, and a client of the user `app`, who may do everything.
struct TwoClients {
    sim: SimNode,
    admin: ClientConn,
    app: ClientConn,
}

impl TwoClients {
    fn new(seed: u64) -> Self {
        let mut sim = SimNode::new(SimParams {
            cores: 1 + seed as u16 % 4,
            delay_max: seed % 5,
            ..SimParams::random(seed)
        });
        let [admin, app] = [(); 2].map(|()| {
            let core = sim.rng.usize(..sim.cores.len());
            sim.connect(core)
        });
        let mut node = Self { sim, admin, app };
        node.call("ACL SETUSER app on nopass ~* &* +@all");
        node.sim.request(app, &["HELLO", "3", "AUTH", "app", "any"]);
        node.sim.clear_received(app);
        node
    }

    fn call(&mut self, line: &str) -> String {
        text(&self.sim.request(self.admin, &Vec::from_iter(line.split(' '))))
    }

    /// Sends requests that are separated by semicolons, and lets them get as far as they can.
    fn start(&mut self, client: ClientConn, requests: &str) {
        let bytes = format!("{}\r\n", requests.replace("; ", "\r\n"));
        self.sim.deliver_in_turn(client, bytes.as_bytes());
        self.sim.run_until(40, |_| false);
    }

    /// Lets a script lock the keys `a` to `z`.
    fn lock_keys(&mut self) {
        let (holder, keys) = (self.sim.connect(0), ('a'..='z').flat_map(|key| [' ', key]));
        self.start(holder, &format!("{SLOW_SCRIPT} 26{}", String::from_iter(keys)));
    }

    /// Ends the script, and returns all that the client of `app` gets.
    fn finish(&mut self) -> String {
        let subscriber = self.sim.connect(0);
        self.sim.request(subscriber, &["SUBSCRIBE", "stop"]);
        let app = self.app;
        self.sim.send(app, b"QUIT\r\n");
        assert!(self.sim.run_until(20_000, |sim| sim.connection(app).closed));
        String::from_utf8_lossy(&self.sim.connection(app).received).into_owned()
    }
}

#[test]
fn a_waiting_command_gets_the_permissions_of_the_time_when_it_runs() {
    // Each case has a rule that forbids it. A change of another permission must not affect it.
    let cases = [
        ("GET a", "-get"),
        ("SET a new", "resetkeys"),
        ("BLPOP l 0", "resetkeys"),
        ("BLPOP k l 0", "resetkeys ~l"),
        ("MGET a b c d", "resetkeys ~a"),
        ("MSET a new b new c new", "-mset"),
        ("RENAME a y", "-rename"),
        ("SCAN 0 COUNT 1", "-scan"),
        ("KEYS *", "-keys"),
        ("RANDOMKEY", "-randomkey"),
        ("SORT l BY nosort GET a", "-sort"),
        ("EVAL return(1) 1 a", "-eval"),
        ("EVAL \"return redis.call('GET', 'a')\" 1 a", "-get"),
        ("MULTI; GET a; EXEC", "-get"),
        ("MULTI; GET a; GET b; GET c; EXEC", "-get"),
    ];
    for seed in seeds(0..12) {
        for (requests, rule) in cases {
            for is_denied in [true, false] {
                let mut node = TwoClients::new(seed);
                node.call("MSET a old b old");
                node.call("RPUSH l item");
                node.lock_keys();
                node.start(node.app, requests);
                node.call(&format!("ACL SETUSER app {}", if is_denied { rule } else { "-lpos" }));
                let replies = node.finish();
                let context = format!("seed {seed}: {requests}: {replies}");
                let is_refused = replies.contains("NOPERM") || replies.contains("ACL failure");
                assert_eq!(is_refused, is_denied, "{context}");
                assert_eq!(node.call("ACL LOG") != "Array([])", is_denied, "{context}");
                if is_denied {
                    assert_eq!([node.call("GET a"), node.call("LINDEX l 0")], ["old", "item"]);
                }
            }
        }
    }
}

#[test]
fn a_read_that_is_on_its_way_to_the_shards_is_checked_again() {
    // It finds no lock there, but may wait for the disk.
    for seed in seeds(0..12).filter(|seed| seed % 4 > 0) {
        let mut node = TwoClients::new(seed);
        node.sim.deliver(node.app, b"MGET a b c d e f g h\r\n");
        node.start(node.admin, "ACL SETUSER app -mget");
        assert!(node.finish().starts_with("-NOPERM"), "seed {seed}");
    }
}

#[test]
fn a_search_that_is_in_flight_is_checked_again() {
    // The shards run it once the keys are unlocked. The loss of another permission does not count.
    for seed in seeds(0..12) {
        for search in ["FT.SEARCH index *", "FT.AGGREGATE index * LOAD 1 @text"] {
            for (rule, is_denied) in [("-@search", true), ("resetkeys ~b", true), ("-lpos", false)]
            {
                let mut node = TwoClients::new(seed);
                node.call("FT.CREATE index SCHEMA text TAG");
                node.call("HSET a text secret");
                node.lock_keys();
                node.start(node.app, search);
                node.call(&format!("ACL SETUSER app {rule}"));
                let replies = node.finish();
                let outcome = (replies.starts_with("-NOPERM"), replies.contains("secret"));
                assert_eq!(outcome, (is_denied, !is_denied), "seed {seed}: {search}: {replies}");
            }
        }
    }
}

#[test]
fn a_new_password_ends_the_wait_of_a_client_without_a_login() {
    // It has connected while there was a password, and so is not logged in, as in Redis.
    for seed in seeds(0..12) {
        let mut node = TwoClients::new(seed);
        node.call("CONFIG SET requirepass first");
        node.app = node.sim.connect(0);
        node.call("ACL SETUSER default nopass");
        node.start(node.app, "BLPOP list 0");
        node.call("CONFIG SET requirepass second");
        node.call("RPUSH list item");
        assert!(node.finish().starts_with("-NOAUTH"), "seed {seed}");
        assert_eq!(node.call("LINDEX list 0"), "item", "seed {seed}");
    }
}

#[test]
fn the_deletion_of_documents_ends_with_its_permission() {
    // It takes many turns.
    for seed in seeds(0..4) {
        let mut node = TwoClients::new(seed);
        node.call("FT.CREATE index SCHEMA n NUMERIC");
        for first in (0..12_000).step_by(500) {
            let script = format!("for\ti={first},{first}+499\tdo\tredis.call('HSET',i,'n',1)end");
            node.call(&format!("EVAL {script} 0"));
        }
        node.sim.deliver_in_turn(node.app, b"FT.DROPINDEX index DD\r\n");
        node.call("ACL SETUSER app -ft.dropindex");
        assert!(node.finish().starts_with("-NOPERM"), "seed {seed}");
        assert_ne!(node.call("DBSIZE"), "Integer(0)", "seed {seed}");
    }
}

#[test]
fn a_revoked_administrator_does_not_undo_its_revocation() {
    // Its command runs before its core has loaded the change.
    for seed in seeds(0..12) {
        let mut node = TwoClients::new(seed);
        node.sim.deliver(node.admin, b"ACL SETUSER app -@all\r\n");
        node.start(node.app, "ACL SETUSER app +@all");
        assert!(node.call("ACL DRYRUN app PING").contains("no permissions"), "seed {seed}");
    }
}

#[test]
fn a_running_transaction_changes_no_users_once_it_has_lost_that_permission() {
    // The loss of another permission does not concern it.
    let cases = [
        ("ACL SETUSER new", "-acl|setuser"),
        ("ACL SETUSER app on -lpos", "off"),
        ("ACL DELUSER old", "-acl|deluser"),
        ("CONFIG SET requirepass new", "-config"),
        ("CONFIG SET requirepass new tcp-keepalive 9", "-config"),
    ];
    for seed in seeds(0..12) {
        for (change, rule) in cases {
            for (rule, is_refused) in [(rule, true), ("-acl|load", false)] {
                let mut node = TwoClients::new(seed);
                node.call("ACL SETUSER old");
                node.start(node.app, &format!("MULTI; {SLOW_SCRIPT} 0; {change}; EXEC"));
                node.call(&format!("ACL SETUSER app {rule}"));
                let before = node.call("ACL LIST");
                let replies = node.finish();
                assert_eq!(replies.contains("was changed"), is_refused, "seed {seed}: {replies}");
                assert_eq!(node.call("ACL LIST") == before, is_refused, "seed {seed}: {change}");
            }
        }
    }
}

#[test]
fn a_running_transaction_does_not_undo_a_lockout_after_its_login_was_lost() {
    // As in Redis, a lost login alone does not stop the connection.
    for seed in seeds(0..12) {
        for lockout in ["PING", "ACL SETUSER app off", "CLIENT KILL USER app"] {
            let mut node = TwoClients::new(seed);
            node.call("ACL SETUSER app resetpass >new");
            node.start(
                node.app,
                &format!("MULTI; {SLOW_SCRIPT} 1 a; ACL SETUSER app on >own; EXEC"),
            );
            node.call(lockout);
            let before = node.call("ACL LIST");
            let subscriber = node.sim.connect(0);
            node.sim.request(subscriber, &["SUBSCRIBE", "stop"]);
            // It waits for the transaction's locks.
            node.call("FLUSHALL");
            assert_eq!(node.call("ACL LIST") == before, lockout != "PING", "{seed}: {lockout}");
        }
    }
}

#[test]
fn a_transaction_that_changes_its_own_user_goes_on_with_the_new_permissions() {
    // As in Redis.
    for seed in seeds(0..12) {
        let mut node = TwoClients::new(seed);
        let requests = "MULTI; ACL SETUSER app -get; GET a; ACL SETUSER app +get; GET a; EXEC";
        node.start(node.app, requests);
        let denial = "-NOPERM User app has no permissions to run the 'get' command";
        let (replies, end) = (node.finish(), format!("{denial}\r\n+OK\r\n_\r\n+OK\r\n"));
        assert!(replies.ends_with(&end), "seed {seed}: {replies}");
    }
}

#[test]
fn a_denied_command_does_not_affect_those_that_wait_with_it() {
    // Pipelined commands of several shards lock their keys together.
    for seed in seeds(0..12) {
        let mut node = TwoClients::new(seed);
        node.lock_keys();
        node.start(node.app, "MSET a 1 b 1 c 1; MSET d 2 e 2 f 2; MSET g 3 h 3 i 3");
        node.call("ACL SETUSER app resetkeys ~[a-c] ~[g-i]");
        let replies = node.finish();
        assert!(replies.starts_with("+OK\r\n-NOPERM") && replies.ends_with("\n+OK\r\n+OK\r\n"));
        let values = ["a", "d", "e", "f", "i"].map(|key| node.call(&format!("GET {key}")));
        assert_eq!(values, ["1", "Null", "Null", "Null", "3"], "seed {seed}");
    }
}

#[test]
fn a_command_keeps_the_permissions_that_a_later_one_of_its_client_removes() {
    // The client has sent them in this order, and may also have logged in as another user.
    for seed in seeds(0..12) {
        for later in ["ACL SETUSER app -set", "AUTH weak any"] {
            let mut node = TwoClients::new(seed);
            node.call("ACL SETUSER weak on nopass");
            node.lock_keys();
            node.start(node.app, &format!("SET a new; {later}"));
            node.call("ACL SETUSER other");
            assert_eq!(node.finish(), "+OK\r\n".repeat(3), "seed {seed}: {later}");
        }
    }
}

#[test]
fn a_transaction_starts_no_feed_with_permissions_that_its_user_has_lost() {
    // It is closed after its reply. The loss of another permission does not concern it.
    for seed in seeds(0..12) {
        for (rule, is_closed) in [("-client", true), ("-lpos", false)] {
            let mut node = TwoClients::new(seed);
            let requests = format!("MULTI; {SLOW_SCRIPT} 1 a; CLIENT TRACKING ON BCAST; EXEC");
            node.start(node.app, &format!("{requests}; ECHO open"));
            node.call(&format!("ACL SETUSER app {rule}"));
            let replies = node.finish();
            assert!(replies.contains("*2\r\n_\r\n+OK"), "seed {seed}: {replies}");
            assert_eq!(!replies.contains("open"), is_closed, "seed {seed}: {replies}");
        }
    }
}
