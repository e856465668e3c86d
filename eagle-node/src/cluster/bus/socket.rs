//! An asynchronous socket with or without TLS, as one type.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
};

use rustls::ServerConnection;
use tokio::{
    io::{AsyncRead, AsyncWrite, BufReader},
    net::{TcpSocket, TcpStream, UnixStream},
};
use tokio_rustls::{client, server};

use crate::os::threads::lookup_host;

/// A socket, with or without TLS.
pub(crate) trait BusSocket: AsyncRead + AsyncWrite + Send + Unpin {
    /// Its file descriptor.
    fn descriptor(&self) -> BorrowedFd<'_>;

    /// Removes an accepted TCP connection from tokio, with its TLS session if it has one.
    fn into_parts(self: Box<Self>) -> io::Result<(OwnedFd, Option<ServerConnection>)> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl BusSocket for BufReader<Box<dyn BusSocket>> {
    fn descriptor(&self) -> BorrowedFd<'_> {
        self.get_ref().descriptor()
    }
}

impl BusSocket for TcpStream {
    fn descriptor(&self) -> BorrowedFd<'_> {
        self.as_fd()
    }

    fn into_parts(self: Box<Self>) -> io::Result<(OwnedFd, Option<ServerConnection>)> {
        Ok((self.into_std()?.into(), None))
    }
}

impl BusSocket for server::TlsStream<TcpStream> {
    fn descriptor(&self) -> BorrowedFd<'_> {
        self.get_ref().0.as_fd()
    }

    fn into_parts(self: Box<Self>) -> io::Result<(OwnedFd, Option<ServerConnection>)> {
        let (socket, session) = self.into_inner();
        Ok((socket.into_std()?.into(), Some(session)))
    }
}

impl BusSocket for client::TlsStream<TcpStream> {
    fn descriptor(&self) -> BorrowedFd<'_> {
        self.get_ref().0.as_fd()
    }
}

impl BusSocket for UnixStream {
    fn descriptor(&self) -> BorrowedFd<'_> {
        self.as_fd()
    }
}

/// Connects from the local port of an earlier connection of this function, or else from any.
///
/// Linux never picks a port that is in TIME_WAIT with another host. It does let a bound socket take
/// one over, if TCP timestamps keep the segments of the two connections apart (RFC 6191).
pub(super) async fn connect_reusing_port(
    port: Option<u16>,
    to: (&str, u16),
) -> io::Result<TcpStream> {
    let mut result = Err(io::ErrorKind::NotFound.into());
    for address in lookup_host(to).await? {
        result = connect_from(port, address).await;
        if result.is_err() && port.is_some() {
            result = connect_from(None, address).await;
        }
        if result.is_ok() {
            break;
        }
    }
    result
}

async fn connect_from(port: Option<u16>, to: SocketAddr) -> io::Result<TcpStream> {
    let (socket, any): (_, IpAddr) = match to {
        SocketAddr::V4(_) => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
        SocketAddr::V6(_) => (TcpSocket::new_v6()?, Ipv6Addr::UNSPECIFIED.into()),
    };
    socket.set_reuseaddr(true)?;
    if let Some(port) = port {
        socket.bind((any, port).into())?;
    }
    socket.connect(to).await
}
