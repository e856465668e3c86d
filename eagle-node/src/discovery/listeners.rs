//! The listening sockets of `sentinel-port` and `primary-port`. They follow `CONFIG SET bind`, and
//! close when the node shuts down.

use std::{io, net::TcpListener, sync::Arc, time::Duration};

use tokio::{task::JoinSet, time::sleep};

use super::{DiscoveryContext, accepted::AcceptedClient, primary_port, sentinel};
use crate::{
    config::Config,
    os::{
        listener::{
            SocketOptions, is_address_unavailable, is_family_unsupported, listen_exclusive, resolve,
        },
        start_error::StartError,
        threads::run_blocking,
    },
    shared::client_permits::PermitKind,
};

/// How often the configuration and the shutdown are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The pause after new addresses could not be bound.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Which of the two ports a socket belongs to.
#[derive(Clone, Copy, Debug)]
enum DiscoveryPort {
    Sentinel,
    Primary,
}

impl DiscoveryPort {
    fn permits(self) -> &'static [PermitKind] {
        match self {
            Self::Sentinel => &[PermitKind::Client, PermitKind::SentinelReserve],
            Self::Primary => &[PermitKind::Client],
        }
    }

    fn directive(self) -> &'static str {
        match self {
            Self::Sentinel => "sentinel-port",
            Self::Primary => "primary-port",
        }
    }
}

/// The sockets of both ports.
pub(super) struct DiscoveryListeners {
    /// The value of `bind` for which they were opened.
    bind: Vec<String>,
    sockets: Vec<(DiscoveryPort, TcpListener)>,
}

impl DiscoveryListeners {
    /// Listens on the ports that are set, at all addresses of `bind`. May block on DNS.
    pub(super) fn bind(config: &Config) -> Result<Self, StartError> {
        let ports = [
            (DiscoveryPort::Sentinel, config.cluster.sentinel_port),
            (DiscoveryPort::Primary, config.cluster.primary_port),
        ];
        let mut sockets = Vec::new();
        for (port, number) in ports.into_iter().filter(|(_, number)| *number > 0) {
            for entry in &config.bind {
                sockets.extend(listen(entry, port, number, config)?.map(|socket| (port, socket)));
            }
        }
        Ok(Self { bind: config.bind.clone(), sockets })
    }

    /// Accepts clients until the node shuts down. Never returns, because connections outlive that.
    pub(super) async fn serve(mut self, context: &Arc<DiscoveryContext>) {
        let is_draining = || *context.is_stopping.borrow();
        while !is_draining() {
            let mut tasks = JoinSet::new();
            for (port, socket) in self.sockets.drain(..) {
                tasks.spawn(accept(port, socket, Arc::clone(context)));
            }
            while !is_draining() && context.node.shared.config().1.bind == self.bind {
                sleep(POLL_INTERVAL).await;
            }
            // An old address may conflict with a new one, so it is closed first.
            tasks.shutdown().await;
            while !is_draining() {
                let (_, config) = context.node.shared.config();
                match run_blocking(move || Self::bind(&config)).await {
                    Ok(Ok(listeners)) => {
                        self = listeners;
                        break;
                    }
                    Ok(Err(error)) => tracing::error!("After the change of bind: {error}"),
                    Err(_) => {}
                }
                sleep(BIND_RETRY_DELAY).await;
            }
        }
        std::future::pending::<()>().await;
    }
}

/// Listens at one entry of `bind`. `None` if this machine lacks an address that it need not have.
fn listen(
    entry: &str,
    port: DiscoveryPort,
    number: u16,
    config: &Config,
) -> Result<Option<TcpListener>, StartError> {
    let (name, is_optional) = entry.strip_prefix('-').map_or((entry, false), |name| (name, true));
    let address = resolve(name, number)?;
    let options =
        SocketOptions { backlog: config.tcp_backlog, keepalive_s: config.tcp_keepalive_s };
    let socket = listen_exclusive(address, options)
        .and_then(|socket| socket.set_nonblocking(true).map(|()| socket));
    match socket {
        Ok(socket) => {
            tracing::info!("Listening on {} {address}", port.directive());
            Ok(Some(socket.into()))
        }
        Err(error)
            if is_family_unsupported(&error) || is_optional && is_address_unavailable(&error) =>
        {
            Ok(None)
        }
        Err(error) => Err(StartError::Cluster(
            port.directive(),
            format!("{address} cannot be listened on: {error}."),
        )),
    }
}

/// Accepts connections until the task is aborted, and serves each in a task of its own.
async fn accept(port: DiscoveryPort, socket: TcpListener, context: Arc<DiscoveryContext>) {
    let socket = match tokio::net::TcpListener::from_std(socket) {
        Ok(socket) => socket,
        Err(error) => return tracing::error!("{} cannot be served: {error}", port.directive()),
    };
    loop {
        let Ok((stream, _)) = socket.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let Some(client) = AcceptedClient::admit(stream, port.permits(), &context.node.shared)
        else {
            continue;
        };
        let context = Arc::clone(&context);
        tokio::spawn(async move {
            let remote = client.remote;
            let result: io::Result<()> = match port {
                DiscoveryPort::Sentinel => sentinel::serve(client, &context).await,
                DiscoveryPort::Primary => primary_port::serve(client, &context).await,
            };
            if let Err(error) = result {
                tracing::debug!(%remote, %error, "Closed a connection to {}", port.directive());
            }
        });
    }
}
