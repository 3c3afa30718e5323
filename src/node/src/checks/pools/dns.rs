//! Looks up the servers that a DNS name stands for.

use futures_util::future::{TryFutureExt, try_join_all};
use hamesh_config::ServerName;
use hamesh_state::command::Family;
use hickory_resolver::TokioResolver;
use hickory_resolver::net::NetError;
use hickory_resolver::proto::rr::rdata::SRV;
use hickory_resolver::proto::rr::{IntoName, RData, Record, RecordType};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// The result of a lookup.
#[derive(Debug)]
pub(super) struct Answer {
    pub servers: BTreeMap<SocketAddr, Target>,
    /// The shortest lifetime of the records.
    pub ttl: Duration,
}

/// The settings of a server in its SRV record. A host name gives the defaults.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Target {
    pub weight: Option<u32>,
    pub priority: u16,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum LookupError {
    #[error(transparent)]
    Query(#[from] NetError),
    #[error("cannot resolve its target {0}: {1}")]
    Target(String, NetError),
}

/// Looks up the addresses of `name` in `families`. A name without records has no servers.
///
/// Fails unless every query is answered, so that the result is never a part of the list.
pub(super) async fn look_up(name: &ServerName, families: &[Family]) -> Result<Answer, LookupError> {
    // A new resolver follows changes of /etc/resolv.conf and /etc/hosts, and has no cached answers.
    let resolver = TokioResolver::builder_tokio()?.build()?;
    let mut answer = Answer {
        servers: BTreeMap::new(),
        ttl: Duration::MAX,
    };

    match name {
        ServerName::Host { host, port } => {
            let records = query_addresses(&resolver, host.as_str(), families).await?;
            answer.add(&records, *port, Target::default());
        }
        ServerName::Srv(name) => {
            let records = query(&resolver, name.as_str(), RecordType::SRV).await?;
            answer.limit_ttl(&records);

            let targets = sorted_targets(&records);
            let lookups = targets.iter().map(|srv| {
                query_addresses(&resolver, srv.target.clone(), families)
                    .map_err(|cause| LookupError::Target(srv.target.to_string(), cause))
            });
            for (srv, records) in targets.iter().zip(try_join_all(lookups).await?) {
                // In SRV, weight 0 is the default, and does not mean that a server is unused.
                let weight = (srv.weight > 0).then_some(srv.weight.into());
                let priority = srv.priority;
                answer.add(&records, srv.port, Target { weight, priority });
            }
        }
    }

    Ok(answer)
}

impl Answer {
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

async fn query_addresses(
    resolver: &TokioResolver,
    host: impl IntoName + Clone,
    families: &[Family],
) -> Result<Vec<Record>, NetError> {
    let queries = families.iter().map(|family| {
        let kind = match family {
            Family::V4 => RecordType::A,
            Family::V6 => RecordType::AAAA,
        };
        query(resolver, host.clone(), kind)
    });

    Ok(try_join_all(queries).await?.concat())
}

async fn query(
    resolver: &TokioResolver,
    name: impl IntoName,
    kind: RecordType,
) -> Result<Vec<Record>, NetError> {
    match resolver.lookup(name, kind).await {
        Ok(lookup) => Ok(lookup.answers().to_vec()),
        Err(error) if error.is_no_records_found() => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}
