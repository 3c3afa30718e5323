//! The data directory of a node: its files, its markers and the checks at startup.

use super::error::DaemonError;
use anyhow::{Context, Result, anyhow, ensure};
use hamesh_config::NodeConfig;
use hamesh_kernel::files::{self, create_private_directory, read_limited, write_atomically};
use hamesh_mesh::pki::identity::{Identity, NodeRecord, RECORD_FILE, read_members};
use hamesh_node::host::privsep;
use hamesh_raft::{Store, StoreError, store};
use hamesh_state::LogFault;
use hamesh_state::command::{NodeId, TieBreakerChoice};
use hamesh_state::state::State;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// A corrupt Raft log is kept under this name.
const DAMAGED_LOG: &str = "raft.redb.damaged";
/// The node that has created the cluster with `hamesh init`.
const FIRST_MEMBER: NodeId = NodeId(1);
const MARKER_MODE: u32 = 0o600;

/// The directory that `node.data_dir` names.
///
/// | File | Contents | Written by |
/// |---|---|---|
/// | `node.toml`, `members.toml` | This node, and the last known members | `hamesh_mesh::pki` |
/// | `node.key`, `node.pem`, `ca.key`, `ca.pem` | Keys and certificates | `hamesh_mesh::pki` |
/// | `raft.redb` | The log, the vote and the incarnation | `hamesh_raft::store` |
/// | `.probe` | Exists for an instant, to test the directory | `hamesh_raft::store` |
/// | `raft.redb.damaged` | The last corrupt log | This type |
/// | `bootstrap`, `recover`, `refused`, `leave` | See `Marker` | This type |
/// | `out-of-service`, `clock-tokens`, `used-vips` | See `Marker` | This type |
/// | `join.secret`, `promise` | The state of a join by secret | `hamesh_mesh::join::secret` |
/// | `power-fencing.json` | The state of power fencing | `hamesh_node::cluster::power_fencing` |
/// | `events.jsonl` | The event history | `hamesh_node::cluster::history` |
/// | `revisions.json`, `cluster-*.toml` | The replicated configuration | `hamesh_admin::rollout` |
/// | `interfaces.json` | The interface of each address of `node.listen` | `listen_address` |
/// | `off-lan.json` | The VIPs that belong to another LAN | `hamesh_node::failover` |
/// | `ipvs` | The IPVS services of this daemon | `hamesh_balancer::lvs` |
/// | `.spare-*` | Space for writes to a full disk | `hamesh_kernel::files` |
#[derive(Clone, Debug)]
pub struct DataDir {
    path: PathBuf,
}

/// A file that passes a decision to another process.
#[derive(Clone, Copy, Debug)]
pub(super) enum Marker {
    /// Exists from `hamesh init` until the first log entries are written. Contains their
    /// [`TieBreakerChoice`] as JSON, if there is one.
    Bootstrap,
    /// Accompanies [`Self::Bootstrap`] if the fencing tokens must begin at the clock.
    ClockTokens,
    /// Requests a forced recovery. Contains the names of the members to exclude, one per line.
    Recover,
    /// Contains the reason for a permanent refusal of this directory, for example as a clone.
    Refused,
    /// Makes a stopping daemon remove its node from the cluster. The daemon deletes it if that
    /// succeeds.
    Leave,
    /// Exists while `keepalived.service` is stopped on a migrated host.
    OutOfService,
    /// Lists the VIPs that were in use when this host tried to create a cluster, one per line.
    UsedVips,
}

impl Marker {
    fn file_name(self) -> &'static str {
        match self {
            Self::Bootstrap => "bootstrap",
            Self::ClockTokens => "clock-tokens",
            Self::Recover => "recover",
            Self::Refused => "refused",
            Self::Leave => "leave",
            Self::OutOfService => "out-of-service",
            Self::UsedVips => "used-vips",
        }
    }
}

