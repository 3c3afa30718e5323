//! Looks up the servers that a DNS name stands for.

use futures_util::future::{join_all, try_join_all};
use hamesh_config::ServerName;
use hamesh_state::address::Family;
use hickory_resolver::config::{ResolverConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::{Query, ResponseCode};
use hickory_resolver::proto::rr::rdata::SRV;
use hickory_resolver::proto::rr::{IntoName, Name, RData, Record, RecordType};
use hickory_resolver::system_conf::parse_resolv_conf;
use hickory_resolver::{Hosts, TokioResolver};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use std::{fs, io};

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The number of name servers that the C library uses (resolv.conf(5)).
const MAX_NAME_SERVERS: usize = 3;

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

/// Parses the contents of /etc/resolv.conf. Without a name server, the local host is used
/// (resolv.conf(5)).
fn parse_settings(text: &[u8]) -> Result<(ResolverConfig, ResolverOpts), NetError> {
    parse_resolv_conf(text)
        .or_else(|_| parse_resolv_conf([text, b"\nnameserver 127.0.0.1\n"].concat()))
}

/// Queries one name server at a time, in the order of /etc/resolv.conf. A later server can have
/// another view of the same name, so it is used only if the earlier ones fail.
///
/// hickory cannot do this itself: its timeout covers all servers, and a silent one uses it up.
struct Resolver {
    servers: Vec<NameServer>,
    /// How often each server is tried.
    attempts: usize,
}

impl Resolver {
    /// A new resolver follows changes of /etc/resolv.conf, and has no cached answers.
    fn from_system() -> Result<Self, NetError> {
        let text = match fs::read(RESOLV_CONF) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            result => result?,
        };

        let (config, options) = parse_settings(&text)?;
        Self::new(&config, &options)
    }

    fn new(config: &ResolverConfig, options: &ResolverOpts) -> Result<Self, NetError> {
        let mut servers = Vec::new();
        for server in config.name_servers().iter().take(MAX_NAME_SERVERS) {
            let domain = config.domain().cloned();
            let search = config.search().to_vec();
            let single = ResolverConfig::from_parts(domain, search, vec![server.clone()]);
            servers.push(NameServer::new(&single, options)?);
        }

        Ok(Self {
            servers,
            attempts: options.attempts.max(1),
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

    /// Returns the first answer, even an empty one, or else the first error.
    async fn query(
        &self,
        name: impl IntoName + Clone,
        kind: RecordType,
    ) -> Result<Vec<Record>, NetError> {
        let mut first_error = None;
        for server in (0..self.attempts).flat_map(|_| &self.servers) {
            match server.query(name.clone(), kind).await {
                Ok(records) => return Ok(records),
                Err(error) => first_error.get_or_insert(error),
            };
        }

        Err(first_error.unwrap_or(NetError::NoConnections))
    }
}

/// Sends queries to one server with EDNS (RFC 6891), even if /etc/resolv.conf does not enable it.
///
/// Without EDNS, some name servers return a part of the records and do not mark it as truncated.
struct NameServer {
    with_edns: TokioResolver,
    without_edns: TokioResolver,
}

impl NameServer {
    fn new(config: &ResolverConfig, options: &ResolverOpts) -> Result<Self, NetError> {
        let build = |uses_edns| {
            let runtime = TokioRuntimeProvider::default();
            let mut builder = TokioResolver::builder_with_config(config.clone(), runtime)
                .with_options(options.clone());
            builder.options_mut().edns0 = uses_edns;
            // A retry must follow the other servers.
            builder.options_mut().attempts = 0;
            builder.build()
        };

        Ok(Self {
            with_edns: build(true)?,
            without_edns: build(false)?,
        })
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

    const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

    /// The behaviour of a simulated name server.
    #[derive(Clone, Copy)]
    enum Server {
        /// Replies with this many addresses, after this many milliseconds.
        Answers(u8, u64),
        /// Rejects a query with EDNS.
        LacksEdns,
        Fails(ResponseCode),
        Silent,
    }

    /// Like Consul, gives a query without EDNS three addresses, and no sign of truncation.
    async fn serve(socket: UdpSocket, server: Server) {
        let mut buffer = [0; 512];
        loop {
            let (length, client) = socket.recv_from(&mut buffer).await.unwrap();
            let mut reply = Message::from_vec(&buffer[..length])
                .unwrap()
                .into_response();

            let has_edns = reply.edns.take().is_some();
            let (code, count) = match server {
                Server::Silent => continue,
                Server::Fails(code) => (code, 0),
                Server::Answers(..) | Server::LacksEdns if !has_edns => (ResponseCode::NoError, 3),
                Server::LacksEdns => (ResponseCode::FormErr, 0),
                Server::Answers(count, delay) => {
                    tokio::time::sleep(Duration::from_millis(delay)).await;
                    (ResponseCode::NoError, count)
                }
            };

            reply.metadata.response_code = code;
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

    async fn count_addresses(servers: &[Server]) -> usize {
        let mut configs = Vec::new();
        for server in servers {
            let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let address = socket.local_addr().unwrap();
            tokio::spawn(serve(socket, *server));

            let mut config = NameServerConfig::udp(address.ip());
            config.connections[0].port = address.port();
            configs.push(config);
        }

        let config = ResolverConfig::from_parts(None, Vec::new(), configs);
        let mut options = ResolverOpts::default();
        options.edns0 = false;
        options.timeout = QUERY_TIMEOUT;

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
        assert_eq!(count_addresses(&[Server::Answers(6, 0)]).await, 6);
    }

    #[tokio::test]
    async fn query_is_repeated_without_edns_if_the_server_rejects_it() {
        assert_eq!(count_addresses(&[Server::LacksEdns]).await, 3);
    }

    #[tokio::test]
    async fn answer_of_the_first_server_applies_although_the_second_is_faster() {
        let second = Server::Answers(2, 0);
        assert_eq!(count_addresses(&[Server::Answers(1, 50), second]).await, 1);

        let unknown_name = Server::Fails(ResponseCode::NXDomain);
        assert_eq!(count_addresses(&[unknown_name, second]).await, 0);
    }

    #[tokio::test]
    async fn next_server_is_queried_after_a_failure_or_a_timeout() {
        for first in [
            Server::Fails(ResponseCode::ServFail),
            Server::Fails(ResponseCode::Refused),
            Server::Silent,
        ] {
            let servers = [first, Server::Answers(1, 50), Server::Answers(2, 0)];
            assert_eq!(count_addresses(&servers).await, 1);
        }
    }

    #[test]
    fn local_host_is_the_name_server_if_none_is_listed() {
        for text in ["", "search example.org"] {
            let (config, _) = parse_settings(text.as_bytes()).unwrap();
            assert!(config.name_servers()[0].ip.is_loopback(), "{text}");
        }
    }
}
