//! Scrapes a node's Prometheus metrics.

use super::host::Host;
use super::wait::TIMEOUT;
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};

/// The metrics endpoint inside each node's network namespace.
pub const METRICS_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9746);

/// Returns the text of `/metrics` of the node on `host`.
///
/// # Errors
/// The request fails.
pub fn metrics_page(host: &Host) -> Result<String> {
    host.netns().run(|| {
        let mut stream = TcpStream::connect_timeout(&METRICS_ADDRESS, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        http_get(&mut stream, "/metrics")
    })
}

/// Returns the samples of the node on `host`, with keys of the form `name{label="value"}`.
///
/// # Errors
/// The request fails, or a line cannot be parsed.
pub fn metrics(host: &Host) -> Result<BTreeMap<String, f64>> {
    let page = metrics_page(host)?;
    let parse = |line: &str| {
        let (name, value) = line.rsplit_once(' ')?;
        Some((name.to_owned(), value.parse().ok()?))
    };
    let lines = page
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|line| parse(line).with_context(|| format!("malformed sample: `{line}`")))
        .collect()
}

/// Sends one GET request, reads until the server closes the connection, and returns the body.
///
/// # Errors
/// The connection fails, or the status is not 200.
pub fn http_get(stream: &mut (impl Read + Write), path: &str) -> Result<String> {
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nhost: hamesh\r\nconnection: close\r\n\r\n"
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response
        .split_once("\r\n\r\n")
        .context("incomplete HTTP response")?;
    ensure!(head.starts_with("HTTP/1.1 200"), "{head}");
    Ok(body.to_owned())
}
