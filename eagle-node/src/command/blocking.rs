//! Tests of blocking commands: what blocked clients receive, in which order, and what they must not
//! pop.

use super::trial::{Client, Trial};
use crate::config::Config;

const WRONG_TYPE: &str = "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n";

/// Connects a client and sends a request that blocks.
fn wait(trial: &mut Trial, core: usize, request: &str) -> Client {
    let client = trial.connect(core);
    assert_eq!(trial.ask(client, request), "", "{request} waits");
    client
}

/// A reply to `BLPOP`.
fn popped(key: &str, item: &str) -> String {
    format!("*2\r\n${}\r\n{key}\r\n${}\r\n{item}\r\n", key.len(), item.len())
}

#[test]
fn keys_of_other_types_are_none_that_clients_wait_for() {
    // The client stays blocked while the core continues, and is served once a key has the right
    // type. With two cores, keys a and c are on one, b and d on the other.
    for cores in [1, 2] {
        for (waits, wrong, right, reply) in [
            ("BLPOP a 0", "SET a v", "RPUSH a x", popped("a", "x")),
            ("BRPOP a b 0", "ZADD a 1 m", "RPUSH b x", popped("b", "x")),
            ("BLMPOP 0 2 a b LEFT", "HSET b f v", "RPUSH a x", {
                "*2\r\n$1\r\na\r\n*1\r\n$1\r\nx\r\n".to_owned()
            }),
            ("BLMOVE a b LEFT LEFT 0", "SADD a v", "RPUSH a x", "$1\r\nx\r\n".to_owned()),
            ("BZPOPMIN a b 0", "RPUSH a x", "ZADD a 1 m", {
                "*3\r\n$1\r\na\r\n$1\r\nm\r\n$1\r\n1\r\n".to_owned()
            }),
            ("XREAD BLOCK 0 STREAMS a b 0 0", "SET a v", "XADD a 1-1 f v", {
                "*1\r\n*2\r\n$1\r\na\r\n*1\r\n*2\r\n$3\r\n1-1\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n"
                    .to_owned()
            }),
        ] {
            let mut trial = Trial::new(cores, Config::default());
            let other = trial.connect(0);
            let client = wait(&mut trial, 0, waits);
            for request in [wrong, "SET e v", "DEL a b", wrong] {
                assert!(!trial.ask(other, request).is_empty(), "{request} while {waits}");
                assert_eq!(trial.read(client), "", "{waits} | {request}");
            }
            trial.ask(other, "DEL a b");
            trial.ask(other, right);
            assert_eq!(trial.read(client), reply, "{waits} | {right} on {cores} cores");
            assert_eq!(trial.questions(), 0);
        }
    }
}

#[test]
fn a_client_that_claims_gets_an_entry_as_soon_as_it_is_idle() {
    // Another consumer has read the entry and never acknowledges it. The entry becomes claimable
    // after the idle time, or when that consumer releases it. Tested with streams on one core and
    // on two.
    for (cores, streams) in [(1, "s >"), (2, "s >"), (2, "s t > >")] {
        for gives_back in [false, true] {
            let mut trial = Trial::new(cores, Config::default());
            let other = trial.connect(0);
            for stream in ["s", "t"] {
                trial.ask(other, &format!("XGROUP CREATE {stream} g $ MKSTREAM"));
            }
            let request = format!("XREADGROUP GROUP g b BLOCK 0 CLAIM 500 STREAMS {streams}");
            // The client blocks before any entry exists.
            let client = wait(&mut trial, usize::from(cores) - 1, &request);
            let taker = wait(&mut trial, 0, "XREADGROUP GROUP g a BLOCK 0 STREAMS s >");
            trial.ask(other, "XADD s 1-1 f v");
            assert!(trial.read(client).contains("1-1"), "a new entry is for the first");
            trial.ask(other, "XADD s 2-1 f v");
            assert!(trial.read(taker).contains("2-1"));
            assert_eq!(trial.ask(other, "XACK s g 1-1"), ":1\r\n");
            assert_eq!(trial.ask(client, &request), "");
            trial.advance(499);
            trial.tick();
            assert_eq!(trial.read(client), "", "{cores} cores, {streams}: too early");
            if gives_back {
                assert_eq!(trial.ask(other, "XNACK s g FAIL IDS 1 2-1"), ":1\r\n");
            } else {
                trial.advance(1);
                trial.tick();
            }
            let claimed = trial.read(client);
            assert!(claimed.contains("2-1"), "{cores} cores, {streams}, {gives_back}: {claimed}");
            assert!(trial.ask(other, "XPENDING s g").contains("$1\r\nb\r\n"));
        }
    }
}

