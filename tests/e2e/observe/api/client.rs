//! A single-node cluster, and a plain HTTP client for the TCP listener.

use crate::harness::hamesh;
use crate::testbed::{LB1, Testbed, base_config, network};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::Cluster;
use hamesh_lab::host::Host;
use hamesh_lab::metrics::METRICS_ADDRESS;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::TIMEOUT;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

pub const TOKEN: &str = "c2VjcmV0LWFwaS10b2tlbg";

/// Starts only lb1, which holds the VIP. `extra` is appended to `cluster.toml`.
pub fn single_node(dir: &Path, extra: &str) -> Result<Testbed> {
    let config = base_config(VrrpVariant::V3) + extra;
    Testbed::new(network(dir)?, "lb1", |topology| {
        Cluster::bootstrap(topology, hamesh(), &config, &mut |_| {})
    })
}

/// Replaces text in the `hamesh.toml` of lb1.
pub fn edit_node_file(bed: &Testbed, from: &str, to: &str) -> Result<()> {
    let file = bed.host(LB1).dir().join("hamesh.toml");
    let text = fs::read_to_string(&file)?;
    ensure!(text.contains(from), "hamesh.toml lacks `{from}`");
    Ok(fs::write(&file, text.replace(from, to))?)
}

/// Makes lb1 accept [`TOKEN`].
pub fn enable_token(bed: &Testbed) -> Result<()> {
    let file = bed.host(LB1).dir().join("api.key");
    fs::write(&file, format!("{TOKEN}\n"))?;
    fs::set_permissions(&file, PermissionsExt::from_mode(0o600))?;
    edit_node_file(bed, "[admin]", "[admin]\ntoken_file = 'api.key'")?;
    bed.cluster.command(LB1, &["reload"]).map(drop)
}

/// Sends a request such as `GET /healthz`. Each of `headers` ends in CRLF.
pub fn send(host: &Host, request: &str, headers: &str, body: &str) -> Result<TcpStream> {
    let mut stream = host
        .netns()
        .run(|| Ok(TcpStream::connect(METRICS_ADDRESS)?))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(
        format!(
            "{request} HTTP/1.0\r\n{headers}content-length: {}\r\n\r\n{body}",
            body.len()
        )
        .as_bytes(),
    )?;
    Ok(stream)
}

/// Returns the status and the body.
pub fn receive(mut stream: TcpStream) -> Result<(u16, String)> {
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response
        .split_once("\r\n\r\n")
        .context("incomplete response")?;
    Ok((
        head.split(' ').nth(1).context("no status")?.parse()?,
        body.to_owned(),
    ))
}

/// Checks the status of a request without a body, and returns the body of the response.
pub fn expect(host: &Host, request: &str, expected: u16) -> Result<String> {
    let (status, body) = receive(send(host, request, "", "")?)?;
    ensure!(
        status == expected,
        "{request} on {} returned {status} instead of {expected}: {body}",
        host.name()
    );
    Ok(body)
}

/// Checks the status of a command, and returns the body of the response.
pub fn expect_command(host: &Host, token: &str, command: &str, expected: u16) -> Result<String> {
    let headers = format!("authorization: Bearer {token}\r\ncontent-type: application/json\r\n");
    let (status, body) = receive(send(host, "POST /v1/commands", &headers, command)?)?;
    ensure!(
        status == expected,
        "{command} returned {status} instead of {expected}: {body}"
    );
    Ok(body)
}
