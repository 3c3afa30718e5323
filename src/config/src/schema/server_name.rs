//! The DNS names that stand for real servers.

use derive_more::Display;
use hamesh_state::address::is_host_name;
use std::str::FromStr;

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
            Some((host, port)) if is_host_name(host) => Ok(Self::Host {
                host: host.to_owned(),
                port: port.parse().map_err(drop)?,
            }),
            None if text.starts_with('_') && is_host_name(text) => Ok(Self::Srv(text.to_owned())),
            Some(_) | None => Err(()),
        }
    }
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
