//! The state of a connection to `sentinel-port`, and its commands other than `SENTINEL`. Replies
//! and errors are those of Redis 8's Sentinel.
//!
//! Clients log in as the node's own users, and failures count towards the same limit as on `port`.
//! With `sentinel-auth no`, only `SENTINEL FAILOVER` needs a login.

use std::{fmt::Write as _, net::IpAddr, sync::Arc};

use eagle_resp::{Args, Protocol, Reply, parse_i64};
use eagle_shard::command::args::is_keyword;

use super::{
    events::{self, SubscriptionKind, Subscriptions},
    instances::GroupDescription,
    subcommands,
};
use crate::{
    acl::{
        AclUser, DEFAULT_USER,
        login::{CertificateNames, LoginRecord},
    },
    audit::{self, AuditActor, AuditOutcome},
    config::Config,
    core::connection::cross_protocol::is_http,
    discovery::{DiscoveryContext, accepted::AcceptedClient, group::GroupSnapshot},
    origin::{self, PeerAddr, seconds_since},
    shared::{SharedState, logins::LoginError},
    table,
};

/// The name of this port in the audit trail.
const ROUTE: &str = "sentinel-port";

/// The commands, each with its minimum and maximum number of arguments, including its name.
const COMMANDS: [(&str, usize, usize); 12] = [
    ("auth", 2, usize::MAX),
    ("client", 2, usize::MAX),
    ("hello", 1, usize::MAX),
    ("info", 1, usize::MAX),
    ("ping", 1, 2),
    ("psubscribe", 2, usize::MAX),
    ("punsubscribe", 1, usize::MAX),
    ("quit", 1, usize::MAX),
    ("role", 1, 1),
    ("sentinel", 2, usize::MAX),
    ("subscribe", 2, usize::MAX),
    ("unsubscribe", 1, usize::MAX),
];

/// The error for a client that has not logged in.
pub(super) const NO_AUTH: &str = "NOAUTH Authentication required.";

/// What the connection does after a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    Continue,
    Close,
    /// Starts a failover, and replies with its result.
    FailOver,
}

/// An error reply, without its `-`. It may quote the client's bytes.
pub(super) struct ErrorLine(pub(super) Vec<u8>);

impl<T: AsRef<[u8]>> From<T> for ErrorLine {
    fn from(line: T) -> Self {
        Self(line.as_ref().to_vec())
    }
}

impl ErrorLine {
    pub(super) fn wrong_arity(command: &str) -> Self {
        format!("ERR wrong number of arguments for '{command}' command").into()
    }

    pub(super) fn unknown_subcommand(command: &str, subcommand: &[u8]) -> Self {
        let quoted = &subcommand[..subcommand.len().min(128)];
        [b"ERR unknown subcommand '", quoted, b"'. Try ", command.as_bytes(), b" HELP."]
            .concat()
            .into()
    }
}

/// A request, and what is needed to answer it.
pub(super) struct SentinelCall<'a> {
    pub(super) args: Args<'a>,
    pub(super) reply: Reply<'a>,
    pub(super) config: &'a Config,
    pub(super) context: &'a DiscoveryContext,
}

/// A client of `sentinel-port`.
pub(super) struct SentinelSession {
    id: u64,
    pub(super) peer: PeerAddr,
    /// The address that it connected to.
    local_ip: IpAddr,
    uses_tls: bool,
    pub(super) protocol: Protocol,
    /// `None` until it has logged in.
    pub(super) user: Option<Arc<AclUser>>,
    login: LoginRecord,
    name: Vec<u8>,
    /// `lib-name` and `lib-ver` of `CLIENT SETINFO`.
    library: [Vec<u8>; 2],
    pub(super) subscriptions: Subscriptions,
}

impl SentinelSession {
    pub(super) fn new(client: &AcceptedClient, uses_tls: bool, shared: &SharedState) -> Self {
        let default_user = Arc::clone(shared.config().1.acl.default_user());
        Self {
            id: shared.next_client_id(),
            peer: client.peer(),
            local_ip: client.local.ip().to_canonical(),
            uses_tls,
            protocol: Protocol::Resp2,
            user: default_user.allows_passwordless_login().then_some(default_user),
            // Without a known time, it is verified after each late change.
            login: LoginRecord::new(b"", u64::MAX),
            name: Vec::new(),
            library: Default::default(),
            subscriptions: Subscriptions::default(),
        }
    }

    /// Applies `tls-auth-clients-user`.
    pub(super) fn log_in_by_certificate(
        &mut self,
        names: &CertificateNames,
        context: &DiscoveryContext,
    ) {
        let (now_us, config) = (context.node.clock.mono_us(), context.node.shared.config().1);
        match config.acl.find_certificate_user(names, config.tls.user_field) {
            Some(Ok(user)) => {
                self.user = Some(Arc::clone(user));
                self.login = LoginRecord::by_certificate(now_us);
            }
            Some(Err(name)) => {
                let actor = self.audit_actor().with_user(name);
                audit::record_failed_login(&actor, "CERTIFICATE", "WRONGUSER");
            }
            None => {}
        }
    }

