//! Resolves a name as the C library does, except that a failure ends the search.
//!
//! After a failure, the C library tries the next domain of its search list. A wildcard there would
//! replace the servers of a pool.
//!
//! hickory only encodes the messages, and exchanges them over TCP. Its own resolver has another search order, and one timeout
//! for all servers, which a silent one uses up.

mod settings;
#[cfg(test)]
mod tests;

use futures_util::future::try_join_all;
use hamesh_state::address::Family;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::tcp::TcpClientStream;
use hickory_resolver::net::xfer::FirstAnswer;
use hickory_resolver::net::{DnsHandle, NetError};
use hickory_resolver::proto::ProtoError;
use hickory_resolver::proto::op::{DnsRequest, DnsRequestOptions, Message, Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, Record, RecordType};
use settings::Settings;
use std::net::{IpAddr, SocketAddr};
use std::{fs, io};
use tokio::net::UdpSocket;

const RESOLV_CONF: &str = "/etc/resolv.conf";
const HOST_NAME: &str = "/proc/sys/kernel/hostname";

/// The reason why the records of a name are unknown.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    #[error("cannot read {RESOLV_CONF}: {0}")]
    Settings(io::Error),
    #[error(transparent)]
    Name(#[from] ProtoError),
    /// `server` is the first that has failed.
    #[error("all name servers fail for {name} ({server}: {cause})")]
    Servers {
        name: String,
        server: IpAddr,
        cause: Box<ServerError>,
    },
}

/// The reason why one name server has given no answer.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error(transparent)]
    Network(#[from] NetError),
    #[error("{0}")]
    Code(ResponseCode),
    #[error("it neither has the zone nor offers recursion")]
    NoRecursion,
}

/// Queries one name server at a time, in the order of /etc/resolv.conf. A later server can have
/// another view of the same name, so it is used only if the earlier ones fail.
pub(super) struct Resolver(Settings);

impl Resolver {
    /// A new resolver follows changes of /etc/resolv.conf. It caches no answers.
    pub(super) fn from_system() -> Result<Self, LookupError> {
        let text = match fs::read(RESOLV_CONF) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            result => result.map_err(LookupError::Settings)?,
        };

        let host_name = fs::read_to_string(HOST_NAME).unwrap_or_default();
        Ok(Self(Settings::parse(&text, host_name.trim_end())))
    }

    /// Returns the answers for the first form of `name` that has any of `types`, or else none.
    pub(super) async fn search(
        &self,
        name: &Name,
        types: &[RecordType],
    ) -> Result<Vec<Record>, LookupError> {
        for candidate in self.0.list_candidates(name) {
            let queries = types
                .iter()
                .map(|kind| self.query(Query::query(candidate.clone(), *kind)));

            let records = try_join_all(queries).await?.concat();
            if !records.is_empty() {
                return Ok(records);
            }
        }

        Ok(Vec::new())
    }

    /// Returns the first answer of any server, even an empty one.
    async fn query(&self, query: Query) -> Result<Vec<Record>, LookupError> {
        let Settings {
            servers, attempts, ..
        } = &self.0;

        let cause = match self.query_server(servers[0], &query).await {
            Ok(records) => return Ok(records),
            Err(cause) => cause,
        };
        for server in (0..*attempts).flat_map(|_| servers).skip(1) {
            if let Ok(records) = self.query_server(*server, &query).await {
                return Ok(records);
            }
        }

        Err(LookupError::Servers {
            name: query.name().to_string(),
            server: servers[0].ip(),
            cause: Box::new(cause),
        })
    }

    /// Uses EDNS (RFC 6891), even if /etc/resolv.conf does not enable it. Without it, some name
    /// servers return a part of the records and do not mark it as truncated.
    async fn query_server(
        &self,
        server: SocketAddr,
        query: &Query,
    ) -> Result<Vec<Record>, ServerError> {
        let mut options = DnsRequestOptions::default();
        let mut reply = self.exchange(server, query, options).await?;

        if lacks_edns(&reply) {
            options.use_edns = false;
            reply = self.exchange(server, query, options).await?;
        }

        let header = reply.metadata;
        let is_referral =
            reply.answers.is_empty() && !header.authoritative && !header.recursion_available;
        if header.response_code == ResponseCode::NXDomain {
            Ok(Vec::new())
        } else if header.response_code != ResponseCode::NoError {
            Err(ServerError::Code(header.response_code))
        } else if is_referral {
            Err(ServerError::NoRecursion)
        } else {
            Ok(reply.answers)
        }
    }

    /// Sends `query` over UDP, and over TCP if the reply is truncated or the settings demand it.
    async fn exchange(
        &self,
        server: SocketAddr,
        query: &Query,
        options: DnsRequestOptions,
    ) -> Result<Message, NetError> {
        let timeout = self.0.timeout;

        if !self.0.uses_tcp {
            let request = DnsRequest::from_query(query.clone(), options);
            let exchange = tokio::time::timeout(timeout, exchange_datagrams(server, &request));
            let reply = exchange.await.map_err(|_| NetError::Timeout)??;
            if !reply.metadata.truncation {
                return Ok(reply);
            }
        }

        // The connection ends when this is dropped.
        let runtime = TokioRuntimeProvider::default();
        let tcp = TcpClientStream::exchange(server, None, timeout, None, runtime.clone()).await?;
        let reply = tcp.lookup(query.clone(), options).first_answer().await?;
        Ok(reply.into_message())
    }
}

/// Whether `reply` is that of a server without EDNS (RFC 6891 section 7).
fn lacks_edns(reply: &Message) -> bool {
    [ResponseCode::FormErr, ResponseCode::NotImp].contains(&reply.metadata.response_code)
}

/// Sends `request` over UDP, and waits for its reply. hickory's client would discard a reply without
/// the question, which an old server omits when it rejects EDNS.
async fn exchange_datagrams(server: SocketAddr, request: &Message) -> Result<Message, NetError> {
    let socket = UdpSocket::bind((Family::of(server.ip()).unspecified(), 0)).await?;
    socket.connect(server).await?;
    socket.send(&request.to_vec()?).await?;

    let mut buffer = vec![0; request.max_payload().into()];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let Ok(reply) = Message::from_vec(&buffer[..length]) else {
            continue;
        };

        let is_bare_rejection = reply.queries.is_empty() && lacks_edns(&reply);
        if reply.metadata.id == request.metadata.id
            && (reply.queries == request.queries || is_bare_rejection)
        {
            return Ok(reply);
        }
    }
}
