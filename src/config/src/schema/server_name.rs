//! The DNS names that stand for real servers.

use derive_more::Display;
use std::str::FromStr;

/// The longest name, without its final dot (RFC 1035 section 2.3.4).
const MAX_NAME_LEN: usize = 253;
const MAX_LABEL_LEN: usize = 63;

/// The `address` of an entry in `server`, if that is not an IP address.
#[derive(Clone, Debug, Display, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerName {
    /// `app.example.com:80`: each A and AAAA record is a server.
    #[display("{host}:{port}")]
    Host {
        /// The name to look up.
        host: String,
        /// The port of all servers.
        port: u16,
    },
    /// `_http._tcp.example.com`: the SRV records (RFC 2782) give hosts, ports and weights.
    Srv(String),
}

impl FromStr for ServerName {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text.split_once(':') {
            Some((host, port)) if is_domain_name(host) => Ok(Self::Host {
                host: host.to_owned(),
                port: port.parse().map_err(drop)?,
            }),
            None if text.starts_with('_') && is_domain_name(text) => Ok(Self::Srv(text.to_owned())),
            Some(_) | None => Err(()),
        }
    }
}

/// Whether `text` is a domain name. A mistyped IPv4 address is not, because its last label is a
/// number (RFC 3696 section 2).
fn is_domain_name(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_label = |label: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        (1..=MAX_LABEL_LEN).contains(&label.len()) && label.chars().all(is_allowed)
    };

    let last_label = name.rsplit('.').next().unwrap_or_default();
    let ends_with_number = last_label.chars().all(|c| c.is_ascii_digit());
    name.len() <= MAX_NAME_LEN && name.split('.').all(is_label) && !ends_with_number
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_displayed_as_it_is_written() {
        for text in ["app:80", "app.example.com.:8080", "_http._tcp.example.com"] {
            assert_eq!(text.parse::<ServerName>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn mistyped_address_is_not_a_name() {
        let texts = ["10.0.5:80", "10.0.5.256:80", "10.0.5.11", "app", "a..b:80"];
        for text in texts.into_iter().chain(["app:http", "2001:db8::1", ":80"]) {
            assert_eq!(text.parse::<ServerName>(), Err(()), "{text}");
        }
    }
}
