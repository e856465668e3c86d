//! CLIENT LIST, CLIENT KILL and CLIENT UNBLOCK. They apply to all connections of the node, so they
//! fan out to every core.

use ahash::AHashMap;
use eagle_resp::{Args, Reply, number};
use eagle_shard::{
    command::args::{self, is_keyword},
    compact_sort::CompactSort,
    error::Error,
};

use crate::{
    acl::Acl,
    core::{
        Core,
        blocked::unblock::UnblockMode,
        call::{
            CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, reply_subcommand_arity_error,
        },
        connection::{Session, client_info::client_info},
        rpc::report::{CoreReport, ReportPayload},
    },
    origin::{TurnTime, local_address, remote_address, seconds_since},
};

pub(super) const LIST: NodeHandler =
    NodeHandler::AllCores { begin: list_begin, per_core: list_each, merge: list_merge };
pub(super) const UNBLOCK: NodeHandler =
    NodeHandler::AllCores { begin: unblock_begin, per_core: unblock_each, merge: unblock_merge };
pub(super) const KILL: NodeHandler =
    NodeHandler::AllCores { begin: kill_begin, per_core: kill_each, merge: kill_merge };

/// An invalid filter option: a constant error, or an error line that quotes an argument.
#[derive(Debug)]
enum FilterError {
    Error(Error),
    Line(Vec<u8>),
}

impl From<Error> for FilterError {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

/// Replies with the option error, if any, or else starts the fan-out.
fn begin(call: &mut NodeCall<'_>, checked: Result<(), FilterError>) -> Result<StartOutcome, Error> {
    match checked {
        Ok(()) => Ok(StartOutcome::FanOut),
        Err(FilterError::Error(error)) => Err(error),
        Err(FilterError::Line(line)) => {
            call.reply.error_bytes(&line);
            Ok(StartOutcome::Replied)
        }
    }
}

/// The client type that the TYPE filter matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientType {
    Normal,
    /// The primary that this server replicates from.
    Primary,
    Replica,
    PubSub,
}

impl ClientType {
    fn parse(arg: &[u8]) -> Result<Self, FilterError> {
        match arg {
            arg if is_keyword(arg, "normal") => Ok(Self::Normal),
            arg if is_keyword(arg, "master") || is_keyword(arg, "primary") => Ok(Self::Primary),
            arg if is_keyword(arg, "slave") || is_keyword(arg, "replica") => Ok(Self::Replica),
            arg if is_keyword(arg, "pubsub") => Ok(Self::PubSub),
            _ => Err(FilterError::Line([b"ERR Unknown client type '", arg, b"'"].concat())),
        }
    }

    fn matches(self, session: &Session) -> bool {
        self == match session {
            primary if primary.is_primary_link() => Self::Primary,
            replica if replica.is_replica() => Self::Replica,
            subscriber if subscriber.is_subscriber() => Self::PubSub,
            _ => Self::Normal,
        }
    }
}

impl PartialEq for FilterError {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Error(a), Self::Error(b)) => a == b,
            (Self::Line(a), Self::Line(b)) => a == b,
            _ => false,
        }
    }
}

/// Selects the clients that match every condition.
#[derive(Debug, Default, PartialEq)]
struct ClientFilter<'a> {
    /// Client IDs with their argument index. Empty matches any client.
    ids: AHashMap<u64, usize>,
    kind: Option<ClientType>,
    addr: Option<&'a [u8]>,
    laddr: Option<&'a [u8]>,
    age_s_min: Option<u64>,
    user: Option<&'a [u8]>,
    /// The old form, `CLIENT KILL addr`: a single client, which must exist.
    is_old_form: bool,
    /// Excludes the calling client.
    skip_me: bool,
}

/// The option names of a filter.
const OPTIONS: [&str; 7] = ["ID", "TYPE", "ADDR", "LADDR", "USER", "SKIPME", "MAXAGE"];

impl<'a> ClientFilter<'a> {
    /// Parses the filter of `CLIENT LIST`. If `acl` is given, the user must exist in it.
    fn parse_list(args: Args<'a>, acl: Option<&Acl>) -> Result<Self, FilterError> {
        // As in Redis, an extra argument is reported before an unknown type.
        if args.len() == 5 && !is_keyword(&args[2], "ID") {
            return Err(Error::Syntax.into());
        }
        // As in Redis, a negative ID is valid and matches no client.
        Self::default().parse_options(args, acl, (i64::MIN, "ERR Invalid client ID"))
    }

