//! The cluster port: accepts connections from other nodes, and passes their frames to the control
//! plane.

use std::{io, net::TcpListener, sync::Arc, time::Duration};

use tokio::{
    net::TcpStream,
    sync::{Semaphore, mpsc::Sender, oneshot},
    time::timeout,
};

use super::{
    connection::{BusOptions, read_frame, write_frame},
    frame::Frame,
    relay::{Inlet, Way},
};
use crate::{
    cluster::{Answer, driver::Event},
    config::Config,
    os::{
        listener::{self, SocketOptions, is_no_such_family, is_not_ours, listen_alone},
        start_error::StartError,
    },
};

/// Maximum number of concurrent connections: several for each node of a large cluster.
const CONNECTIONS_MAX: usize = 4096;
/// How long a connection may be idle. A link closes itself earlier.
const SILENT_MAX: Duration = Duration::from_secs(120);
/// The pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);
/// The listen backlog.
const BACKLOG: u32 = 511;

/// Listens on the cluster port at all addresses where clients are served.
pub(crate) fn listen(config: &Config, port: u16) -> Result<Vec<TcpListener>, StartError> {
    let mut listeners = Vec::new();
    for word in &config.bind {
        let (name, is_optional) =
            word.strip_prefix('-').map_or((word.as_str(), false), |name| (name, true));
        let address = listener::resolve(name, port)?;
        let listen = || {
            let socket = listen_alone(address, SocketOptions { backlog: BACKLOG, keepalive_s: 0 })?;
            socket.set_nonblocking(true)?;
            Ok(socket.into())
        };
        match listen() {
            Ok(listener) => listeners.push(listener),
            Err(error) if is_optional && (is_no_such_family(&error) || is_not_ours(&error)) => {}
            Err(error) => {
                let why: io::Error = error;
                return Err(StartError::Cluster(
                    "cluster-port",
                    format!("{address} cannot be listened on: {why}."),
                ));
            }
        }
    }
    Ok(listeners)
}

/// Accepts connections forever.
pub(crate) async fn accept(
    listener: TcpListener,
    terms: BusOptions,
    events: Sender<Event>,
    inlet: Inlet,
) {
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!("The cluster port cannot be served: {error}"),
    };
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_AGAIN).await;
            continue;
        };
        // Without a permit the connection is closed.
        let Ok(place) = Arc::clone(&places).try_acquire_owned() else { continue };
        let (terms, events, way) = (terms.clone(), events.clone(), inlet.way());
        tokio::spawn(async move {
            let from = stream.peer_addr();
            if let (Err(error), Ok(from)) = (serve(stream, &terms, &events, way).await, from)
                && error.kind() != io::ErrorKind::UnexpectedEof
            {
                tracing::warn!(
                    "The connection from {from} to the cluster port was closed: {error}"
                );
            }
            drop(place);
        });
    }
}

/// Serves a connection until it ends.
async fn serve(
    stream: TcpStream,
    terms: &BusOptions,
    events: &Sender<Event>,
    mut way: Way,
) -> io::Result<()> {
    let mut wire = terms.accept(stream).await?;
    let gone = |_| io::Error::from(io::ErrorKind::UnexpectedEof);
    let (here, there) = wire.ends;
    if wire.node.is_some() {
        events.send(Event::Seen(here.ip())).await.map_err(gone)?;
    }
    loop {
        let frame = timeout(SILENT_MAX, read_frame(&mut wire.socket, &terms.traffic)).await;
        let (cluster, frame) =
            frame.unwrap_or_else(|_| Err(io::ErrorKind::UnexpectedEof.into()))?;
        let event = match (frame, wire.node) {
            (Frame::Raft { mut from, message }, Some(node)) => {
                if from.host.is_empty() {
                    from.host = there.ip().to_string();
                }
                Event::Raft { cluster, node, from, message }
            }
            (Frame::Alive { mut from, port, standing }, Some(node)) => {
                if from.host.is_empty() {
                    from.host = there.ip().to_string();
                }
                terms.places.note(from.clone(), there.ip(), port);
                Event::Alive { cluster, node, from, standing }
            }
            (Frame::Publish(commands), Some(node)) => {
                way.pass(node, &commands).await;
                continue;
            }
            (Frame::Search { topology, request }, Some(node)) => {
                let answer = Frame::Found(way.search(node, topology, &request).await);
                write_frame(&mut wire.socket, &answer.encode(cluster), &terms.traffic).await?;
                continue;
            }
            (
                Frame::Raft { .. } | Frame::Alive { .. } | Frame::Publish(_) | Frame::Search { .. },
                None,
            ) => {
                return Err(io::Error::other("it sent no node ID"));
            }
            (Frame::Answer(_) | Frame::Found(_), _) => {
                return Err(io::Error::other("it sent an unsolicited response"));
            }
            (Frame::Question(question), _) => {
                let (reply, answer) = oneshot::channel();
                events
                    .send(Event::Question { question, from: there.ip(), reply })
                    .await
                    .map_err(gone)?;
                let answer = answer.await.unwrap_or(Answer::Busy);
                let frame = Frame::Answer(answer).encode(cluster);
                write_frame(&mut wire.socket, &frame, &terms.traffic).await?;
                continue;
            }
        };
        events.send(event).await.map_err(gone)?;
    }
}
