//! A minimal HTTP client for the admin port: one request per connection.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};

/// The response timeout, long enough for a loaded machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// The status line and headers.
    pub head: String,
    /// The body.
    pub body: String,
}

/// Sends a GET with HTTP/1.0, so the response is not chunked and the server closes the connection.
///
/// # Errors
/// If the connection fails or the response is not HTTP.
pub fn get(address: SocketAddr, path: &str) -> io::Result<HttpResponse> {
    send_raw(address, &format!("GET {path} HTTP/1.0\r\nHost: eagle\r\n\r\n"))
}

/// The same with a login, which is given as `user:password`.
///
/// # Errors
/// As [`get`].
pub fn get_as(address: SocketAddr, path: &str, login: &str) -> io::Result<HttpResponse> {
    let login = STANDARD.encode(login);
    send_raw(address, &format!("GET {path} HTTP/1.0\r\nAuthorization: Basic {login}\r\n\r\n"))
}

/// Sends a raw request and reads until the server closes the connection.
///
/// # Errors
/// As [`get`].
pub fn send_raw(address: SocketAddr, request: &str) -> io::Result<HttpResponse> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    let mut text = Vec::new();
    stream.read_to_end(&mut text)?;
    let text = String::from_utf8(text).map_err(io::Error::other)?;
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, text.clone());
    let (head, body) = text.split_once("\r\n\r\n").ok_or_else(malformed)?;
    let status =
        head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or_else(malformed)?;
    Ok(HttpResponse { status, head: head.to_owned(), body: body.to_owned() })
}
