//! The server that a subcommand connects to. The options of redis-cli name it, and the server's own
//! configuration supplies what they leave out.
//!
//! A data folder or a configuration file does not determine an address: the server may have got its
//! port from a flag. So [`TargetServer::verify`] asks the server that responds whether it uses
//! them.

use std::{
    env, fmt, fs, io,
    net::ToSocketAddrs,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{ArgAction, Args};
use eagle_resp::RespValue;
use url::{Url, form_urlencoded};

use super::{ToolError, arguments::DirectiveArgs};
use crate::{
    client::{
        ConnectionPurpose,
        connection::{ConnectionError, ServerConnection, TlsOptions},
        tls_proxy,
    },
    cluster::NodeAddress,
    config::{
        Config, StartupConfig, args::DirectiveSources, file::SettingSource, logins::PlainLogin,
    },
    datadir::pools,
    os::start_error::StartError,
};

/// How long a reply may take. It is longer than a node waits for the other nodes and for Raft.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args, Clone)]
#[command(disable_help_flag = true)]
pub(super) struct ConnectionArgs {
    /// The server's host name or IP address.
    #[arg(short)]
    host: Option<String>,
    /// Its client port.
    #[arg(short, id = "client_port", value_name = "PORT")]
    port: Option<u16>,
    /// Its Unix socket.
    #[arg(short, conflicts_with_all = ["host", "client_port", "uri", "tls"])]
    socket: Option<PathBuf>,
    #[arg(help = "Its URL: redis://[[USER:]PASSWORD@]HOST[:PORT], or rediss:// for TLS")]
    #[arg(short, value_name = "URL", conflicts_with_all = ["host", "client_port"])]
    pub(super) uri: Option<String>,
    /// The user to log in as.
    #[arg(long)]
    user: Option<String>,
    /// The password. REDISCLI_AUTH can hold it instead.
    #[arg(short = 'a', long = "pass", visible_alias = "password", allow_hyphen_values = true)]
    password: Option<String>,
    /// Connects with TLS, which each of the next options implies.
    #[arg(long)]
    tls: bool,
    /// The CA that has signed the server's certificate.
    #[arg(long, value_name = "FILE")]
    cacert: Option<String>,
    /// A folder of such CAs.
    #[arg(long, value_name = "DIR")]
    cacertdir: Option<String>,
    /// The client certificate, if the server asks for one.
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<String>,
    /// Its private key.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<String>,
    /// Print help.
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
}

impl ConnectionArgs {
    /// Fills in the options that a URL or `HOST:PORT` stands for. No error quotes the text, which
    /// may contain a password.
    fn apply_url(&mut self, text: &str) -> Result<(), &'static str> {
        const SYNTAX: &str = "A server is HOST:PORT, or redis[s]://[[USER:]PASSWORD@]HOST[:PORT]";
        if !text.contains(['/', '@']) {
            let NodeAddress { host, port } = parse_address(text).ok_or(SYNTAX)?;
            (self.host, self.port) = (Some(host), Some(port));
            return Ok(());
        }
        let url = Url::parse(text).map_err(|_| SYNTAX)?;
        self.tls |= match (url.scheme(), url.query().or(url.fragment())) {
            ("redis" | "valkey", None) => false,
            ("rediss" | "valkeys", None) => true,
            _ => return Err(SYNTAX),
        };
        if !matches!(url.path(), "" | "/" | "/0") {
            return Err("The URL cannot select a database, because the tool works on all of them");
        }
        self.host = Some(url.host_str().ok_or(SYNTAX)?.to_owned());
        self.port = Some(url.port().unwrap_or(6379));
        let (user, password) =
            url.password().map_or(("", url.username()), |it| (url.username(), it));
        let decode = |part: &str| {
            // Unlike in a form, these stand for themselves. The URL parser has escaped any `=`.
            let part = part.replace('+', "%2B").replace('&', "%26");
            form_urlencoded::parse(part.as_bytes()).next().map(|(text, _)| text.into_owned())
        };
        self.user = self.user.take().or(decode(user));
        self.password = self.password.take().or(decode(password));
        Ok(())
    }
}

