//! One request on a connection whose ends have proved to each other that they have the secret.
//!
//! The client does not verify the server's certificate, because it knows no CA yet. The proofs cover
//! the TLS channel binding instead, which differs on the two sides of an interceptor.
//!
//! | Step | Client | Server |
//! |---|---|---|
//! | 1 | Its proof | |
//! | 2 | | Its proof, or a close code |
//! | 3 | [`Request`] | |
//! | 4 | | [`Response`] |

use super::key::{ChannelBinding, ClusterSecret, Proof, Side};
use super::message::{Request, Response};
use crate::join::listener::CLOSE_TIMEOUT;
use crate::pki::tls;
use crate::transport::close::CloseReason;
use crate::transport::frame::{self, JOIN_KIND, JOIN_REQUEST_LIMIT};
use crate::transport::path_test::unspecified_for;
use crate::transport::{ConnectionTiming, HandlerError, quic};
use futures_util::future::BoxFuture;
use hamesh_state::codec::{FIRST_LEVEL, HANDSHAKE};
use hamesh_state::command::Role;
use quinn::{Connection, ConnectionError, Endpoint, RecvStream, SendStream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Long enough for QUIC's first retransmission. It is short because a survey waits for every host.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a client that has proved nothing can occupy a server.
const PROOF_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for a whole exchange, which can include a Raft commit.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// The TLS server name. It is not verified.
const SERVER_NAME: &str = "peer.hamesh.internal";

/// The server's side: an applicant, or the daemon of a member.
pub trait Responder: Send + Sync {
    /// Returns the secret that this host accepts, if it has one.
    fn secret(&self) -> BoxFuture<'_, Option<ClusterSecret>>;

    /// Responds to a client that has proved `secret`. `proven` is the highest role whose key both
    /// hosts have.
    fn respond<'a>(
        &'a self,
        secret: &'a ClusterSecret,
        proven: Role,
        request: Request,
    ) -> BoxFuture<'a, Response>;
}

/// An exchange without a response. Each message continues the address of the server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum ExchangeError {
    #[error("does not respond. Run this command there, and allow UDP on that port")]
    Unreachable,
    #[error("is starting or joining, or runs an older hamesh")]
    Interrupted,
    #[error("has another secret. Compare the secret files")]
    OtherSecret,
    #[error(
        "is a member of a cluster, but has no secret. If it is a director, run this command there. \
         If it is the witness of a former cluster whose directors are all gone, run `systemctl \
         stop hamesh` there, erase its data directory, and repeat its `hamesh join`"
    )]
    NoSecret,
}

/// Serves the one request of `connection`, and closes it.
pub async fn serve(connection: &Connection, responder: &dyn Responder) {
    let reason = match timeout(EXCHANGE_TIMEOUT, answer(connection, responder)).await {
        Ok(Ok(reason)) => reason,
        Ok(Err(error)) => {
            let address = connection.remote_address();
            tracing::debug!(%address, %error, "cannot serve a join by secret");
            CloseReason::ExchangeEnded
        }
        Err(_) => CloseReason::ExchangeEnded,
    };
    reason.close(connection);
}

/// Runs the server's steps, and returns the close reason.
async fn answer(
    connection: &Connection,
    responder: &dyn Responder,
) -> Result<CloseReason, HandlerError> {
    let first_message = async {
        let (send, mut recv) = connection.accept_bi().await?;
        let proof: Proof = read(&mut recv).await?;
        Ok::<_, HandlerError>((send, recv, proof))
    };
    let (mut send, mut recv, proof) = timeout(PROOF_TIMEOUT, first_message).await??;

    let Some(secret) = responder.secret().await else {
        return Ok(CloseReason::NoSecret);
    };
    let binding = export_binding(connection)?;
    let Some(proven) = secret.verify(&proof, Side::Client, &binding) else {
        return Ok(CloseReason::OtherSecret);
    };
    write(&mut send, &secret.prove(Side::Server, &binding)).await?;

    let request = read(&mut recv).await?;
    write(
        &mut send,
        &responder.respond(&secret, proven, request).await,
    )
    .await?;

    // Closing first would discard the response.
    connection.closed().await;
    Ok(CloseReason::ExchangeEnded)
}

/// Sends `request` to `address`. Returns the highest role whose key both hosts have, and the
/// response.
pub(super) async fn call(
    secret: &ClusterSecret,
    address: SocketAddr,
    request: &Request,
) -> Result<(Role, Response), ExchangeError> {
    let (endpoint, connecting) =
        start_connection(address).map_err(|_| ExchangeError::Unreachable)?;
    let connection = match timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(ConnectionError::TimedOut)) | Err(_) => return Err(ExchangeError::Unreachable),
        Ok(Err(_)) => return Err(ExchangeError::Interrupted),
    };

    let result = match timeout(EXCHANGE_TIMEOUT, send_request(&connection, secret, request)).await {
        Ok(Ok(Some(reply))) => Ok(reply),
        Ok(Ok(None)) => Err(ExchangeError::OtherSecret),
        Ok(Err(_)) | Err(_) => Err(explain_closure(&connection)),
    };

    CloseReason::ExchangeEnded.close(&connection);
    timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await.ok();
    result
}

fn start_connection(address: SocketAddr) -> Result<(Endpoint, quinn::Connecting), HandlerError> {
    let transport = Arc::new(quic::transport_config(&ConnectionTiming::MESH)?);
    let endpoint = Endpoint::client((unspecified_for(address), 0).into())?;
    let connecting = endpoint.connect_with(tls::secret_client(transport)?, address, SERVER_NAME)?;
    Ok((endpoint, connecting))
}

/// Runs the client's steps. Returns `None` if the server's proof is wrong.
async fn send_request(
    connection: &Connection,
    secret: &ClusterSecret,
    request: &Request,
) -> Result<Option<(Role, Response)>, HandlerError> {
    let binding = export_binding(connection)?;
    let (mut send, mut recv) = connection.open_bi().await?;
    write(&mut send, &secret.prove(Side::Client, &binding)).await?;

    let proof = read(&mut recv).await?;
    let Some(proven) = secret.verify(&proof, Side::Server, &binding) else {
        return Ok(None);
    };

    write(&mut send, request).await?;
    Ok(Some((proven, read(&mut recv).await?)))
}

fn explain_closure(connection: &Connection) -> ExchangeError {
    match connection.close_reason() {
        Some(error) if CloseReason::OtherSecret.caused(&error) => ExchangeError::OtherSecret,
        Some(error) if CloseReason::NoSecret.caused(&error) => ExchangeError::NoSecret,
        Some(_) | None => ExchangeError::Interrupted,
    }
}

fn export_binding(connection: &Connection) -> Result<ChannelBinding, HandlerError> {
    let mut binding = ChannelBinding::default();
    connection
        .export_keying_material(&mut binding, b"EXPORTER-Channel-Binding", b"")
        .map_err(|_| "cannot export the channel binding")?;
    Ok(binding)
}

async fn write(send: &mut SendStream, message: &impl Serialize) -> Result<(), HandlerError> {
    let body = HANDSHAKE.encode(FIRST_LEVEL, message);
    Ok(frame::write(send, JOIN_KIND, &body).await?)
}

async fn read<T: DeserializeOwned>(recv: &mut RecvStream) -> Result<T, HandlerError> {
    let message = frame::read(recv, frame::only(JOIN_KIND, JOIN_REQUEST_LIMIT)).await?;
    Ok(HANDSHAKE.decode(&message.body, JOIN_REQUEST_LIMIT)?)
}