    /// Parses the filter of `CLIENT KILL`.
    fn parse_kill(args: Args<'a>, acl: Option<&Acl>) -> Result<Self, FilterError> {
        if args.len() == 3 {
            return Ok(Self { addr: args.get(2), is_old_form: true, ..Self::default() });
        }
        let all = Self { skip_me: true, ..Self::default() };
        all.parse_options(args, acl, (1, "ERR client-id should be greater than 0"))
    }

    /// `ids` is the lowest valid client ID, and the error for an invalid one.
    fn parse_options(
        mut self,
        args: Args<'a>,
        acl: Option<&Acl>,
        ids: (i64, &'static str),
    ) -> Result<Self, FilterError> {
        let mut at = 2;
        while let Some(option) = args.get(at) {
            let value = args.get(at + 1).ok_or(Error::Syntax)?;
            at = if is_keyword(option, "ID") {
                self.parse_ids(args, at + 1, ids)?
            } else {
                self.parse_option(option, value, acl)?;
                at + 2
            };
        }
        Ok(self)
    }

    /// Parses the ID at index `start` and all numbers after it. They replace the IDs of an earlier
    /// option: as in Redis, the last one wins. Returns the index of the next option.
    fn parse_ids(
        &mut self,
        args: Args<'a>,
        start: usize,
        (id_min, error_line): (i64, &'static str),
    ) -> Result<usize, FilterError> {
        let is_number = |arg: &[u8]| {
            arg.strip_prefix(b"-").unwrap_or(arg).first().is_some_and(u8::is_ascii_digit)
        };
        let mut at = start;
        self.ids.clear();
        // As in Redis, CLIENT LIST treats anything that is not an option as an invalid ID.
        let is_id = |arg: &[u8]| {
            is_number(arg) || id_min < 0 && !OPTIONS.iter().any(|option| is_keyword(arg, option))
        };
        while let Some(arg) = args.get(at).filter(|arg| at == start || is_id(arg)) {
            let id = number::parse_i64(arg).filter(|id| *id >= id_min);
            let id = id.ok_or(Error::Message(error_line))?;
            self.ids.entry(u64::try_from(id).unwrap_or(0)).or_insert(at);
            at += 1;
        }
        Ok(at)
    }

    fn parse_option(
        &mut self,
        option: &[u8],
        value: &'a [u8],
        acl: Option<&Acl>,
    ) -> Result<(), FilterError> {
        match option {
            option if is_keyword(option, "MAXAGE") => {
                let age = number::parse_i64(value);
                let age =
                    age.ok_or(Error::Message("ERR maxage is not an integer or out of range"))?;
                let age = u64::try_from(age).ok().filter(|age| *age > 0);
                self.age_s_min =
                    Some(age.ok_or(Error::Message("ERR maxage should be greater than 0"))?);
            }
            option if is_keyword(option, "TYPE") => self.kind = Some(ClientType::parse(value)?),
            option if is_keyword(option, "ADDR") => self.addr = Some(value),
            option if is_keyword(option, "LADDR") => self.laddr = Some(value),
            option
                if is_keyword(option, "USER")
                    && acl.is_none_or(|acl| acl.user(value).is_some()) =>
            {
                self.user = Some(value);
            }
            option if is_keyword(option, "USER") => {
                return Err(FilterError::Line([b"ERR No such user '", value, b"'"].concat()));
            }
            option if is_keyword(option, "SKIPME") && is_keyword(value, "YES") => {
                self.skip_me = true;
            }
            option if is_keyword(option, "SKIPME") && is_keyword(value, "NO") => {
                self.skip_me = false;
            }
            _ => return Err(FilterError::Error(Error::Syntax)),
        }
        Ok(())
    }

    fn matches(&self, session: &Session, is_caller: bool, now: TurnTime) -> bool {
        (self.ids.is_empty() || self.ids.contains_key(&session.id))
            && self.kind.is_none_or(|kind| kind.matches(session))
            && self.addr.is_none_or(|addr| remote_address(&session.peer).as_bytes() == addr)
            && self.laddr.is_none_or(|addr| local_address(&session.peer).as_bytes() == addr)
            && self.user.is_none_or(|user| session.user.name() == user)
            && self
                .age_s_min
                .is_none_or(|age| seconds_since(session.activity.created_us, now) >= age)
            && !(self.skip_me && is_caller)
    }
}

fn list_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let checked = ClientFilter::parse_list(call.args, Some(&core.config().acl)).map(|_| ());
    begin(call, checked)
}

fn list_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let filter = ClientFilter::parse_list(call.args, None).expect("validated before the fan-out");
    let is_origin_core = call.from == core.id();
    let is_match = |session: &&Session| {
        filter.matches(session, is_origin_core && session.conn == call.conn, call.now)
    };
    // A pseudo-session for the link to this node's primary. Only the first core has one.
    let primary = core.describe_primary_link(call.now);
    let shown = core.sessions().chain(&primary).filter(is_match);
    let (_, replicas) = &*core.shared().replicas.status();
    let lines =
        shown.map(|session| (session.id, client_info(session, replicas, call.now))).collect();
    CoreReport { core: core.id(), payload: ReportPayload::Clients(lines) }
}

