//! A minimal HTTP client for tests. It uses HTTP/1.0, so that a response ends with its connection and is not chunked.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result};

/// The timeout for connecting, and for each read and write.
const ANSWER_TIME: Duration = Duration::from_secs(60);

/// The maximum size of a response, in bytes.
const ANSWER_LIMIT: u64 = 64 << 20;

/// Sends a GET request, and returns the response's status and body.
///
/// # Errors
/// No HTTP response arrives in time.
pub fn get(address: SocketAddr, path: &str) -> Result<(u16, String)> {
    request(address, "GET", path, &[], "")
}

/// Sends a request with `headers` such as `depth: 1`, and returns the response's status and body.
///
/// # Errors
/// No HTTP response arrives in time, or it is not UTF-8.
pub fn request(address: SocketAddr, method: &str, path: &str, headers: &[&str], body: &str) -> Result<(u16, String)> {
    let mut stream = TcpStream::connect_timeout(&address, ANSWER_TIME)?;
    stream.set_read_timeout(Some(ANSWER_TIME))?;
    stream.set_write_timeout(Some(ANSWER_TIME))?;
    let mut sent = format!("{method} {path} HTTP/1.0\r\nhost: {address}\r\ncontent-length: {}\r\n", body.len());
    sent.extend(headers.iter().flat_map(|header| [header, "\r\n"]));
    sent.extend(["\r\n", body]);
    stream.write_all(sent.as_bytes())?;

    let mut answer = String::new();
    stream.take(ANSWER_LIMIT).read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").context("an answer has a head")?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).context("a head has a status")?;
    Ok((status, body.into()))
}