    /// Executes a request, and appends its reply to `out`.
    pub(super) fn execute(
        &mut self,
        args: Args<'_>,
        context: &DiscoveryContext,
        out: &mut Vec<u8>,
    ) -> NextStep {
        let (_, config) = context.node.shared.config();
        if is_http(args) || !self.refresh_user(&config) {
            return NextStep::Close;
        }
        let reply = Reply::new(out, self.protocol);
        let mut call = SentinelCall { args, reply, config: &config, context };
        self.dispatch(&mut call).unwrap_or_else(|ErrorLine(line)| {
            if is_keyword(&args[0], "SENTINEL")
                && args.get(1).is_some_and(|it| is_keyword(it, "FAILOVER"))
            {
                // A client without a login can also get errors about its syntax.
                self.audit_failover(Some(if self.user.is_some() {
                    &line
                } else {
                    NO_AUTH.as_bytes()
                }));
            }
            call.reply.error_bytes(&line);
            NextStep::Continue
        })
    }

    /// Appends the messages for what has changed in the group, as far as it has subscribed to them.
    pub(super) fn write_events(
        &mut self,
        before: &GroupSnapshot,
        now: &GroupSnapshot,
        shared: &SharedState,
        out: &mut Vec<u8>,
    ) {
        let (_, config) = shared.config();
        if self.subscriptions.is_empty()
            || !self.refresh_user(&config)
            || self.check_access("subscribe", &config).is_err()
        {
            return;
        }
        let mut reply = Reply::new(out, self.protocol);
        let [before, now] = [before, now].map(|group| self.describe(group, &config));
        for (channel, message) in events::between(&before, &now) {
            self.subscriptions.write_message(channel, &message, &mut reply);
        }
    }

