//! The joining node's side of `hamesh join`.
//!
//! The node sends its secret only to a director whose key is in the token. Meanwhile it listens on
//! its mesh addresses, so that the director can check its reachability. A failed join leaves only
//! `node.key`, which a retry reuses.

use super::listener::{CLOSE_TIMEOUT, ListenError, Listener};
use super::message::{Admitted, FileCopy, JoinRefusal, JoinRequest, JoinResponse, JoinStep};
use super::token::JoinToken;
use crate::clock::wall_now;
use crate::pki::authority::{AuthorityError, PrivateKey};
use crate::pki::credentials::Credentials;
use crate::pki::identity::{
    IdentityError, NodeRecord, Peer, ensure_not_member, install, load_or_create_key,
};
use crate::pki::tls::{self, TlsError};
use crate::transport::close::CloseReason;
use crate::transport::frame::{self, JOIN_KIND, JOIN_RESPONSE_LIMIT};
use crate::transport::path_test::{test_path, unspecified_for};
use crate::transport::quic::{self, describe};
use crate::transport::{ConnectFailure, ConnectionTiming, FailureCause, lease_address};
use hamesh_model::digest::sha256;
use hamesh_state::address::MeshAddress;
use hamesh_state::codec::{FIRST_LEVEL, HANDSHAKE, LEVELS};
use hamesh_state::command::{NodeId, Role};
use quinn::{Connection, ConnectionError, Endpoint};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time limit for a response. It covers the director's dial-back and the Raft commit.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The delay before contacting the same member again.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How often each member is queried for the configuration. A follower may not have applied a new
/// invitation yet.
const FETCH_ATTEMPTS: usize = 4;
/// The TLS server name for a director. It is not verified, because the token pins the key.
const SERVER_NAME: &str = "member.hamesh.internal";

/// The settings of the joining node.
#[derive(Clone, Debug)]
pub struct Joiner {
    /// The directory for the new identity.
    pub data_dir: PathBuf,
    /// The path of cluster.toml, if that file is to be fetched from a member.
    pub missing_cluster_file: Option<PathBuf>,
    /// `[node] name`.
    pub name: String,
    /// `[node] role`.
    pub role: Role,
    /// `[node] rack`.
    pub rack: String,
    /// `[node] listen` and `advertise`.
    pub address: MeshAddress,
    /// Whether to fail unless the cluster also reaches the lease port. Otherwise the node joins,
    /// but cannot vote.
    pub dial_back_lease_port: bool,
}

/// The result of a successful join. The node is a member once it has called [`Self::install`].
#[derive(Debug)]
pub struct Joined {
    /// The contents of the new `node.toml`.
    pub record: NodeRecord,
    /// The members, this node included.
    pub members: BTreeMap<NodeId, Peer>,
    /// Whether a tie-breaker is chosen. It applies only while the members are two directors.
    pub has_tie_breaker: bool,
    /// Whether this node has taken the place of a member with the same name.
    pub is_replacement: bool,
    /// The cluster.toml of a member, if it was missing and the token has its hash.
    pub cluster_file: Option<FileCopy>,
    credentials: Credentials,
}

impl Joined {
    /// Writes the new identity to `data_dir`.
    pub fn install(&self, data_dir: &Path) -> Result<(), IdentityError> {
        install(data_dir, &self.record, &self.credentials, &self.members)
    }
}

/// An error from [`join`].
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum JoinError {
    #[error("{0}")]
    Refused(JoinRefusal),
    #[error(
        "the key of {address} does not match the token: {}. The token was not sent. Create a new \
         one with `hamesh token` on a director",
        if *is_other_cluster {
            "the node there belongs to another cluster"
        } else {
            "another member has that address now, or the connection was intercepted"
        }
    )]
    WrongKey {
        address: SocketAddr,
        is_other_cluster: bool,
    },
    #[error("{}", format_failures(.0))]
    Unreachable(Vec<ConnectFailure>),
    #[error("the response from {address} is not for this cluster and node: {reason}")]
    WrongCluster { address: SocketAddr, reason: String },
    #[error(
        "no valid response from {address} ({reason}): run the same command again to complete the \
         join"
    )]
    ResponseLost { address: SocketAddr, reason: String },
    #[error(
        "cannot copy the configuration to {}: no reachable member has the version that the token \
         was created with. Create a new token on a running director, or copy the file from a \
         director and join again",
        .0.display()
    )]
    ConfigUnavailable(PathBuf),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Formats one line per cause.
