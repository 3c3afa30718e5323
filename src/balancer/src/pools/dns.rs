//! Looks up the servers that a DNS name stands for.

use super::resolver::{LookupError, Resolver};
use futures_util::future::join_all;
use hamesh_config::ServerName;
use hamesh_state::address::Family;
use hickory_resolver::Hosts;
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::rdata::SRV;
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

const HOSTS_FILE: &str = "/etc/hosts";

/// The result of a lookup.
#[derive(Debug)]
pub struct Answer {
    /// The address and port of each server, with its settings.
    pub servers: BTreeMap<SocketAddr, Target>,
    /// The shortest lifetime of the records.
    pub ttl: Duration,
    /// The first SRV target whose lookup has failed. The servers of the others are included.
    pub failed_target: Option<TargetError>,
}

/// The settings of a server in its SRV record. A host name gives the defaults.
#[derive(Clone, Copy, Debug, Default)]
pub struct Target {
    /// The weight, or `None` if the configured one applies.
    pub weight: Option<u32>,
    /// The priority. Servers with a lower value are preferred (RFC 2782).
    pub priority: u16,
}

/// The lookup of one target of an SRV record has failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot resolve its target {0}: {1}")]
pub struct TargetError(String, LookupError);

/// Looks up the addresses of `name` in `families`. A name without records has no servers.
pub async fn look_up(name: &ServerName, families: &[Family]) -> Result<Answer, LookupError> {
    let mut answer = Answer {
        servers: BTreeMap::new(),
        ttl: Duration::MAX,
        failed_target: None,
    };

    let address_types: Vec<_> = families.iter().copied().map(address_type).collect();
    match name {
        ServerName::Host { host, port } => {
            let host = Name::from_str_relaxed(host.as_str())?;
            let hosts = parse_hosts(&fs::read(HOSTS_FILE).unwrap_or_default());
            let mut records = find_in_hosts(&hosts, &host, families);
            if records.is_empty() {
                let resolver = Resolver::from_system()?;
                records = resolver.search(&host, &address_types).await?;
            }
            answer.add(&records, *port, Target::default());
        }
        ServerName::Srv(name) => {
            let resolver = Resolver::from_system()?;
            let name = Name::from_str_relaxed(name.as_str())?;
            let records = resolver.search(&name, &[RecordType::SRV]).await?;
            answer.limit_ttl(&records);

            let targets = sorted_targets(&records);
            let lookups = targets
                .iter()
                .map(|srv| resolver.search(&srv.target, &address_types));
            for (srv, result) in targets.iter().zip(join_all(lookups).await) {
                answer.add_target(srv, result);
            }
        }
    }

    Ok(answer)
}

/// Returns the addresses of `host` in /etc/hosts. As for getaddrinfo(3), an entry for either family
/// makes a name server unnecessary.
fn find_in_hosts(hosts: &Hosts, host: &Name, families: &[Family]) -> Vec<Record> {
    let mut records = Vec::new();
    // The C library compares the text, so the final dot prevents a match.
    if host.is_fqdn() {
        return records;
    }

    for family in families {
        let query = Query::query(host.clone(), address_type(*family));
        if let Some(lookup) = hosts.lookup_static_host(&query) {
            records.extend_from_slice(lookup.answers());
        }
    }
    records
}

/// Parses the contents of /etc/hosts, whose comments can have any encoding.
fn parse_hosts(contents: &[u8]) -> Hosts {
    let mut hosts = Hosts::default();
    let text = String::from_utf8_lossy(contents);
    // Only invalid UTF-8 would be an error.
    hosts.read_hosts_conf(text.as_bytes()).ok();
    hosts
}

fn address_type(family: Family) -> RecordType {
    match family {
        Family::V4 => RecordType::A,
        Family::V6 => RecordType::AAAA,
    }
}

impl Answer {
    /// Adds the `result` of the lookup of the target of `srv`.
    fn add_target(&mut self, srv: &SRV, result: Result<Vec<Record>, LookupError>) {
        // In SRV, weight 0 is the default, and does not mean that a server is unused.
        let weight = (srv.weight > 0).then_some(srv.weight.into());
        let priority = srv.priority;

        match result {
            Ok(records) => self.add(&records, srv.port, Target { weight, priority }),
            Err(cause) => {
                let error = TargetError(srv.target.to_string(), cause);
                self.failed_target.get_or_insert(error);
            }
        }
    }

    /// Adds a server for each address in `records`. The first target of a server applies.
    fn add(&mut self, records: &[Record], port: u16, target: Target) {
        self.limit_ttl(records);
        for ip in records.iter().filter_map(|record| record.data.ip_addr()) {
            let server = SocketAddr::new(ip, port);
            self.servers.entry(server).or_insert(target);
        }
    }

    fn limit_ttl(&mut self, records: &[Record]) {
        for record in records {
            self.ttl = self.ttl.min(Duration::from_secs(record.ttl.into()));
        }
    }
}

/// Sorts the SRV records, the lowest priority first. The target `.` means that there is no service.
fn sorted_targets(records: &[Record]) -> Vec<&SRV> {
    let mut targets = Vec::new();
    for record in records {
        if let RData::SRV(srv) = &record.data
            && !srv.target.is_root()
        {
            targets.push(srv);
        }
    }

    // The weight makes the order independent of the name server's rotation.
    targets.sort_by_key(|srv| (srv.priority, srv.weight));
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_in_hosts_for_one_family_is_an_answer() {
        let hosts = parse_hosts(b"# M\xfcller\n192.0.2.7 web1 # B\xfcro\n");
        let find = |host: &str| find_in_hosts(&hosts, &host.parse().unwrap(), &Family::ALL);

        assert_eq!(find("web1")[0].data.ip_addr(), Some([192, 0, 2, 7].into()));
        assert_eq!(find("web2"), []);
    }
}
