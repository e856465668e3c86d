//! An asynchronous socket with or without TLS, as one type.

use std::{
    io,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
};

use rustls::ServerConnection;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
};
use tokio_rustls::{client, server};

/// A socket, with or without TLS.
pub(crate) trait BusSocket: AsyncRead + AsyncWrite + Send + Unpin {
    /// Its file descriptor.
    fn descriptor(&self) -> BorrowedFd<'_>;

    /// Removes an accepted TCP connection from tokio, with its TLS session if it has one.
    fn into_parts(self: Box<Self>) -> io::Result<(OwnedFd, Option<ServerConnection>)> {
        Err(io::ErrorKind::Unsupported.into())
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
