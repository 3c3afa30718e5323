//! What a node of the laboratory answers over HTTP, its metrics above all.

use super::host::Host;
use super::wait::TIMEOUT;
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};

/// Where each node has its metrics, on a host of its own.
pub const METRICS_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9746);

/// The metrics of the node on a host, each with its labels as the page has them.
///
/// # Errors
/// No page, or a line that is no metric.
pub fn metrics(host: &Host) -> Result<BTreeMap<String, f64>> {
    let page = host.netns().run(|| {
        let mut stream = TcpStream::connect_timeout(&METRICS_ADDRESS, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        http_get(&mut stream, "/metrics")
    })?;
    let read = |line: &str| {
        let (name, value) = line.rsplit_once(' ')?;
        Some((name.to_owned(), value.parse().ok()?))
    };
    let lines = page.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| read(line).with_context(|| format!("no metric: `{line}`"))).collect()
}

/// A page, over a connection that is for this one.
///
/// # Errors
/// Any answer but the page.
pub fn http_get(stream: &mut (impl Read + Write), path: &str) -> Result<String> {
    write!(stream, "GET {path} HTTP/1.1\r\nhost: hamesh\r\nconnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
    ensure!(head.starts_with("HTTP/1.1 200"), "{head}");
    Ok(body.to_owned())
}
