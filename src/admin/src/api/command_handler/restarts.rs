//! Reloads, restarts, recovers and upgrades this node.

use super::{
    AdminError, CommandHandler, ReloadEffect, ReloadRequest, RestartPurpose, RestartRequest,
};
use crate::api::command::CommandResponse;
use crate::status::recovery;
use hamesh_state::codec::LEVELS;
use hamesh_state::command::Command;
use std::collections::BTreeSet;
use tokio::sync::oneshot;

impl CommandHandler {
    /// Puts this node's files into effect, with a restart in place if they need one. See
    /// [`ReloadRequest::force`].
    pub async fn reload(&self, force: bool) -> Result<CommandResponse, AdminError> {
        let (reply, response) = oneshot::channel();
        self.reloads
            .send(ReloadRequest { force, reply })
            .await
            .map_err(|_| AdminError::Stopping)?;

        let outcome = response
            .await
            .map_err(|_| AdminError::Stopping)?
            .map_err(AdminError::ReloadRejected)?;

        let mut warnings = String::new();
        for warning in &outcome.warnings {
            warnings += &format!("\n{}", warning.to_warning());
        }

        match outcome.effect {
            ReloadEffect::Applied(changes) => Ok(CommandResponse::completed(format!(
                "reloaded: {changes}{warnings}"
            ))),
            ReloadEffect::NeedsRestart(settings) => {
                self.restart(RestartPurpose::Reload).await?;
                let output = format!("restarting in place to change {settings}{warnings}");
                Ok(CommandResponse::before_restart(&output))
            }
        }
    }

    pub(super) async fn restart(&self, purpose: RestartPurpose) -> Result<(), AdminError> {
        let (reply, response) = oneshot::channel();
        let request = RestartRequest { purpose, reply };
        self.restarts
            .send(request)
            .await
            .map_err(|_| AdminError::Stopping)?;

        response
            .await
            .map_err(|_| AdminError::Stopping)?
            .map_err(AdminError::RestartRejected)
    }

    /// Restarts this director as the only voter, without the members that `excluded` names.
    pub(super) async fn recover(
        &self,
        force: bool,
        excluded: BTreeSet<String>,
    ) -> Result<CommandResponse, AdminError> {
        recovery::check(&self.collector, force).await?;
        self.restart(RestartPurpose::Recover { excluded }).await?;
        Ok(CommandResponse::before_restart(
            "restarting as the only voter",
        ))
    }

    /// Raises the cluster's format level to the newest that this version supports.
    pub(super) async fn finalize_upgrade(&self) -> Result<String, AdminError> {
        let level = LEVELS.newest;
        if self.cluster.state().format_level() >= level && self.cluster.is_state_stored() {
            return Ok(format!("the cluster already uses format level {level}"));
        }

        self.propose(Command::RaiseFormatLevel(level)).await?;
        self.wait_until(|view, _| view.state.format_level() >= level)
            .await;

        Ok(format!(
            "the cluster now uses format level {level}; older versions can no longer run in it"
        ))
    }
}