fn list_merge(_: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let mut lines: Vec<(u64, String)> = Vec::new();
    for report in reports {
        match report.payload {
            ReportPayload::Clients(part) => lines.extend(part),
            other => unreachable!("expected clients, got {other:?}"),
        }
    }
    // Sorted in the order of the requested IDs, or else in connection order.
    let ids = ClientFilter::parse_list(call.args, None).expect("validated before the fan-out").ids;
    lines.compact_sort_by_key(|(id, _)| (ids.get(id).copied(), *id));
    let text: String = lines.into_iter().map(|(_, line)| line).collect();
    reply.verbatim("txt", text.as_bytes());
}

fn kill_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let checked = ClientFilter::parse_kill(call.args, Some(&core.config().acl)).map(|_| ());
    begin(call, checked)
}

fn kill_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let filter = ClientFilter::parse_kill(call.args, None).expect("validated before the fan-out");
    let is_origin_core = call.from == core.id();
    let is_match = |session: &&Session| {
        filter.matches(session, is_origin_core && session.conn == call.conn, call.now)
    };
    let killed: Vec<_> = core.sessions().filter(is_match).map(|session| session.conn).collect();
    for conn in &killed {
        // The calling client still gets its reply.
        core.kill_client(*conn, is_origin_core && *conn == call.conn);
    }
    let primary = core.describe_primary_link(call.now).filter(|link| is_match(&link));
    let links = primary.is_some_and(|link| core.shared().primary_link.kill_connection(link.id));
    let count = killed.len() as u64 + u64::from(links);
    // The core reports this as `Killed(count)` once the victims have no write in progress.
    CoreReport { core: core.id(), payload: ReportPayload::WhenKilled { count, victims: killed } }
}

fn kill_merge(_: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let mut killed = 0;
    for report in reports {
        match report.payload {
            ReportPayload::Killed(count) => killed += count,
            other => unreachable!("expected a kill count, got {other:?}"),
        }
    }
    let is_old_form = ClientFilter::parse_kill(call.args, None)
        .expect("validated before the fan-out")
        .is_old_form;
    match (is_old_form, killed) {
        (true, 0) => {
            let line = "ERR No such client";
            reply.error_line(line);
        }
        (true, _) => reply.ok(),
        (false, killed) => reply.integer(killed as i64),
    }
}

/// Parses the client ID and the reason of `CLIENT UNBLOCK`.
fn parse_unblock(args: Args<'_>) -> Result<(u64, UnblockMode), Error> {
    const INVALID_REASON: &str = "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR";
    let mode = match args.get(3) {
        None => UnblockMode::Timeout,
        Some(reason) if is_keyword(reason, "TIMEOUT") => UnblockMode::Timeout,
        Some(reason) if is_keyword(reason, "ERROR") => UnblockMode::Error,
        Some(_) => return Err(Error::Message(INVALID_REASON)),
    };
    // No client has an ID below 1.
    Ok((u64::try_from(args::integer(&args[2])?).unwrap_or(0), mode))
}

fn unblock_begin(_: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if call.args.len() > 4 {
        reply_subcommand_arity_error(call, "CLIENT");
        return Ok(StartOutcome::Replied);
    }
    parse_unblock(call.args).map(|_| StartOutcome::FanOut)
}

