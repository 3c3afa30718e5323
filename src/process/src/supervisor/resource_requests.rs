//! Serves the daemon's requests about resources.

use super::state::{LoadedConfig, State};
use hamesh_config::ConfigSnapshot;
use hamesh_model::InstanceName;
use hamesh_model::resource::{MoveStep, PrepareMove};
use hamesh_node::host::privsep::{Connection, Reply, ResourceRequest};
use std::io::{self, ErrorKind};
use tokio::task::spawn_blocking;

pub async fn serve(
    state: &State,
    mut connection: Connection,
    request: ResourceRequest,
) -> io::Result<()> {
    match request {
        ResourceRequest::Follow(updates) => {
            connection
                .send_updates(updates, state.resources.statuses())
                .await
        }
        ResourceRequest::Stop(reply) => {
            state.resources.stop().await;
            connection.reply(reply, Ok(())).await
        }
        ResourceRequest::StopChanged(reply) => {
            connection.reply(reply, stop_changed(state).await).await
        }
        ResourceRequest::Move(PrepareMove { step, instances }, reply) => match step {
            MoveStep::CheckInstalled => {
                let result = state.resources.check_installed(&instances).await;
                connection.reply(reply, result).await
            }
            MoveStep::Pause => pause(state, connection, reply, &instances).await,
            MoveStep::ClearFailures => {
                state.resources.clear_failures(&instances);
                connection.reply(reply, Ok(())).await
            }
        },
        ResourceRequest::Query(query, reply) => {
            let resources = state.resources.query(&query).await;
            connection.reply(reply, Ok(resources)).await
        }
        ResourceRequest::Replies {
            instance,
            survey,
            replies,
            reply,
        } => {
            state.resources.on_replies(&instance, &survey, &replies);
            connection.reply(reply, Ok(())).await
        }
    }
}

/// Switches the resources to the files on disk, and waits until the changed ones have stopped.
async fn stop_changed(state: &State) -> io::Result<()> {
    let snapshot = ConfigSnapshot::new(&state.node_file, None);
    let load = move || LoadedConfig::load(snapshot).map_err(|_| ErrorKind::InvalidInput);
    let next = spawn_blocking(load).await??;

    state.resources.configure(&next.config);
    state.resources.wait_for_stops().await;
    Ok(())
}

/// Keeps the resources of `instances` stopped until a stop fails or the daemon closes `connection`.
async fn pause(
    state: &State,
    mut connection: Connection,
    reply: Reply<()>,
    instances: &[InstanceName],
) -> io::Result<()> {
    let pause = state.resources.pause(instances);
    if let Err(failure) = pause.wait().await {
        let error = io::Error::other(failure.to_string());
        return connection.reply(reply, Err(error)).await;
    }

    connection.reply(reply, Ok(())).await?;
    connection.closed().await;
    Ok(())
}