impl DataDir {
    /// The directory for the daemon itself. Commands use [`Self::enter`].
    pub(crate) fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
        }
    }

    /// Runs `work` in the directory at `path`, with the rights of its owner instead of root's.
    ///
    /// The daemon can put any file or link there. Commands must therefore reach the directory only
    /// through the [`Self::path`] that `work` receives.
    pub fn enter<T: Send, E: From<io::Error> + Send>(
        path: &Path,
        work: impl FnOnce(&Self) -> Result<T, E> + Send,
    ) -> Result<T, E> {
        privsep::as_owner_of(path, |reachable| work(&Self::new(reachable)))?
    }

    /// Returns the error with which the cluster has refused the node at `path`, if there is one.
    pub fn find_refusal(path: &Path) -> Option<DaemonError> {
        privsep::as_owner_of(path, |reachable| Self::new(reachable).read_refusal()).ok()?
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the directory is known not to belong to a member.
    ///
    /// A lack of permission does not count, because a start gives the directory back to the daemon.
    pub(super) fn lacks_identity(&self) -> bool {
        matches!(self.path.join(RECORD_FILE).try_exists(), Ok(false))
    }

    /// Makes the directory private, and reserves space for the markers.
    ///
    /// Another user could otherwise lock the Raft store, and so prevent the next start.
    pub(super) fn prepare(&self) {
        if let Err(error) = files::make_private(&self.path) {
            tracing::warn!(%error, "cannot make the data directory private");
        }
        if let Err(error) = files::create_spare_files(&self.path) {
            tracing::warn!(%error, "cannot reserve space in the data directory");
        }
    }

    /// Moves all files into the subdirectory `name`, so that the host can become a new node.
    pub fn archive(&self, name: &str) -> Result<()> {
        let archive = self.path.join(name);
        self.move_files(&archive)
            .with_context(|| format!("cannot move the node's files to {}", archive.display()))
    }

    fn move_files(&self, destination: &Path) -> io::Result<()> {
        // A link or a file with that name must not keep the host from joining again.
        fs::remove_file(destination).ok();
        fs::create_dir_all(destination)?;

        let mut entries = fs::read_dir(&self.path)?.collect::<io::Result<Vec<_>>>()?;
        entries.retain(|entry| entry.file_type().is_ok_and(|kind| !kind.is_dir()));

        for entry in entries {
            fs::rename(entry.path(), destination.join(entry.file_name()))?;
        }
        Ok(())
    }
}

/// The markers.
impl DataDir {
    /// Returns the names of the members to exclude, if a forced recovery has been requested.
    pub(super) fn requested_recovery(&self) -> Result<Option<BTreeSet<String>>> {
        if !self.has(Marker::Recover) {
            return Ok(None);
        }

        let marker = self.path_of(Marker::Recover);
        let names =
            read_limited(&marker).with_context(|| format!("cannot read {}", marker.display()))?;
        Ok(Some(names.lines().map(str::to_owned).collect()))
    }

    /// Makes the next start recover the cluster without the `excluded` members.
    pub fn request_recovery(&self, excluded: &BTreeSet<String>) -> io::Result<()> {
        let names: String = excluded.iter().map(|name| format!("{name}\n")).collect();
        self.write(Marker::Recover, &names)
    }

    /// Makes the next start create a new cluster.
    pub fn request_bootstrap(&self, tie_breaker: Option<TieBreakerChoice>) -> Result<()> {
        create_private_directory(&self.path)
            .with_context(|| format!("cannot create {}", self.path.display()))?;

        let text = tie_breaker
            .as_ref()
            .map(serde_json::to_string)
            .transpose()?;
        Ok(self.write(Marker::Bootstrap, &text.unwrap_or_default())?)
    }

    /// Returns the argument of [`Self::request_bootstrap`].
    pub(super) fn founding_tie_breaker(&self) -> Result<Option<TieBreakerChoice>> {
        let marker = self.path_of(Marker::Bootstrap);
        let context = || format!("cannot read {}", marker.display());

        let text = read_limited(&marker).with_context(context)?;
        if text.is_empty() {
            return Ok(None);
        }
        serde_json::from_str(&text).with_context(context)
    }

    /// Makes the fencing tokens of the new cluster begin at the clock. They then exceed those of an
    /// earlier cluster on the same hosts.
    pub fn request_clock_tokens(&self) -> io::Result<()> {
        self.write(Marker::ClockTokens, "")
    }

