//! Lets a node that was removed while it was stopped join again.
//!
//! Such a node still has its identity. Its daemon would learn of the removal from a member's refusal,
//! but after a rotation of the CA it no longer trusts any member. A join token does identify the
//! directors.

use super::provision::{self, LeasePort};
use crate::cli::client::Client;
use crate::cli::exit::Failure;
use crate::setup::runtime::block_on;
use crate::setup::systemd::Unit;
use hamesh_config::Config;
use hamesh_kernel::netns;
use hamesh_mesh::join::{self, JoinToken};
use hamesh_mesh::pki::identity::Identity;
use hamesh_process::daemon::data_dir::DataDir;

/// Archives the node's identity if a director of `token` confirms its removal.
///
/// `unit` runs the node's daemon, if this command manages it.
pub fn discard_identity(
    config: &Config,
    token: &JoinToken,
    unit: Option<Unit<'_>>,
) -> Result<(), Failure> {
    if !was_removed(config, token)? {
        return Ok(());
    }

    let is_running = || Client::new(config.admin.socket.clone()).summary().is_ok();
    if let Some(unit) = unit
        && unit.is_installed()
        && is_running()
    {
        unit.stop()?;
    }
    if is_running() {
        return Err(Failure::refused(
            "this node has been removed from its cluster, but its daemon still runs. Stop it, and \
             run the command again",
        ));
    }

    provision::archive_identity(&config.node)
}

fn was_removed(config: &Config, token: &JoinToken) -> Result<bool, Failure> {
    // The namespace may not exist until the daemon's start.
    if netns::enter(config.net_namespace.as_deref()).is_err() {
        return Ok(false);
    }

    DataDir::enter(&config.node.data_dir, |data_dir| {
        // The check of the membership reports a damaged identity, or one of another cluster.
        let identity = match Identity::load(data_dir.path()) {
            Ok(identity) if identity.record.cluster == token.cluster => identity,
            Ok(_) | Err(_) => return Ok(false),
        };

        let joiner = provision::joiner(config, data_dir, LeasePort::Skip);
        let key = &identity.credentials().key;
        Ok(block_on(join::was_removed(token, &joiner, key))?)
    })
}