#[derive(Args)]
pub(super) struct ServerArgs {
    #[command(flatten)]
    connection: Box<ConnectionArgs>,
    #[command(flatten)]
    pub(super) directives: DirectiveArgs,
}

impl ServerArgs {
    pub(super) fn resolve(&self) -> Result<TargetServer, ToolError> {
        Ok(TargetServer::new(*self.connection.clone(), Some(self.directives.load()?))?)
    }
}

/// See the [module](self).
pub(super) struct TargetServer {
    pub(super) address: NodeAddress,
    /// Takes the place of the address.
    pub(super) socket: Option<PathBuf>,
    pub(super) uses_tls: bool,
    /// The server's configuration, with the certificates of the options.
    pub(super) config: Config,
    /// `None` if the subcommand takes no directives.
    sources: Option<DirectiveSources>,
    args: ConnectionArgs,
}

impl TargetServer {
    pub(super) fn new(
        mut args: ConnectionArgs,
        startup: Option<StartupConfig>,
    ) -> Result<Self, &'static str> {
        if let Some(url) = args.uri.take() {
            args.apply_url(&url)?;
        }
        let (mut config, sources) =
            startup.map(|it| (it.config, Some(it.sources))).unwrap_or_default();
        // `bind` takes all words that follow it, so a file or an option there would be ignored.
        let is_misplaced = |word: &String| {
            let is_option = ["-h", "-p", "-s", "-u"].iter().any(|it| word.starts_with(it));
            is_option || word.contains('/') || super::arguments::names_file(word)
        };
        if config.bind.iter().any(is_misplaced) {
            return Err("Only addresses may follow --bind. Put the file first, and write -p PORT");
        }
        let tls = &mut config.tls;
        for (path, option) in [
            (&mut tls.ca_cert_file, &args.cacert),
            (&mut tls.ca_cert_dir, &args.cacertdir),
            (&mut tls.cert_file, &args.cert),
            (&mut tls.client_cert_file, &args.cert),
            (&mut tls.key_file, &args.key),
            (&mut tls.client_key_file, &args.key),
        ] {
            if let Some(option) = option {
                path.clone_from(option);
                args.tls = true;
            }
        }
        let wants_tcp = args.host.is_some() || args.port.is_some() || args.tls;
        let own_socket = (config.port == 0 && !config.unixsocket.is_empty() && !wants_tcp)
            .then(|| Path::new(&config.working_dir).join(&config.unixsocket));
        let takes_tls_port = tls.port != 0 && (args.tls || config.port == 0);
        let port = args.port.unwrap_or(if takes_tls_port { tls.port } else { config.port });
        let uses_tls = args.tls || port != 0 && port == tls.port;
        let host = args.host.as_deref().unwrap_or_else(|| local_host(&config.bind));
        let address = NodeAddress { host: host.trim_matches(['[', ']']).to_owned(), port };
        let socket = args.socket.clone().or(own_socket);
        Ok(Self { address, socket, uses_tls, config, sources, args })
    }

    /// Whether `-h`, `-p`, `-s` or `-u` was given.
    pub(super) fn has_address_option(&self) -> bool {
        self.args.host.is_some() || self.args.port.is_some() || self.args.socket.is_some()
    }

    /// Where a directive was set, unless it has a default.
    pub(super) fn source(&self, directive: &str) -> Option<&SettingSource> {
        self.sources.as_ref()?.get(directive).filter(|source| !source.is_default())
    }

    /// Connects and logs in.
    pub(super) fn connect(&self) -> io::Result<ServerConnection> {
        match &self.socket {
            Some(path) => self.log_in(ServerConnection::loopback(UnixStream::connect(path)?)),
            None => self.connect_to(&self.address, self.uses_tls),
        }
    }

    /// The same for any node of the server's group or cluster.
    pub(super) fn connect_to(
        &self,
        node: &NodeAddress,
        uses_tls: bool,
    ) -> io::Result<ServerConnection> {
        let (config, host, purpose) = (&self.config, &*node.host, ConnectionPurpose::Tool);
        if uses_tls && config.tls.ca_cert_file.is_empty() && config.tls.ca_cert_dir.is_empty() {
            return Err(io::Error::other("TLS needs --cacert or --cacertdir"));
        }
        let tls =
            uses_tls.then_some(TlsOptions { connect: tls_proxy::connect, config, purpose, host });
        let mut last_error = io::ErrorKind::NotFound.into();
        for address in (host, node.port).to_socket_addrs()? {
            match ServerConnection::connect_with_timeout(address, TIMEOUT, tls) {
                Ok(connection) => return self.log_in(connection),
                Err(ConnectionError::Tls(error)) => {
                    return Err(io::Error::other(format!("TLS: {error}")));
                }
                Err(error) => last_error = io::Error::other(error),
            }
        }
        Err(last_error)
    }

    /// The login that the options and `REDISCLI_AUTH` give.
    pub(super) fn login(&self) -> Option<PlainLogin> {
        let password = self.args.password.clone().or_else(|| env::var("REDISCLI_AUTH").ok());
        let [user, password] =
            [&self.args.user, &password].map(|it| it.as_deref().map(str::as_bytes));
        user.or(password)?;
        Some(PlainLogin::new(user.unwrap_or_default(), password.unwrap_or_default()))
    }

    /// The options come first, then the passwords of the configuration, then `REDISCLI_AUTH`.
    fn log_in(&self, mut connection: ServerConnection) -> io::Result<ServerConnection> {
        connection.timeout = TIMEOUT;
        connection.stream.set_read_timeout(Some(TIMEOUT))?;
        let ConnectionArgs { user, password, .. } = &self.args;
        if self.sources.is_some() && user.is_none() && password.is_none() {
            let own = &self.config.requirepass.0;
            if !own.is_empty() && check_reply(connection.log_in(&[own])?).is_ok() {
                return Ok(connection);
            }
            match connection.authenticate(&self.config, None) {
                Err(
                    ConnectionError::AuthRequired { .. } | ConnectionError::AuthRejected { .. },
                ) => {}
                result => return result.map(|()| connection).map_err(io::Error::other),
            }
        }
        if let Some(login) = self.login() {
            check_reply(connection.log_in(&[&login.user, &login.password.0])?)?;
        } else if let RespValue::Error(line) = connection.call(&[b"PING"])? {
            if line.starts_with(b"NOAUTH") {
                return Err(io::Error::other("NOAUTH: give its password with -a or REDISCLI_AUTH"));
            } else if line.starts_with(b"DENIED") {
                check_reply(RespValue::Error(line))?;
            }
        }
        Ok(connection)
    }

    /// Fails if the server has another data folder or configuration file than the one that was
    /// named. A server that does not reveal them passes only if its address was named too.
    pub(super) fn verify(&self) -> Result<(), ToolError> {
        let sources = ["port", "tls-port", "cluster-port"].map(|name| self.source(name));
        let is_explicit =
            self.has_address_option() || sources.contains(&Some(&SettingSource::Flag));
        let has_address = is_explicit || sources != [None; 3];
        let Config { working_dir: dir, config_file, .. } = &self.config;
        // A relative `dir` depends on where the server was started, so its file says more.
        let names_dir = self.source("dir").is_some_and(|it| {
            *it == SettingSource::Flag
                || dir.starts_with('/')
                || config_file.is_empty() && !has_address
        });
        if !names_dir && (config_file.is_empty() || is_explicit) {
            return Ok(());
        }
        let mut connection = self.connect().ok();
        let info = connection.as_mut().and_then(|it| it.request_info("server").ok());
        let info = info.unwrap_or_default();
        let own_dir = connection.as_mut().and_then(|it| config_value(it, "dir"));
        let holds_lock = match names_dir.then(|| pools::lock_shared(Path::new(dir))) {
            Some(Err(StartError::Locked { pid: Some(holder), .. })) => {
                info.value("process_id").map(|pid| pid == holder.to_string())
            }
            _ => None,
        };
        let resolve = |path: &str| fs::canonicalize(path).unwrap_or_else(|_| path.into());
        let own_file =
            info.value("config_file").filter(|it| !it.is_empty() && !config_file.is_empty());
        let is_named = match own_dir.filter(|_| names_dir) {
            // In a container the folder has another path, and process IDs are not unique.
            Some(own) => {
                Some(resolve(&own) == resolve(dir) || has_address && holds_lock == Some(true))
            }
            None => holds_lock.or(own_file.map(|own| resolve(own) == resolve(config_file))),
        };
        if is_named.unwrap_or(has_address) {
            return Ok(());
        }
        let verb =
            if is_named.is_some() { "does not use" } else { "does not confirm that it uses" };
        let named = if names_dir { dir } else { config_file };
        Err(format!("The server at {self} {verb} '{named}'. Name the right one with --port.")
            .into())
    }

    /// Fails if the tool has used the default port, and the server there lacks a socket or another
    /// port that was named.
    pub(super) fn verify_listeners(
        &self,
        connection: &mut ServerConnection,
    ) -> Result<(), ToolError> {
        if self.args.port.is_some() || self.socket.is_some() || self.source("port").is_some() {
            return Ok(());
        }
        for (name, named) in [
            ("unixsocket", self.config.unixsocket.clone()),
            ("tls-port", self.config.tls.port.to_string()),
            ("cluster-port", self.config.cluster.port.to_string()),
        ] {
            if self.source(name).is_some()
                && config_value(connection, name).is_some_and(|own| own != named)
            {
                let reason =
                    format!("its {name} is not {named}. Name the right one with -p or -s.");
                return Err(self.error(reason));
            }
        }
        Ok(())
    }

    /// Adds the server's address to an error of its connection.
    pub(super) fn error(&self, reason: impl fmt::Display) -> ToolError {
        format!("The server at {self}: {reason}").into()
    }
}