    /// Creates the directory, and keeps other commands from joining in it while the file is open.
    pub fn lock_for_join(&self) -> Result<File> {
        let path = self.path.display();
        create_private_directory(&self.path).with_context(|| format!("cannot create {path}"))?;

        let directory = File::open(&self.path).with_context(|| format!("cannot open {path}"))?;
        directory.try_lock().map_err(|_| {
            anyhow!("another command is joining this host. Wait for it, or stop it")
        })?;
        Ok(directory)
    }

    /// Returns the addresses that [`Self::store_used_vips`] has written.
    pub fn used_vips(&self) -> Result<BTreeSet<IpAddr>> {
        if !self.has(Marker::UsedVips) {
            return Ok(BTreeSet::new());
        }

        let marker = self.path_of(Marker::UsedVips);
        let text =
            read_limited(&marker).with_context(|| format!("cannot read {}", marker.display()))?;
        Ok(text.lines().filter_map(|line| line.parse().ok()).collect())
    }

    /// Creates the directory, and records that another cluster may serve `vips`.
    pub fn store_used_vips(&self, vips: &BTreeSet<IpAddr>) -> Result<()> {
        create_private_directory(&self.path)
            .with_context(|| format!("cannot create {}", self.path.display()))?;

        let text: String = vips.iter().map(|vip| format!("{vip}\n")).collect();
        Ok(self.write(Marker::UsedVips, &text)?)
    }

    /// Whether `node` must write the first log entries of a new cluster.
    ///
    /// A node that has joined ignores the marker of an interrupted `hamesh init`.
    pub(super) fn needs_bootstrap(&self, node: NodeId) -> bool {
        node == FIRST_MEMBER && self.has(Marker::Bootstrap)
    }

    /// Whether the next daemon may serve.
    pub fn is_in_service(&self) -> bool {
        !self.has(Marker::OutOfService)
    }

    /// Removes the marker file `out-of-service` if `in_service` is true, and otherwise creates it.
    /// The change survives a power loss.
    pub fn set_in_service(&self, in_service: bool) -> Result<()> {
        if in_service == self.is_in_service() {
            Ok(())
        } else if in_service {
            self.remove_durably(Marker::OutOfService)
        } else {
            Ok(self.write(Marker::OutOfService, "")?)
        }
    }

    /// Makes the daemon remove its node from the cluster when it stops.
    pub fn request_leave(&self) -> Result<()> {
        Ok(self.write(Marker::Leave, "")?)
    }

    /// Ends the request of [`Self::request_leave`], and returns whether the node was removed.
    ///
    /// After an error, the request still applies to the next stop.
    pub fn finish_leave(&self) -> Result<bool> {
        if !self.has(Marker::Leave) {
            return Ok(true);
        }

        self.remove(Marker::Leave)?;
        Ok(false)
    }

    /// Records that the cluster has refused this directory permanently, and returns the error
    /// to exit with.
    ///
    /// The marker prevents further starts. Without it, a clone could replace the original node
    /// while the original restarts, and an excluded node could serve while it is cut off.
    pub(super) fn record_refusal(&self, reason: impl Display) -> anyhow::Error {
        if let Err(error) = self.write(Marker::Refused, &reason.to_string()) {
            tracing::error!(%error, "cannot record the refusal; do not start this node again");
        }

        refusal_error(reason).into()
    }

    /// Returns the error that [`Self::record_refusal`] has stored, if there is one.
    pub(super) fn read_refusal(&self) -> Option<DaemonError> {
        read_limited(&self.path_of(Marker::Refused))
            .ok()
            .map(refusal_error)
    }

    pub(super) fn has(&self, marker: Marker) -> bool {
        self.path_of(marker).exists()
    }

    /// Removes `marker`. It may reappear after a power failure.
    pub(super) fn remove(&self, marker: Marker) -> Result<()> {
        let path = self.path_of(marker);
        fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
    }

    /// Removes `marker`, and blocks until that is durable.
    ///
    /// If [`Marker::Recover`] reappeared after a power failure, the next start would replace the
    /// log again.
    pub(super) fn remove_durably(&self, marker: Marker) -> Result<()> {
        self.remove(marker)?;

        File::open(&self.path)
            .and_then(|directory| directory.sync_all())
            .with_context(|| format!("cannot remove {}", self.path_of(marker).display()))
    }

