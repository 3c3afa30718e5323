//! The settings of resolv.conf(5), and the names that they make of a relative one.

use hickory_resolver::proto::rr::Name;
use nix::net::if_::if_nametoindex;
use resolv_conf::ScopedIp;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

const DNS_PORT: u16 = 53;
// The limits of the C library.
const MAX_NAME_SERVERS: usize = 3;
const MAX_NDOTS: u32 = 15;
const MAX_TIMEOUT_SECS: u32 = 30;
const MAX_ATTEMPTS: u32 = 5;

#[derive(Debug)]
pub(super) struct Settings {
    /// Never empty.
    pub(super) servers: Vec<SocketAddr>,
    /// The time limit for one query to one server.
    pub(super) timeout: Duration,
    /// How often each server is tried.
    pub(super) attempts: u32,
    pub(super) uses_tcp: bool,
    search: Vec<Name>,
    ndots: usize,
    /// Whether a name without a dot is also tried as a top-level domain.
    queries_top_level: bool,
}

impl Settings {
    /// Parses the `text` of /etc/resolv.conf on the host `host_name`. Like the C library, this
    /// skips what it cannot read.
    pub(super) fn parse(text: &[u8], host_name: &str) -> Self {
        let text = String::from_utf8_lossy(text);
        let lines = text.split_inclusive('\n');
        let text: String = lines.filter(|line| is_setting(line.as_bytes())).collect();
        let (config, _) = resolv_conf::Config::parse_with_errors(text.as_bytes());

        let listed = config.nameservers.iter().take(MAX_NAME_SERVERS);
        let mut servers: Vec<_> = listed.map(socket_address).collect();
        if servers.is_empty() {
            servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }

        let mut domains: Vec<_> = config
            .get_last_search_or_domain()
            .map(String::as_str)
            .collect();
        if domains.is_empty() {
            domains.extend(host_name.split_once('.').map(|(_, domain)| domain));
        }
        let search = domains.into_iter().map(Name::from_str_relaxed);

        Self {
            servers,
            timeout: Duration::from_secs(config.timeout.clamp(1, MAX_TIMEOUT_SECS).into()),
            attempts: config.attempts.clamp(1, MAX_ATTEMPTS),
            uses_tcp: config.use_vc,
            search: search.flatten().collect(),
            ndots: config.ndots.min(MAX_NDOTS) as usize,
            queries_top_level: !config.no_tld_query,
        }
    }

    /// Lists the absolute names that `name` can stand for, in the order of res_search(3).
    pub(super) fn list_candidates(&self, name: &Name) -> Vec<Name> {
        if name.is_fqdn() {
            return vec![name.clone()];
        }

        let root = Name::root();
        let dots = name.iter().count().saturating_sub(1);
        let mut domains: Vec<_> = self.search.iter().collect();
        if dots >= self.ndots {
            domains.insert(0, &root);
        } else if dots > 0 || self.queries_top_level || domains.is_empty() {
            domains.push(&root);
        }

        let mut candidates = Vec::new();
        for domain in domains {
            // The result can be too long for a name.
            if let Ok(candidate) = name.clone().append_domain(domain)
                && !candidates.contains(&candidate)
            {
                candidates.push(candidate);
            }
        }
        candidates
    }
}

/// Whether `line` starts with its keyword, and has a value. The library would accept others too.
fn is_setting(line: &[u8]) -> bool {
    let separator = line
        .trim_ascii_end()
        .iter()
        .position(u8::is_ascii_whitespace);
    separator.is_some_and(|position| position > 0)
}

/// The zone of an IPv6 server is the name or the index of an interface.
fn socket_address(server: &ScopedIp) -> SocketAddr {
    match server {
        ScopedIp::V4(address) => (*address, DNS_PORT).into(),
        ScopedIp::V6(address, zone) => {
            let zone = zone.as_deref().unwrap_or_default();
            let index = if_nametoindex(zone).ok().or_else(|| zone.parse().ok());
            SocketAddrV6::new(*address, DNS_PORT, 0, index.unwrap_or(0)).into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates(text: &str, name: &str) -> String {
        let settings = Settings::parse(text.as_bytes(), "lb1.mgmt");
        let names = settings.list_candidates(&name.parse().unwrap());
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        names.join(" ")
    }

    #[test]
    fn names_are_tried_in_the_order_of_the_c_library() {
        for (text, name, expected) in [
            ("search a b", "web", "web.a. web.b. web."),
            ("search a b", "web.x", "web.x. web.x.a. web.x.b."),
            ("search a b", "web.", "web."),
            ("search a\noptions ndots:2", "web.x", "web.x.a. web.x."),
            ("search a\noptions ndots:0", "web", "web. web.a."),
            ("search a\noptions no-tld-query", "web", "web.a."),
            ("search a\ndomain b", "web", "web.b. web."),
            ("domain b\nsearch a", "web", "web.a. web."),
            ("search . a", "web", "web. web.a."),
            ("search a\n search b\nsearch", "web", "web.a. web."),
            ("options bogus", "web", "web.mgmt. web."),
        ] {
            assert_eq!(candidates(text, name), expected, "{text}");
        }
    }

    #[test]
    fn servers_keep_their_zone_and_default_to_this_host() {
        let first = |text: &str| Settings::parse(text.as_bytes(), "lb1").servers[0].to_string();

        assert_eq!(first("search example.org"), "127.0.0.1:53");
        assert_eq!(first("nameserver fe80::53%lo"), "[fe80::53%1]:53");
    }

    #[test]
    fn comment_in_another_encoding_keeps_its_name_server() {
        let settings = Settings::parse(b"nameserver 192.0.2.53 # B\xfcro\n", "lb1");
        assert_eq!(settings.servers, ["192.0.2.53:53".parse().unwrap()]);
    }
}