#[test]
fn a_client_whose_item_has_no_place_gets_an_error() {
    // The item goes to the next client.
    for cores in [1, 2] {
        for target in ["b", "c"] {
            let mut trial = Trial::new(cores, Config::default());
            let other = trial.connect(0);
            trial.ask(other, &format!("SET {target} v"));
            let mover = wait(&mut trial, 0, &format!("BRPOPLPUSH a {target} 0"));
            let next = wait(&mut trial, 0, "BLPOP a 0");
            assert_eq!(trial.ask(other, "RPUSH a x"), ":1\r\n");
            assert_eq!(trial.read(mover), WRONG_TYPE);
            assert_eq!(trial.read(next), popped("a", "x"));
        }
    }
}

#[test]
fn clients_are_served_in_the_order_in_which_they_came() {
    // This also holds when only some clients block on keys of several cores. An item that one
    // client moves is served to the next.
    for cores in [1, 2, 5] {
        let mut trial = Trial::new(cores, Config::default());
        let other = trial.connect(0);
        let waits = ["BLPOP a b 0", "BLPOP b 0", "BLPOP d c b a 0", "BRPOP b 0", "BLPOP a b c 0"];
        let clients: Vec<Client> = waits
            .iter()
            .enumerate()
            .map(|(at, request)| wait(&mut trial, at % usize::from(cores), request))
            .collect();
        for (item, client) in clients.iter().enumerate() {
            assert_eq!(trial.ask(other, &format!("RPUSH b {item}")), ":1\r\n");
            assert_eq!(trial.read(*client), popped("b", &item.to_string()), "{}", waits[item]);
        }
        let chain = ["BLMOVE a b LEFT LEFT 0", "BLMOVE b c LEFT LEFT 0", "BLPOP c 0"];
        let chain = chain.map(|request| wait(&mut trial, 0, request));
        trial.ask(other, "RPUSH a x");
        let replies = chain.map(|client| trial.read(client));
        assert_eq!(replies, ["$1\r\nx\r\n", "$1\r\nx\r\n", &popped("c", "x")]);
        assert_eq!(trial.ask(other, "EXISTS a b c d"), ":0\r\n");
        assert!(trial.ask(other, "INFO clients").contains("\r\nblocked_clients:0\r\n"));
    }
}