impl fmt::Display for TargetServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.socket {
            Some(path) => path.display().fmt(f),
            None => self.address.fmt(f),
        }
    }
}

/// The host at which a tool reaches a server of this machine with this `bind`.
pub(super) fn local_host(bind: &[String]) -> &str {
    let mut hosts = bind.iter().map(|arg| arg.trim_start_matches('-'));
    hosts.find(|arg| !matches!(*arg, "*" | "0.0.0.0" | "::" | "::*")).unwrap_or("127.0.0.1")
}

/// Parses `HOST:PORT`. An IPv6 address needs no brackets, because redirects have none.
pub(super) fn parse_address(text: &str) -> Option<NodeAddress> {
    let (host, port) = text.rsplit_once(':')?;
    Some(NodeAddress { host: host.trim_matches(['[', ']']).to_owned(), port: port.parse().ok()? })
}

/// The value of a directive on the server, unless that refuses `CONFIG GET`.
pub(super) fn config_value(connection: &mut ServerConnection, name: &str) -> Option<String> {
    let reply = connection.call(&[b"CONFIG", b"GET", name.as_bytes()]);
    let Ok(RespValue::Array(pair)) = reply else { return None };
    let [_, RespValue::Bulk(value)] = &pair[..] else { return None };
    Some(String::from_utf8_lossy(value).into_owned())
}

/// Turns an error reply into an error.
pub(super) fn check_reply(reply: RespValue) -> io::Result<RespValue> {
    let RespValue::Error(line) = reply else { return Ok(reply) };
    Err(io::Error::other(String::from_utf8_lossy(&line)))
}
