//! The routes that execute commands and report who may send them. Each command is recorded
//! in the history.

use super::context::{Api, NoParameters};
use crate::api::access::Peer;
use crate::api::command::{AdminCommand, CommandResponse};
use crate::api::command_handler::AdminError;
use crate::api::error::{ApiError, ErrorResponse};
use crate::api::http::Connection;
use axum::extract::{FromRequestParts, Query, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::{Extension, Json};
use hamesh_config::Config;
use hamesh_node::cluster::history::{EventCode, NewEvent, Severity};
use jiff::Timestamp;
use serde::Serialize;
use tokio::task::spawn_blocking;
use utoipa::ToSchema;

/// Whether the client may send commands.
#[derive(Serialize, ToSchema)]
pub(super) struct Access {
    /// Whether a request with the same credentials may send commands.
    write: bool,
    /// Whether the right bearer token would permit commands on this listener.
    token_accepted: bool,
}

/// Reports whether this client may send commands. A wrong token is not an error here.
#[utoipa::path(
    get,
    path = "/v1/access",
    security((), ("token" = [])),
    responses((status = OK, description = "The permissions", body = Access))
)]
pub(super) async fn get_access(
    State(api): State<Api>,
    Extension(peer): Extension<Peer>,
    _: Query<NoParameters>,
    headers: HeaderMap,
) -> Json<Access> {
    let token = &api.config().admin.token;
    let write = peer.authorize_command(&headers, token.as_ref()).is_ok();
    Json(Access {
        write,
        token_accepted: peer.accepts_token(token.as_ref()),
    })
}

/// Extracts a client that may send commands, and rejects any other before the body is read.
pub(super) struct Operator(pub(super) Peer);

impl FromRequestParts<Api> for Operator {
    type Rejection = ApiError;

    async fn from_request_parts(request: &mut Parts, api: &Api) -> Result<Self, ApiError> {
        let unknown = || ApiError::new(StatusCode::FORBIDDEN, "the client is unknown");
        let peer = *request.extensions.get::<Peer>().ok_or_else(unknown)?;
        peer.authorize_command(&request.headers, api.config().admin.token.as_ref())?;
        Ok(Self(peer))
    }
}

/// Executes a command, and responds once it has taken effect.
#[utoipa::path(
    post,
    path = "/v1/commands",
    security(("token" = [])),
    request_body = AdminCommand,
    responses(
        (status = OK, description = "The command has taken effect", body = CommandResponse),
        (status = SERVICE_UNAVAILABLE, description = "There is no quorum", body = ErrorResponse),
        (
            status = GATEWAY_TIMEOUT,
            description = "Accepted, but not complete in time",
            body = ErrorResponse
        ),
    )
)]
pub(super) async fn send_command(
    State(api): State<Api>,
    Operator(peer): Operator,
    Extension(connection): Extension<Connection>,
    _: Query<NoParameters>,
    Json(command): Json<AdminCommand>,
) -> Result<Json<CommandResponse>, ApiError> {
    if command.is_local() {
        peer.ensure_local(&command)?;
    }

    let _exemption = connection.exempt();
    // In a task of its own, the command is completed and recorded even if the client disconnects.
    match tokio::spawn(execute_and_record(api, peer, command)).await {
        Ok(Ok(response)) => Ok(Json(response)),
        Ok(Err(error)) => Err(ApiError {
            is_applied: error.is_applied(),
            ..ApiError::new(error.status(), error)
        }),
        Err(error) => Err(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error)),
    }
}

/// Executes `command`, and records its sender and result in the history.
async fn execute_and_record(
    api: Api,
    peer: Peer,
    command: AdminCommand,
) -> Result<CommandResponse, AdminError> {
    let received = Timestamp::now();
    let sender = spawn_blocking(move || peer.look_up_name());

    tracing::info!(command = command.to_string(), "command received");
    let result = api.commands.execute(command.clone()).await;

    let sender = sender.await.unwrap_or_default();
    // The time of receipt places the command before the events that it causes.
    api.history()
        .record(describe(&command, &sender, &result, &api.config()).at(received));
    result
}

/// Builds the history event for an executed command.
fn describe(
    command: &AdminCommand,
    sender: &str,
    result: &Result<CommandResponse, AdminError>,
    config: &Config,
) -> NewEvent {
    let (code, severity) = match result {
        Ok(_) => (EventCode::CommandSucceeded, Severity::Info),
        Err(_) => (EventCode::CommandFailed, Severity::Warning),
    };
    let outcome = match result {
        // The output of these two commands must not enter the history.
        Ok(_) if matches!(command, AdminCommand::CreateToken { .. }) => {
            "created a join token".to_owned()
        }
        Ok(_) if matches!(command, AdminCommand::ExportState) => "exported the state".to_owned(),
        Ok(response) => response.output.clone(),
        Err(error) => format!("failed: {error}"),
    };

    let local = &config.node.name;
    let (subject, vips) = match command {
        AdminCommand::MoveVip { vip, .. } | AdminCommand::UnpinVip { vip } => {
            (vip, config.instances_of(config.group_of(vip)))
        }
        AdminCommand::DrainNode { node, .. }
        | AdminCommand::UndrainNode { node }
        | AdminCommand::RemoveNode { node, .. } => (node, Vec::new()),
        AdminCommand::OverrideServer { service, .. }
        | AdminCommand::AddServer { service, .. }
        | AdminCommand::RemoveServer { service, .. }
        | AdminCommand::ResetServers { service, .. }
        | AdminCommand::ReplaceServers { service, .. } => {
            let vip = config
                .services
                .get(service)
                .and_then(|service| service.vip.clone());
            (service, vip.into_iter().collect())
        }
        AdminCommand::CreateToken { .. }
        | AdminCommand::RevokeToken { .. }
        | AdminCommand::RotateCertificate
        | AdminCommand::RotateCa
        | AdminCommand::Reload
        | AdminCommand::ForceReload
        | AdminCommand::Upgrade
        | AdminCommand::FinalizeUpgrade
        | AdminCommand::Recover { .. }
        | AdminCommand::ConnectNode { .. }
        | AdminCommand::SetTieBreaker { .. }
        | AdminCommand::RemoveTieBreaker { .. }
        | AdminCommand::SetInService { .. }
        | AdminCommand::ExportState => (local, Vec::new()),
    };

    let message = if let AdminCommand::SetInService {
        cause: Some(cause), ..
    } = command
    {
        format!("keepalived.service has ended on {local}, because {cause}: {outcome}")
    } else {
        format!("command `{command}` from {sender} on {local}: {outcome}")
    };
    let event = NewEvent::new(code, severity, subject, message).with_vips(vips);

    // A reload that changes something has an event of its own.
    if matches!(command, AdminCommand::Reload | AdminCommand::ForceReload) && result.is_ok() {
        event.internal()
    } else {
        event
    }
}
