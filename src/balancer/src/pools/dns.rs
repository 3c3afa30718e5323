//! Looks up the servers that a DNS name stands for.

use futures_util::future::{join_all, try_join_all};
use hamesh_config::ServerName;
use hamesh_state::command::Family;
use hickory_resolver::config::{ResolverConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::{Query, ResponseCode};
use hickory_resolver::proto::rr::rdata::SRV;
use hickory_resolver::proto::rr::{IntoName, Name, RData, Record, RecordType};
use hickory_resolver::system_conf::read_system_conf;
use hickory_resolver::{Hosts, TokioResolver};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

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
pub struct TargetError(String, NetError);

/// Looks up the addresses of `name` in `families`. A name without records has no servers.
pub async fn look_up(name: &ServerName, families: &[Family]) -> Result<Answer, NetError> {
    let mut answer = Answer {
        servers: BTreeMap::new(),
        ttl: Duration::MAX,
        failed_target: None,
    };

    match name {
        ServerName::Host { host, port } => {
            let hosts = Hosts::from_system().unwrap_or_default();
            let mut records = find_in_hosts(&hosts, &host.as_str().into_name()?, families);
            if records.is_empty() {
                let resolver = Resolver::from_system()?;
                records = resolver.query_addresses(host.as_str(), families).await?;
            }
            answer.add(&records, *port, Target::default());
        }
        ServerName::Srv(name) => {
            let resolver = Resolver::from_system()?;
            let records = resolver.query(name.as_str(), RecordType::SRV).await?;
            answer.limit_ttl(&records);

            let targets = sorted_targets(&records);
            let lookups = targets
                .iter()
                .map(|srv| resolver.query_addresses(srv.target.clone(), families));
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
    for family in families {
        let query = Query::query(host.clone(), address_type(*family));
        if let Some(lookup) = hosts.lookup_static_host(&query) {
            records.extend_from_slice(lookup.answers());
        }
    }
    records
}

fn address_type(family: Family) -> RecordType {
    match family {
        Family::V4 => RecordType::A,
        Family::V6 => RecordType::AAAA,
    }
}

impl Answer {
    /// Adds the `result` of the lookup of the target of `srv`.
    fn add_target(&mut self, srv: &SRV, result: Result<Vec<Record>, NetError>) {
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

/// Sends queries with EDNS (RFC 6891), even if /etc/resolv.conf does not enable it.
///
/// Without EDNS, some name servers return a part of the records and do not mark it as truncated.
struct Resolver {
    with_edns: TokioResolver,
    without_edns: TokioResolver,
}

impl Resolver {
    /// A new resolver follows changes of /etc/resolv.conf, and has no cached answers.
    fn from_system() -> Result<Self, NetError> {
        let (config, options) = read_system_conf()?;
        Self::new(&config, &options)
    }

    fn new(config: &ResolverConfig, options: &ResolverOpts) -> Result<Self, NetError> {
        let build = |uses_edns| {
            let runtime = TokioRuntimeProvider::default();
            let mut builder = TokioResolver::builder_with_config(config.clone(), runtime)
                .with_options(options.clone());
            builder.options_mut().edns0 = uses_edns;
            builder.build()
        };

        Ok(Self {
            with_edns: build(true)?,
            without_edns: build(false)?,
        })
    }

    async fn query_addresses(
        &self,
        host: impl IntoName + Clone,
        families: &[Family],
    ) -> Result<Vec<Record>, NetError> {
        let queries = families
            .iter()
            .map(|family| self.query(host.clone(), address_type(*family)));

        Ok(try_join_all(queries).await?.concat())
    }

    async fn query(
        &self,
        name: impl IntoName + Clone,
        kind: RecordType,
    ) -> Result<Vec<Record>, NetError> {
        let mut result = self.with_edns.lookup(name.clone(), kind).await;
        if result.as_ref().is_err_and(is_edns_rejection) {
            result = self.without_edns.lookup(name, kind).await;
        }

        match result {
            Ok(lookup) => Ok(lookup.answers().to_vec()),
            Err(error) if error.is_no_records_found() => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }
}

/// Whether `error` is the reply of a name server that lacks EDNS (RFC 6891 section 7).
fn is_edns_rejection(error: &NetError) -> bool {
    use ResponseCode::{FormErr, NotImp};
    matches!(
        error,
        NetError::Dns(DnsError::ResponseCode(FormErr | NotImp))
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_resolver::config::NameServerConfig;
    use hickory_resolver::proto::op::Message;
    use hickory_resolver::proto::rr::rdata::A;
    use tokio::net::UdpSocket;

    /// Replies with six addresses to a query with EDNS, or else rejects it. Like Consul, it gives
    /// other queries three addresses, and no sign of truncation.
    async fn serve(socket: UdpSocket, has_edns: bool) {
        let mut buffer = [0; 512];
        loop {
            let (length, client) = socket.recv_from(&mut buffer).await.unwrap();
            let mut reply = Message::from_vec(&buffer[..length])
                .unwrap()
                .into_response();

            let count = match reply.edns.take() {
                Some(_) if has_edns => 6,
                Some(_) => {
                    reply.metadata.response_code = ResponseCode::FormErr;
                    0
                }
                None => 3,
            };
            for octet in 1..=count {
                let name = reply.queries[0].name().clone();
                reply.add_answer(Record::from_rdata(
                    name,
                    0,
                    RData::A(A::new(10, 0, 5, octet)),
                ));
            }

            socket
                .send_to(&reply.to_vec().unwrap(), client)
                .await
                .unwrap();
        }
    }

    async fn count_addresses(server_has_edns: bool) -> usize {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(serve(socket, server_has_edns));

        let mut server = NameServerConfig::udp(address.ip());
        server.connections[0].port = address.port();
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
        let mut options = ResolverOpts::default();
        options.edns0 = false;

        let resolver = Resolver::new(&config, &options).unwrap();
        let records = resolver.query("web.example.org.", RecordType::A).await;
        records.unwrap().len()
    }

    #[test]
    fn entry_in_hosts_for_one_family_is_an_answer() {
        let mut hosts = Hosts::default();
        hosts.read_hosts_conf(&b"192.0.2.7 web1\n"[..]).unwrap();
        let find = |host: &str| find_in_hosts(&hosts, &host.parse().unwrap(), &Family::ALL);

        assert_eq!(find("web1")[0].data.ip_addr(), Some([192, 0, 2, 7].into()));
        assert_eq!(find("web2"), []);
    }

    #[tokio::test]
    async fn query_uses_edns_although_the_system_does_not() {
        assert_eq!(count_addresses(true).await, 6);
    }

    #[tokio::test]
    async fn query_is_repeated_without_edns_if_the_server_rejects_it() {
        assert_eq!(count_addresses(false).await, 3);
    }
}