fn unblock_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let (id, mode) = parse_unblock(call.args).expect("validated before the fan-out");
    let is_unblocked = core.unblock_by_id(id, mode);
    CoreReport { core: core.id(), payload: ReportPayload::Unblocked(is_unblocked) }
}

#[expect(clippy::needless_pass_by_value, reason = "the signature of all merges")]
fn unblock_merge(_: &mut Core, _: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let is_unblocked =
        reports.iter().any(|report| matches!(report.payload, ReportPayload::Unblocked(true)));
    reply.integer(i64::from(is_unblocked));
}

#[cfg(test)]
mod tests {
    use super::super::test_node::{TestClient, TestNode};
    use crate::config::Config;

    /// Two cores with two clients each. IDs 1 to 4 alternate between the cores.
    fn node_with_clients() -> (TestNode, [TestClient; 4]) {
        let mut node = TestNode::new(2, Config::default());
        let clients = [0, 1, 0, 1].map(|core| node.connect(core));
        (node, clients)
    }

    fn ids(reply: &str) -> Vec<u64> {
        let id = |line: &str| line.strip_prefix("id=")?.split(' ').next()?.parse().ok();
        reply.lines().filter_map(id).collect()
    }

    #[test]
    fn retained_names_count_as_client_memory() {
        // Covers watched keys, channels, patterns and prefixes. A duplicate counts once, and
        // releasing them frees the memory.
        let (mut node, [client, other, ..]) = node_with_clients();
        let memory = |node: &mut TestNode, client: TestClient| -> usize {
            let line = node.call(client, "CLIENT INFO");
            let memory = line.split(' ').find_map(|field| field.strip_prefix("tot-mem="));
            memory.expect("a tot-mem field").parse().expect("a number")
        };
        node.call(client, "HELLO 3");
        node.call(client, "CLIENT TRACKING ON BCAST PREFIX none:");
        let before = memory(&mut node, client);
        let names = |letter: &str| {
            let names = (0..50).map(|number| format!(" {letter}{number:03}{}", "x".repeat(1000)));
            names.collect::<String>()
        };
        for (begin, end) in [
            ("WATCH", "UNWATCH"),
            ("SUBSCRIBE", "UNSUBSCRIBE"),
            ("PSUBSCRIBE", "PUNSUBSCRIBE"),
            ("SSUBSCRIBE", "SUNSUBSCRIBE"),
        ] {
            node.call(client, &format!("{begin}{}", names("a")));
            let once = memory(&mut node, client);
            assert!(once > before + 50_000, "{begin}: {before}, then {once}");
            node.call(client, &format!("{begin}{}", names("a")));
            assert!(memory(&mut node, client) < once + 2_000, "{begin} again");
            node.call(client, end);
            assert!(memory(&mut node, client) < before + 2_000, "{end}");
        }
        let prefixes = names("a").replace(' ', " PREFIX ");
        node.call(client, &format!("CLIENT TRACKING ON BCAST{prefixes}"));
        assert!(memory(&mut node, client) > before + 50_000);
        node.call(client, "CLIENT TRACKING OFF");
        assert!(memory(&mut node, client) < before + 2_000);
        node.call(other, &format!("CLIENT SETNAME {}", "n".repeat(100_000)));
        assert!(memory(&mut node, other) > before + 90_000);
    }

    #[test]
    fn all_cores_clients_are_listed() {
        // Clients are listed in connection order, or in the requested order when filtered by ID.
        let (mut node, clients) = node_with_clients();
        assert_eq!(ids(&node.call(clients[1], "CLIENT LIST")), [1, 2, 3, 4]);
        assert_eq!(ids(&node.call(clients[0], "CLIENT LIST TYPE normal")), [1, 2, 3, 4]);
        assert_eq!(ids(&node.call(clients[0], "CLIENT LIST ID 4 7 2")), [4, 2]);
        assert_eq!(node.call(clients[0], "CLIENT LIST TYPE pubsub"), "$0\r\n\r\n");
        for (request, reply) in [
            ("CLIENT LIST TYPE foo", "-ERR Unknown client type 'foo'\r\n"),
            ("CLIENT LIST TYPE", "-ERR syntax error\r\n"),
            ("CLIENT LIST ID", "-ERR syntax error\r\n"),
            ("CLIENT LIST ID abc", "-ERR Invalid client ID\r\n"),
            ("CLIENT LIST FOO bar", "-ERR syntax error\r\n"),
        ] {
            assert_eq!(node.call(clients[0], request), reply, "{request}");
        }
    }