fn format_failures(failures: &[ConnectFailure]) -> String {
    let mut lines = Vec::new();
    for alike in failures.chunk_by(|a, b| a.cause == b.cause) {
        let addresses: Vec<_> = alike.iter().map(|failure| &*failure.address).collect();
        let cause = &alike[0].cause;
        lines.push(format!("cannot reach {}: {cause}", addresses.join(", ")));
    }

    lines.join("\n")
}

/// A director's response, with the address that it came from.
struct DirectorReply<T> {
    address: SocketAddr,
    value: T,
}

/// Joins the cluster that issued `token`. Only the key is written to the data directory.
pub async fn join(token: &JoinToken, joiner: &Joiner) -> Result<Joined, JoinError> {
    ensure_not_member(&joiner.data_dir)?;
    if token.role != joiner.role {
        return Err(JoinError::Refused(JoinRefusal::WrongRole {
            invited: token.role,
            requested: joiner.role,
        }));
    }

    let key = load_or_create_key(&joiner.data_dir)?;

    let listeners = open_listeners(joiner, &key)?;
    let exchange = async {
        let config = fetch_cluster_file(token, joiner).await?;
        Ok::<_, JoinError>((config, request_admission(token, joiner, &key).await?))
    };
    let result = exchange.await;

    // The ports must be released after a failure too.
    for listener in listeners {
        listener.close().await;
    }
    let (config, reply) = result?;

    let admitted = reply.value;
    let wrong_cluster = |error: AuthorityError| JoinError::WrongCluster {
        address: reply.address,
        reason: error.to_string(),
    };
    let (record, credentials) =
        verify_admission(token, joiner, key, &admitted).map_err(wrong_cluster)?;

    Ok(Joined {
        record,
        members: admitted.members,
        has_tie_breaker: admitted.has_tie_breaker,
        is_replacement: admitted.is_replacement,
        cluster_file: config,
        credentials,
    })
}

/// Fetches cluster.toml if it is missing and the token has its hash, without using up the token.
pub async fn fetch_cluster_file(
    token: &JoinToken,
    joiner: &Joiner,
) -> Result<Option<FileCopy>, JoinError> {
    let (Some(file), Some(hash)) = (&joiner.missing_cluster_file, token.config_hash) else {
        return Ok(None);
    };

    let key = load_or_create_key(&joiner.data_dir)?;
    Ok(Some(fetch_config(token, joiner, &key, file, hash).await?))
}