    fn write(&self, marker: Marker, contents: &str) -> io::Result<()> {
        write_atomically(&self.path_of(marker), contents.as_bytes(), MARKER_MODE)
    }

    fn path_of(&self, marker: Marker) -> PathBuf {
        self.path.join(marker.file_name())
    }
}

/// The Raft log.
impl DataDir {
    /// Opens the Raft store, unless the cluster has refused this directory.
    ///
    /// A corrupt file is set aside. The node then gets the log from the other members.
    pub(super) fn open_store(&self, record: &NodeRecord) -> Result<Store> {
        if let Some(refusal) = self.read_refusal() {
            return Err(refusal.into());
        }

        let damaged = self.path.join(DAMAGED_LOG);
        let store = match Store::open(&self.path) {
            Err(error @ StoreError::Corrupt { .. }) => {
                tracing::error!(%error, "the Raft log is damaged; setting it aside");
                Store::set_aside(&self.path, &damaged)?;
                Store::open(&self.path)?
            }
            opened => opened?,
        };

        if store.incarnation() == 0 {
            self.detect_lost_log(&store, record)?;
        }

        Ok(store)
    }

    /// Marks the empty `store` as lost if other files show that the node has run before.
    ///
    /// Otherwise the store is empty because the node has just been created.
    fn detect_lost_log(&self, store: &Store, record: &NodeRecord) -> Result<()> {
        let last_incarnation = read_members(&self.path)?
            .get(&record.id)
            .map_or(0, |member| member.incarnation);
        let has_bootstrapped = record.id == FIRST_MEMBER && !self.needs_bootstrap(record.id);

        if last_incarnation > 0 || has_bootstrapped || self.path.join(DAMAGED_LOG).exists() {
            store.save_fault(LogFault::Lost)?;
            store.save_incarnation(last_incarnation)?;
        }

        Ok(())
    }

    /// Fails if the Raft log and `node.toml` come from different copies of the directory.
    ///
    /// An unusable log may differ, because the node keeps it until it has the one that it follows.
    pub(super) fn check_log_origin(
        &self,
        store: &Store,
        state: &State,
        record: &NodeRecord,
    ) -> Result<()> {
        let followed = record.followed_log().updated(state).origin;
        let is_followed = store.log_origin().is_none_or(|origin| origin == followed);

        ensure!(
            is_followed || !store.status().is_usable(),
            DaemonError::Unusable(anyhow!(
                "{} and {RECORD_FILE} in {} belong to different cluster epochs. Move {0} away, \
                 and the node rejoins",
                store::FILE,
                self.path.display()
            ))
        );
        Ok(())
    }
}

/// Loads the identity of `node`, and checks its name.
pub(super) fn load_identity(node: &NodeConfig) -> Result<Identity> {
    let identity = Identity::load(&node.data_dir)?;
    ensure!(
        identity.record.name == node.name,
        DaemonError::Unusable(anyhow!(
            "node.name is {}, but {} belongs to {}. Restore the name, or remove the node and \
             join it under the new name",
            node.name,
            node.data_dir.display(),
            identity.record.name
        ))
    );

    Ok(identity)
}

fn refusal_error(reason: impl Display) -> DaemonError {
    DaemonError::Refused(format!(
        "{reason}. To return as a new node, run `hamesh join` with a token from a member. If the \
         cluster has lost its quorum for good, run `hamesh recover` on a director"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emptied_directory_lacks_identity() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::new(dir.path());
        assert!(data_dir.lacks_identity());

        fs::write(dir.path().join(RECORD_FILE), "").unwrap();
        assert!(!data_dir.lacks_identity());
    }

    #[test]
    fn request_to_leave_that_cannot_be_removed_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::new(dir.path());
        data_dir.request_leave().unwrap();
        assert!(!data_dir.finish_leave().unwrap());
        assert!(data_dir.finish_leave().unwrap());

        fs::create_dir(data_dir.path_of(Marker::Leave)).unwrap();
        let error = data_dir.finish_leave().unwrap_err();
        assert!(error.to_string().contains("cannot remove"), "{error}");
    }
}