    #[test]
    fn client_list_accepts_the_filters_of_client_kill() {
        // Filters can be combined. The calling client is listed unless SKIPME is set.
        let (mut node, clients) = node_with_clients();
        node.advance(5000);
        let young = node.connect(1);
        for (conditions, shown) in [
            ("ADDR 127.0.0.1:50001", "[2]"),
            ("LADDR 127.0.0.1:6379", "[1, 2, 3, 4, 5]"),
            ("LADDR 127.0.0.1:1", "[]"),
            ("USER default SKIPME yes", "[1, 2, 3, 4]"),
            ("SKIPME no MAXAGE 5", "[1, 2, 3, 4]"),
            ("ID 5 3 1 MAXAGE 5", "[3, 1]"),
            ("TYPE normal ID 4 ID 2", "[2]"),
        ] {
            let reply = node.call(young, &format!("CLIENT LIST {conditions}"));
            assert_eq!(format!("{:?}", ids(&reply)), shown, "{conditions}");
        }
        assert_eq!(node.call(young, "CLIENT KILL ID 9 1 4 TYPE normal"), ":2\r\n");
        assert!(node.is_closed(clients[0]) && node.is_closed(clients[3]));
        assert_eq!(ids(&node.call(young, "CLIENT LIST")), [2, 3, 5]);
    }

    #[test]
    fn clients_of_all_cores_are_killed_by_filter() {
        // The calling client is spared unless it passes SKIPME no; then it still gets its reply.
        let (mut node, clients) = node_with_clients();
        assert_eq!(node.call(clients[0], "CLIENT KILL ID 2"), ":1\r\n");
        assert_eq!(node.call(clients[0], "CLIENT KILL ID 2"), ":0\r\n");
        assert!(node.is_closed(clients[1]));
        assert_eq!(node.call(clients[0], "CLIENT KILL 127.0.0.1:50003"), "+OK\r\n");
        assert!(node.is_closed(clients[3]));
        assert_eq!(node.call(clients[0], "CLIENT KILL TYPE normal"), ":1\r\n");
        assert!(node.is_closed(clients[2]) && !node.is_closed(clients[0]));
        assert_eq!(node.call(clients[0], "CLIENT KILL LADDR 127.0.0.1:6379 SKIPME no"), ":1\r\n");
        assert!(node.is_closed(clients[0]));
    }

    #[test]
    fn age_is_counted_in_seconds() {
        // Only clients that have been connected long enough are killed.
        let (mut node, clients) = node_with_clients();
        node.advance(5000);
        let young = node.connect(1);
        assert_eq!(node.call(young, "CLIENT KILL MAXAGE 6"), ":0\r\n");
        assert_eq!(node.call(young, "CLIENT KILL MAXAGE 5 ID 1"), ":1\r\n");
        assert!(node.is_closed(clients[0]) && !node.is_closed(clients[1]));
    }

    #[test]
    fn wrong_conditions_are_refused_as_in_redis() {
        // Recorded from redis-server 7.0.15; MAXAGE from Valkey 8.1.8.
        let (mut node, clients) = node_with_clients();
        for (request, line) in [
            ("CLIENT KILL", "wrong number of arguments for 'client|kill' command"),
            ("CLIENT KILL 1.2.3.4:5", "No such client"),
            ("CLIENT KILL ID abc", "client-id should be greater than 0"),
            ("CLIENT KILL ID 0", "client-id should be greater than 0"),
            ("CLIENT KILL FOO x", "syntax error"),
            ("CLIENT KILL TYPE foo", "Unknown client type 'foo'"),
            ("CLIENT KILL USER nope", "No such user 'nope'"),
            ("CLIENT KILL SKIPME maybe", "syntax error"),
            ("CLIENT KILL ADDR 1:1 LADDR", "syntax error"),
            ("CLIENT KILL MAXAGE abc", "maxage is not an integer or out of range"),
            ("CLIENT KILL MAXAGE 0 ID 9", "maxage should be greater than 0"),
        ] {
            assert_eq!(node.call(clients[0], request), format!("-ERR {line}\r\n"), "{request}");
        }
    }
}