    /// The group, with the addresses that this client can use.
    pub(super) fn describe<'a>(
        &self,
        group: &'a GroupSnapshot,
        config: &'a Config,
    ) -> GroupDescription<'a> {
        GroupDescription { group, config, local_ip: self.local_ip, uses_tls: self.uses_tls }
    }

    fn audit_actor(&self) -> AuditActor {
        let actor = AuditActor::of_peer(&self.peer).via(ROUTE);
        match &self.user {
            Some(user) => actor.with_user(user.name()),
            None => actor,
        }
    }

    /// Records a `SENTINEL FAILOVER` with this error, or with none.
    pub(super) fn audit_failover(&self, error: Option<&[u8]>) {
        audit::record(&self.audit_actor(), "SENTINEL FAILOVER", AuditOutcome::from_error(error));
    }

    /// Loads the user's current permissions. Returns false if it has lost its user.
    pub(super) fn refresh_user(&mut self, config: &Config) -> bool {
        let Some(user) = &mut self.user else { return true };
        let current = config.acl.verify_login(user, || Some(self.login));
        current.map(|current| *user = Arc::clone(current)).is_some()
    }

    fn needs_login(&self, config: &Config) -> bool {
        self.user.is_none() && config.cluster.sentinel_requires_auth
    }

    /// The users are those of the data, and have no rules for a Sentinel. So whoever may run some
    /// command on the primary may also find it.
    fn check_access(&self, command: &str, config: &Config) -> Result<(), ErrorLine> {
        match &self.user {
            _ if !config.cluster.sentinel_requires_auth => Ok(()),
            None => Err(NO_AUTH.into()),
            Some(user) if user.may_run_any_command() => Ok(()),
            Some(user) => {
                let rest = format!(" has no permissions to run the '{command}' command");
                Err([b"NOPERM User ", user.name(), rest.as_bytes()].concat().into())
            }
        }
    }

    /// In RESP2, a subscriber's replies must look like messages.
    fn is_resp2_subscriber(&self) -> bool {
        self.protocol == Protocol::Resp2 && !self.subscriptions.is_empty()
    }

    fn dispatch(&mut self, call: &mut SentinelCall<'_>) -> Result<NextStep, ErrorLine> {
        use SubscriptionKind::{Channel, Pattern};
        let args = call.args;
        let command =
            COMMANDS.iter().find(|(name, ..)| args[0].eq_ignore_ascii_case(name.as_bytes()));
        let &(name, args_min, args_max) = command.ok_or_else(|| table::unknown_command(args))?;
        if !(args_min..=args_max).contains(&args.len()) {
            return Err(ErrorLine::wrong_arity(name));
        }
        if !matches!(name, "auth" | "hello" | "quit") {
            self.check_access(name, call.config)?;
        }
        let is_for_subscribers = name.ends_with("subscribe") || matches!(name, "ping" | "quit");
        if self.is_resp2_subscriber() && !is_for_subscribers {
            return Err(format!(
                "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT \
                 / RESET are allowed in this context"
            )
            .into());
        }
        match name {
            "auth" => self.auth(call)?,
            "client" => self.client(call)?,
            "hello" => self.hello(call)?,
            "info" => self.info(call),
            "ping" => self.ping(call),
            "psubscribe" => self.subscriptions.subscribe(Pattern, args.from(1), &mut call.reply)?,
            "punsubscribe" => {
                self.subscriptions.unsubscribe(Pattern, args.from(1), &mut call.reply);
            }
            "subscribe" => self.subscriptions.subscribe(Channel, args.from(1), &mut call.reply)?,
            "unsubscribe" => self.subscriptions.unsubscribe(Channel, args.from(1), &mut call.reply),
            "role" => {
                call.reply.array(2);
                call.reply.bulk(b"sentinel");
                call.reply.array(1);
                call.reply.bulk(call.config.cluster.failover_group.as_bytes());
            }
            "sentinel" => return subcommands::execute(self, call),
            "quit" => {
                call.reply.ok();
                return Ok(NextStep::Close);
            }
            _ => unreachable!("each command has an arm"),
        }
        Ok(NextStep::Continue)
    }

    fn ping(&self, call: &mut SentinelCall<'_>) {
        match call.args.get(1) {
            message if self.is_resp2_subscriber() => {
                call.reply.array(2);
                call.reply.bulk(b"pong");
                call.reply.bulk(message.unwrap_or_default());
            }
            Some(message) => call.reply.bulk(message),
            None => call.reply.simple("PONG"),
        }
    }

    fn auth(&mut self, call: &mut SentinelCall<'_>) -> Result<(), ErrorLine> {
        const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for \
                                   the default user. Are you sure your configuration is correct?";
        let args = call.args;
        match args.len() {
            2 if call.config.acl.default_user().needs_no_password() => {
                return Err(NO_PASSWORD.into());
            }
            2 => self.log_in(DEFAULT_USER, &args[1], call)?,
            3 => self.log_in(&args[1], &args[2], call)?,
            _ => return Err("ERR syntax error".into()),
        }
        call.reply.ok();
        Ok(())
    }

    fn log_in(
        &mut self,
        name: &[u8],
        password: &[u8],
        call: &SentinelCall<'_>,
    ) -> Result<(), ErrorLine> {
        let node = &call.context.node;
        let (now, action) = (node.clock.now(), audit::quote(&call.args[0].to_ascii_uppercase()));
        let login = node.shared.check_port_login(
            call.config,
            &self.peer,
            [name, password],
            (ROUTE, &action),
            now,
        );
        self.user = Some(Arc::clone(login.map_err(LoginError::line)?));
        self.login = LoginRecord::new(password, now.mono_us);
        Ok(())
    }

    fn hello(&mut self, call: &mut SentinelCall<'_>) -> Result<(), ErrorLine> {
        const UNAUTHENTICATED: &str = "NOAUTH HELLO must be called with the client already \
                                       authenticated, otherwise the HELLO <proto> AUTH <user> \
                                       <pass> option can be used to authenticate the client and \
                                       select the RESP protocol version at the same time";
        let args = call.args;
        let protocol = match args.get(1).map(parse_i64) {
            None => self.protocol,
            Some(Some(2)) => Protocol::Resp2,
            Some(Some(3)) => Protocol::Resp3,
            Some(Some(_)) => return Err("NOPROTO unsupported protocol version".into()),
            Some(None) => {
                return Err("ERR Protocol version is not an integer or out of range".into());
            }
        };
        let (mut name, mut login, mut at) = (None, None, 2);
        while let Some(option) = args.get(at) {
            match (args.get(at + 1), args.get(at + 2)) {
                (Some(user), Some(password)) if is_keyword(option, "AUTH") => {
                    (login, at) = (Some((user, password)), at + 3);
                }
                (Some(given), _) if is_keyword(option, "SETNAME") => {
                    (name, at) = (Some(printable(given, "Client names")?), at + 2);
                }
                _ => {
                    return Err([b"ERR Syntax error in HELLO option '", option, b"'"]
                        .concat()
                        .into());
                }
            }
        }
        if let Some((user, password)) = login {
            self.log_in(user, password, call)?;
        }
        if self.needs_login(call.config) {
            return Err(UNAUTHENTICATED.into());
        }
        if let Some(name) = name {
            self.name = name;
        }
        (self.protocol, call.reply.protocol) = (protocol, protocol);
        let reply = &mut call.reply;
        reply.map(6);
        ["server", "redis", "version", &call.config.redis_version, "proto"]
            .iter()
            .for_each(|text| reply.bulk(text.as_bytes()));
        reply.integer(self.protocol_number());
        reply.bulk(b"id");
        reply.integer(self.id as i64);
        ["mode", "sentinel", "modules"].iter().for_each(|text| reply.bulk(text.as_bytes()));
        reply.array(0);
        Ok(())
    }

    fn protocol_number(&self) -> i64 {
        if self.protocol == Protocol::Resp3 { 3 } else { 2 }
    }

    fn client(&mut self, call: &mut SentinelCall<'_>) -> Result<(), ErrorLine> {
        let (args, reply) = (call.args, &mut call.reply);
        let subcommand = String::from_utf8_lossy(&args[1]).to_ascii_lowercase();
        match (&*subcommand, args.len()) {
            ("id", 2) => reply.integer(self.id as i64),
            ("getname", 2) if self.name.is_empty() => reply.null(),
            ("getname", 2) => reply.bulk(&self.name),
            ("setname", 3) => {
                self.name = printable(&args[2], "Client names")?;
                reply.ok();
            }
            ("setinfo", 4) => {
                let at = ["LIB-NAME", "LIB-VER"].iter().position(|of| is_keyword(&args[2], of));
                let at =
                    at.ok_or_else(|| [b"ERR Unrecognized option '", &args[2], b"'"].concat())?;
                self.library[at] = printable(&args[3], &String::from_utf8_lossy(&args[2]))?;
                reply.ok();
            }
            ("info", 2) => reply.verbatim("txt", self.client_info().as_bytes()),
            ("help", 2) => {
                let usage = ["GETNAME", "ID", "INFO", "SETINFO <option> <value>", "SETNAME <name>"];
                write_help("CLIENT", &usage, reply);
            }
            ("id" | "getname" | "setname" | "setinfo" | "info" | "help", _) => {
                return Err(ErrorLine::wrong_arity(&format!("client|{subcommand}")));
            }
            _ => return Err(ErrorLine::unknown_subcommand("CLIENT", &args[1])),
        }
        Ok(())
    }

    fn client_info(&self) -> String {
        let text = String::from_utf8_lossy;
        format!(
            "id={} addr={} laddr={} name={} user={} resp={} lib-name={} lib-ver={}\n",
            self.id,
            origin::remote_address(&self.peer),
            origin::local_address(&self.peer),
            text(&self.name),
            text(self.user.as_ref().map_or(DEFAULT_USER, |user| user.name())),
            self.protocol_number(),
            text(&self.library[0]),
            text(&self.library[1]),
        )
    }

    fn info(&self, call: &mut SentinelCall<'_>) {
        let (node, requested) = (&call.context.node, call.args.from(1));
        let is_wanted = |section| {
            let names = [section, "DEFAULT", "ALL", "EVERYTHING"];
            requested.is_empty()
                || requested.iter().any(|arg| names.iter().any(|name| is_keyword(arg, name)))
        };
        let mut text = String::new();
        if is_wanted("SERVER") {
            let uptime_s = seconds_since(node.shared.started_mono_us, node.clock.now());
            let _ = write!(
                text,
                "# Server\r\nredis_version:{}\r\nredis_mode:sentinel\r\nos:{}\r\n\
                 process_id:{}\r\nrun_id:{}\r\ntcp_port:{}\r\nuptime_in_seconds:{uptime_s}\r\n\
                 uptime_in_days:{}\r\n\r\n",
                call.config.redis_version,
                node.shared.host.os,
                std::process::id(),
                node.shared.run_id,
                call.config.cluster.sentinel_port,
                uptime_s / 86_400,
            );
        }
        if is_wanted("CLIENTS") {
            let (count, limit) = (node.shared.client_count(), call.config.maxclients);
            let _ = write!(
                text,
                "# Clients\r\nconnected_clients:{count}\r\nmaxclients:{limit}\r\n\r\n"
            );
        }
        if is_wanted("SENTINEL") {
            text += &self.describe(&call.context.group.snapshot(), call.config).info_section();
            text += "\r\n";
        }
        // Unlike a server, a Sentinel sends no verbatim string in RESP3.
        call.reply.bulk(text.strip_suffix("\r\n").unwrap_or_default().as_bytes());
    }
}

/// Replies to a `HELP` subcommand.
pub(super) fn write_help(command: &str, usage: &[&str], reply: &mut Reply<'_>) {
    reply.array(1 + usage.len());
    reply.simple(&format!("{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    usage.iter().for_each(|line| reply.simple(line));
}

/// Checks that a value can be shown in `CLIENT INFO`. `subject` names it in the error.
fn printable(value: &[u8], subject: &str) -> Result<Vec<u8>, ErrorLine> {
    if value.iter().all(u8::is_ascii_graphic) {
        return Ok(value.to_vec());
    }
    Err(format!("ERR {subject} cannot contain spaces, newlines or special characters.").into())
}