#[test]
fn readers_of_a_group_hear_when_it_goes() {
    // The group goes when the stream is removed, overwritten with another type or expires.
    // Rewinding a group serves no client until the next entry arrives.
    const GONE: &str = "-NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP \
                        option\r\n";
    for cores in [1, 2] {
        for (request, reply) in [
            ("DEL s", GONE),
            ("SET s v", WRONG_TYPE),
            ("RENAME s t", GONE),
            ("MOVE s 1", GONE),
            ("SWAPDB 0 1", GONE),
            ("FLUSHALL", GONE),
            ("XGROUP DESTROY s g", GONE),
            ("PEXPIRE s 50", GONE),
        ] {
            let mut trial = Trial::new(cores, Config::default());
            let other = trial.connect(0);
            trial.ask(other, "XADD s 1-1 f v");
            trial.ask(other, "XGROUP CREATE s g $");
            let reader = wait(&mut trial, 0, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >");
            trial.ask(other, "XGROUP SETID s g 0");
            assert_eq!(trial.read(reader), "");
            trial.ask(other, request);
            trial.advance(100);
            trial.tick();
            assert_eq!(trial.read(reader), reply, "{request} on {cores} cores");
        }
    }
}

#[test]
fn a_client_takes_nothing_that_its_user_has_lost() {
    // The client gets the error when an item arrives, and the item remains for the next client. A
    // client whose user was deleted is closed at once.
    for cores in [1, 2] {
        for request in ["BLPOP a 0", "BLPOP a b 0", "BLMOVE a b LEFT LEFT 0"] {
            let mut trial = Trial::new(cores, Config::default());
            let other = trial.connect(0);
            trial.ask(other, "ACL SETUSER bob on nopass ~* &* +@all");
            let [loses, keeps, goes] = [(); 3].map(|()| {
                let client = trial.connect(0);
                assert_eq!(trial.ask(client, "AUTH bob x"), "+OK\r\n");
                client
            });
            assert_eq!(trial.ask(loses, request), "");
            trial.ask(other, "ACL SETUSER bob resetkeys ~b");
            assert_eq!(trial.read(loses), "", "it waits on");
            assert_eq!(trial.ask(keeps, "BLPOP b 0"), "");
            trial.ask(other, "RPUSH a x");
            assert_eq!(trial.read(loses), "-NOPERM No permissions to access a key\r\n");
            assert_eq!(trial.ask(other, "LRANGE a 0 -1"), "*1\r\n$1\r\nx\r\n");
            assert!(trial.ask(other, "ACL LOG").contains("$3\r\nbob\r\n"));
            let stats = trial.ask(other, "INFO commandstats");
            let name = request.split(' ').next().unwrap().to_lowercase();
            let line = stats.lines().find(|line| line.starts_with(&format!("cmdstat_{name}:")));
            assert!(line.is_some_and(|line| line.contains(",rejected_calls=1,")), "{stats}");
            trial.ask(other, "ACL SETUSER bob ~*");
            assert_eq!(trial.ask(goes, "BLPOP c 0"), "");
            trial.ask(other, "ACL DELUSER bob");
            assert!(trial.is_closed(keeps) && trial.is_closed(goes));
            trial.ask(other, "RPUSH c x");
            assert_eq!(trial.ask(other, "LLEN c"), ":1\r\n");
        }
    }
}

#[test]
fn nothing_is_taken_for_a_client_that_was_killed() {
    // The item remains, whether the client blocked on keys of one core or of two.
    for request in ["BLPOP a 0", "BLPOP b 0", "BLPOP a b 0"] {
        let mut trial = Trial::new(2, Config::default());
        let other = trial.connect(0);
        wait(&mut trial, 1, request);
        assert_eq!(trial.ask(other, "CLIENT KILL SKIPME yes"), ":1\r\n");
        trial.ask(other, "RPUSH a x");
        trial.ask(other, "RPUSH b x");
        assert_eq!(trial.ask(other, "EXISTS a b"), ":2\r\n");
        assert!(trial.ask(other, "INFO clients").contains("\r\nblocked_clients:0\r\n"));
    }
}

#[test]
fn waits_end_when_the_server_follows_another() {
    // Blocked clients get an error and are closed; they pop nothing that arrives later. Clients
    // that block afterwards are served by the replica.
    const LINE: &str = "-UNBLOCKED force unblock from blocking operation, instance state changed \
                        (master -> replica?)\r\n";
    let mut trial = Trial::new(2, Config::default());
    let other = trial.connect(0);
    let requests =
        ["BLPOP a 0", "BLPOP b 0", "BLPOP a b 0", "XREAD BLOCK 0 STREAMS s $", "WAIT 1 0"];
    let clients: Vec<Client> = requests
        .iter()
        .flat_map(|request| [0, 1].map(|core| (core, request)))
        .map(|(core, request)| wait(&mut trial, core, request))
        .collect();
    assert_eq!(trial.ask(other, "REPLICAOF 127.0.0.1 1"), "+OK\r\n");
    for client in clients {
        assert_eq!(trial.read(client), LINE);
        assert!(trial.is_closed(client));
    }
    let primary = trial.enter(0);
    trial.ask(primary, "RPUSH a x");
    let reader = wait(&mut trial, 1, "XREAD BLOCK 0 STREAMS s $");
    trial.ask(primary, "XADD s 1-1 f v");
    assert!(trial.read(reader).starts_with("*1\r\n"));
    assert_eq!(trial.ask(other, "LLEN a"), ":1\r\n");
    assert!(trial.ask(other, "INFO clients").contains("\r\nblocked_clients:0\r\n"));
}

#[test]
fn a_wait_is_one_command_in_logs_and_statistics() {
    // The slow log has the blocked command and its duration, besides the command that unblocked it.
    // MONITOR shows the command when it starts to block.
    for cores in [1, 2] {
        for request in ["BLPOP a 0", "BLPOP a b 0"] {
            let config = Config { slowlog_slower_than_us: 0, ..Config::default() };
            let mut trial = Trial::new(cores, config);
            let (other, watcher) = (trial.connect(0), trial.connect(0));
            trial.ask(other, "CONFIG SET notify-keyspace-events KEA");
            trial.ask(watcher, "MONITOR");
            let client = wait(&mut trial, usize::from(cores) - 1, request);
            trial.ask(other, "RPUSH a x");
            assert_eq!(trial.read(client), popped("a", "x"));
            let shown = trial.read(watcher);
            let place = |word: &str| shown.find(&format!("\"{word}\"")).expect("it is shown");
            assert!(place("BLPOP") < place("RPUSH") && shown.matches("BLPOP").count() == 1);
            let log = trial.ask(other, "SLOWLOG GET -1");
            assert_eq!(log.matches("$5\r\nBLPOP\r\n").count(), 1, "{log}");
            let stats = trial.ask(other, "INFO commandstats");
            assert!(stats.contains("cmdstat_blpop:calls=1,"), "{stats}");
        }
    }
}