/// Fetches the cluster.toml that has the SHA-256 `hash`. `file` is its local path, for errors.
///
/// The directors may have different files, so each address in the token is tried in turn. A
/// director that is not ready, or lacks the invitation, is tried again after the others.
///
/// If no director has the file, the error is the first of these that applies:
///
/// 1. [`JoinError::ConfigUnavailable`], if a director has responded with anything but a refusal.
/// 2. The first refusal or [`JoinError::WrongKey`].
/// 3. [`JoinError::Unreachable`].
async fn fetch_config(
    token: &JoinToken,
    joiner: &Joiner,
    key: &PrivateKey,
    file: &Path,
    hash: [u8; 32],
) -> Result<FileCopy, JoinError> {
    let request = new_request(token, joiner, key, JoinStep::FetchConfig)?;
    let mut queue: VecDeque<_> = token
        .addresses
        .iter()
        .map(|address| (*address, 1))
        .collect();

    let mut has_wrong_response = false;
    let mut first_error = None;
    let mut unreachable = Vec::new();
    while let Some((address, attempt)) = queue.pop_front() {
        if attempt > 1 {
            sleep(RETRY_INTERVAL).await;
        }

        match send_request(token, address, &request).await {
            Ok(JoinResponse::Config(copy)) if sha256(copy.text.as_bytes()) == hash => {
                return Ok(copy);
            }
            Ok(JoinResponse::Refused(
                JoinRefusal::UnknownInvitation | JoinRefusal::NotReady { .. },
            )) if attempt < FETCH_ATTEMPTS => {
                queue.push_back((address, attempt + 1));
            }
            Ok(JoinResponse::Refused(refusal)) => {
                first_error.get_or_insert(JoinError::Refused(refusal));
            }
            Ok(_) => has_wrong_response = true,
            Err(JoinError::Unreachable(tried)) => unreachable.extend(tried),
            // That director may have been reinstalled since the token was created.
            Err(error @ JoinError::WrongKey { .. }) => {
                first_error.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
    }

    if has_wrong_response {
        return Err(JoinError::ConfigUnavailable(file.to_owned()));
    }
    Err(first_error.unwrap_or(JoinError::Unreachable(unreachable)))
}

/// Sends [`JoinStep::Admit`], which makes this node a member.
async fn request_admission(
    token: &JoinToken,
    joiner: &Joiner,
    key: &PrivateKey,
) -> Result<DirectorReply<Admitted>, JoinError> {
    let request = new_request(token, joiner, key, JoinStep::Admit)?;
    let accept = |response| {
        if let JoinResponse::Admitted(admitted) = response {
            Some(*admitted)
        } else {
            None
        }
    };

    query_directors(token, request, accept).await
}

/// Checks that `admitted` matches the token and `key`, and builds the identity to store.
fn verify_admission(
    token: &JoinToken,
    joiner: &Joiner,
    key: PrivateKey,
    admitted: &Admitted,
) -> Result<(NodeRecord, Credentials), AuthorityError> {
    if admitted.cluster != token.cluster {
        return Err(AuthorityError::Certificate(
            "it is for another cluster".into(),
        ));
    }

    let certificate = admitted.certificate.clone().into();
    let ca = admitted.ca.clone().into();
    let ca_key = admitted.ca_key.as_ref();
    let credentials = Credentials::new(token.cluster, key, certificate, ca, ca_key)?;
    credentials.verify(token.cluster, admitted.node, joiner.role)?;

    let record = NodeRecord {
        id: admitted.node,
        name: joiner.name.clone(),
        role: joiner.role,
        cluster: admitted.cluster,
        // The name is printed to the operator's terminal.
        cluster_name: admitted.cluster_name.replace(char::is_control, ""),
        log_origin: admitted.log_origin,
        epoch: admitted.epoch,
    };
    Ok((record, credentials))
}

/// Queries a director whether this join would leave a cluster of two directors without a
/// tie-breaker. Stores nothing, and the token stays valid.
pub async fn would_form_bare_pair(token: &JoinToken, joiner: &Joiner) -> Result<bool, JoinError> {
    preview(token, joiner, &PrivateKey::generate()?).await
}

/// Whether a director confirms that the member with `key` was removed or replaced. The token stays
/// valid.
///
/// A director rejects a preview with such a key as a bad request. A preview with a new key shows
/// that the request has no other fault.
pub async fn was_removed(token: &JoinToken, joiner: &Joiner, key: &PrivateKey) -> bool {
    let is_bad_request = async |key| match preview(token, joiner, key).await {
        Err(JoinError::Refused(JoinRefusal::BadRequest { .. })) => Some(true),
        Ok(_) | Err(JoinError::Refused(_)) => Some(false),
        Err(_) => None,
    };
    let Ok(new_key) = PrivateKey::generate() else {
        return false;
    };

    is_bad_request(key).await == Some(true) && is_bad_request(&new_key).await == Some(false)
}

/// Sends [`JoinStep::Preview`], and returns whether the join would form a bare pair.
async fn preview(token: &JoinToken, joiner: &Joiner, key: &PrivateKey) -> Result<bool, JoinError> {
    let request = new_request(token, joiner, key, JoinStep::Preview)?;
    let accept = |response| {
        if let JoinResponse::Preview { is_bare_pair } = response {
            Some(is_bare_pair)
        } else {
            None
        }
    };

    let reply = query_directors(token, request, accept).await?;
    Ok(reply.value)
}

fn new_request(
    token: &JoinToken,
    joiner: &Joiner,
    key: &PrivateKey,
    step: JoinStep,
) -> Result<JoinRequest, JoinError> {
    Ok(JoinRequest {
        invitation: token.invitation,
        secret: token.secret,
        csr: key.signing_request()?,
        name: joiner.name.clone(),
        role: joiner.role,
        rack: joiner.rack.clone(),
        address: joiner.address.clone(),
        dial_back_lease_port: joiner.dial_back_lease_port,
        wall: wall_now(),
        step,
        levels: LEVELS,
    })
}

/// Sends `request` to the token's addresses in order, until `accept` extracts a value from a
/// response or a director refuses the request.
///
/// If all addresses have been tried, the error is the first of these that applies:
///
/// 1. The last [`JoinRefusal::NotReady`].
/// 2. The first [`JoinError::WrongKey`].
/// 3. [`JoinError::Unreachable`].
async fn query_directors<T>(
    token: &JoinToken,
    mut request: JoinRequest,
    accept: impl Fn(JoinResponse) -> Option<T>,
) -> Result<DirectorReply<T>, JoinError> {
    let mut last_not_ready = None;
    let mut first_wrong_key = None;
    let mut unreachable = Vec::new();
    for &address in &token.addresses {
        // The time spent on earlier addresses must not count as clock skew.
        request.wall = wall_now();

        match send_request(token, address, &request).await {
            // Another member may be ready. All other refusals are final.
            Ok(JoinResponse::Refused(refusal @ JoinRefusal::NotReady { .. })) => {
                last_not_ready = Some(refusal);
            }
            Ok(JoinResponse::Refused(refusal)) => return Err(JoinError::Refused(refusal)),
            Ok(response) => match accept(response) {
                Some(value) => return Ok(DirectorReply { address, value }),
                None => unreachable.push(ConnectFailure {
                    address: address.to_string(),
                    cause: FailureCause::OtherVersion("unexpected response".into()),
                }),
            },
            Err(JoinError::Unreachable(tried)) => unreachable.extend(tried),
            Err(error @ JoinError::WrongKey { .. }) => {
                first_wrong_key.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
    }

    if let Some(refusal) = last_not_ready {
        return Err(JoinError::Refused(refusal));
    }
    Err(first_wrong_key.unwrap_or(JoinError::Unreachable(unreachable)))
}

/// Sends `request` to `address` on a new connection, and returns the response.
async fn send_request(
    token: &JoinToken,
    address: SocketAddr,
    request: &JoinRequest,
) -> Result<JoinResponse, JoinError> {
    let (endpoint, connection) = connect(token, address).await?;

    let exchange = async {
        let (mut send, mut recv) = connection
            .open_bi()
            .await
            .map_err(quinn::WriteError::from)?;
        let body = HANDSHAKE.encode(FIRST_LEVEL, request);
        frame::write_last(&mut send, JOIN_KIND, &body).await?;
        frame::read_last(&mut recv, frame::only(JOIN_KIND, JOIN_RESPONSE_LIMIT)).await
    };
    let result = timeout(RESPONSE_TIMEOUT, exchange).await;

    let closed = connection.close_reason().map(|reason| describe(&reason));
    CloseReason::JoinDone.close(&connection);
    timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await.ok();

    let lost = |reason: String| JoinError::ResponseLost { address, reason };
    match result {
        Ok(Ok(response)) => HANDSHAKE
            .decode(&response.body, JOIN_RESPONSE_LIMIT)
            .map_err(|error| lost(error.to_string())),
        Ok(Err(error)) => Err(lost(closed.unwrap_or_else(|| error.to_string()))),
        Err(_) => Err(lost("timed out".into())),
    }
}

/// Connects to the director at `address`, which must have one of the token's keys.
async fn connect(
    token: &JoinToken,
    address: SocketAddr,
) -> Result<(Endpoint, Connection), JoinError> {
    let transport = Arc::new(quic::transport_config(&ConnectionTiming::MESH)?);
    let client = tls::join_client(token.cluster, token.director_keys.clone(), transport)?;

    // Use an ephemeral port. If the request came from the `listen` port, a stateful firewall would
    // take the director's dial-back for a reply and let it pass.
    let unreachable = |cause| {
        let address = address.to_string();
        JoinError::Unreachable(vec![ConnectFailure { address, cause }])
    };
    let endpoint = Endpoint::client((unspecified_for(address), 0).into())
        .map_err(|error| unreachable(FailureCause::Other(error.to_string())))?;
    let connecting = endpoint
        .connect_with(client, address, SERVER_NAME)
        .map_err(|error| unreachable(FailureCause::Other(error.to_string())))?;

    let error = match timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => return Ok((endpoint, connection)),
        Ok(Err(ConnectionError::TimedOut)) | Err(_) => {
            return Err(unreachable(test_path(None, address).await));
        }
        Ok(Err(error)) => error,
    };

    // `tls::join_client` rejects a key that is not in the token with the alerts of these causes.
    let cause = FailureCause::of_connection(&error);
    if matches!(
        cause,
        FailureCause::OtherMember | FailureCause::OtherCluster
    ) {
        return Err(JoinError::WrongKey {
            address,
            is_other_cluster: cause == FailureCause::OtherCluster,
        });
    }
    Err(unreachable(cause))
}

/// Listens for the director's dial-back on each mesh address, and on each lease address if
/// requested.
fn open_listeners(joiner: &Joiner, key: &PrivateKey) -> Result<Vec<Listener>, ListenError> {
    let mut address_sets: Vec<Vec<_>> = vec![joiner.address.listen().collect()];
    if joiner.dial_back_lease_port {
        address_sets.push(joiner.address.listen().map(lease_address).collect());
    }

    // A completed handshake is the whole dial-back. The director then closes the connection.
    let serve = async |connection: Connection| drop(connection.closed().await);
    address_sets
        .iter()
        .map(|addresses| Listener::open(addresses, key, tls::ALPN_DIAL_BACK, serve))
        .collect()
}
