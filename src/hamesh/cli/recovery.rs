//! `hamesh recover`, `hamesh backup` and `hamesh restore`.
//!
//! `recover` and `restore` both continue the cluster with one director as its only voter. They
//! begin a new epoch, whose fencing tokens are higher than all earlier ones. `recover` uses the
//! node's own data directory, and `restore` a file from `backup`.

use super::client::Client;
use super::exit::{ErrorCode, Failure};
use super::joining::provision::{print_ready, wait_until_ready};
use super::log::read_store;
use super::options::ConfigOption;
use super::upgrade::{RestartGoal, wait_for_restart};
use crate::setup::readiness::Faults;
use crate::setup::systemd::HAMESH;
use crate::setup::{files, lan};
use anyhow::anyhow;
use hamesh_admin::api::command::AdminCommand;
use hamesh_admin::status::recovery::{Obstacle, export_state};
use hamesh_admin::status::report::{Status, VipState};
use hamesh_config::{Config, Loader, VipMode};
use hamesh_kernel::netns;
use hamesh_mesh::pki::identity::{Identity, ensure_not_member, read_members};
use hamesh_model::text::{quote_path, summarize_names};
use hamesh_process::daemon::backup::Backup;
use hamesh_process::daemon::data_dir::DataDir;
use hamesh_raft::{Store, store};
use hamesh_state::codec::{FormatLevel, SUSPENSION_LEVEL};
use hamesh_state::command::Role;
use hamesh_state::state::State;
use hamesh_vrrp::neighbour::format_mac;
use hamesh_vrrp::router::StateKind;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::thread;

/// The options of both commands that begin a new epoch.
#[derive(clap::Args)]
struct EpochOptions {
    /// Refuse this member for good, instead of letting it rejoin. May be repeated.
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    exclude: Vec<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

impl EpochOptions {
    /// Returns the names given with `--exclude`. Fails unless each is one of `members`, other than
    /// the `survivor` that continues the cluster.
    fn excluded(
        &self,
        survivor: &str,
        members: &BTreeSet<String>,
    ) -> Result<BTreeSet<String>, Failure> {
        let others = other_members(survivor, members);
        for name in &self.exclude {
            if !others.contains(&name.as_str()) {
                let message = format!(
                    "cannot exclude {name}: the other members are {}",
                    list_or_none(&others)
                );
                return Err(Failure::new(ErrorCode::NotFound, message));
            }
        }

        Ok(self.exclude.iter().cloned().collect())
    }

    /// States the effect and the risk of a new epoch, and reads the operator's answer unless
    /// `--yes` was given.
    fn confirm(&self, survivor: &str, members: &BTreeSet<String>) -> Result<(), Failure> {
        let (excluded, readmitted): (Vec<_>, Vec<_>) = other_members(survivor, members)
            .into_iter()
            .partition(|name| self.exclude.iter().any(|excluded| excluded == name));

        println!("{survivor} will continue the cluster as its only voter.");
        println!(
            "readmitted: {} (they replace their logs and rejoin by themselves)",
            list_or_none(&readmitted)
        );
        println!(
            "excluded:   {} (they stop when they reach {survivor}; see --exclude)",
            list_or_none(&excluded)
        );
        println!(
            "RISK: if a majority still runs and cannot reach {survivor}, both sides serve the \
             VIPs until they meet."
        );
        if self.yes {
            return Ok(());
        }

        print!("Type yes to continue: ");
        io::stdout().flush()?;
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;

        if answer.trim() == "yes" {
            return Ok(());
        }
        Err(Failure::refused(
            "not confirmed, and nothing was changed. In a script, pass --yes",
        ))
    }
}

fn other_members<'a>(survivor: &str, members: &'a BTreeSet<String>) -> Vec<&'a str> {
    members
        .iter()
        .map(String::as_str)
        .filter(|name| *name != survivor)
        .collect()
}

fn list_or_none(names: &[&str]) -> String {
    if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    }
}

#[derive(clap::Args)]
pub struct RecoverArgs {
    #[command(flatten)]
    config: ConfigOption,
    #[command(flatten)]
    epoch: EpochOptions,
    /// Proceed even if this node seems to be cut off, or another host seems to serve a VIP.
    #[arg(long)]
    force: bool,
}

impl RecoverArgs {
    pub fn run(self) -> Result<(), Failure> {
        let path = self.config.existing_path()?;
        let config = hamesh_config::load(path)?;
        let name = &config.node.name;
        if config.node.role == Role::Witness {
            return Err(refused(Obstacle::Witness));
        }

        let client = Client::new(config.admin.socket.clone());
        let running = match client.summary() {
            Err(failure) if failure.code() == ErrorCode::DaemonUnreachable => None,
            status => Some(status?),
        };
        if running.as_ref().is_some_and(is_only_voter) {
            println!("{name} is already the only voter");
            print_ready(&wait_until_ready(&config, HAMESH, Faults::Allowed)?);
            return Ok(());
        }

        let members = known_members(&config, running.as_ref())?;
        let exclude = self.epoch.excluded(name, &members)?;
        if !self.force {
            check_lan(&config, running.as_ref())?;
        }

        warn_of_host_routes(&config);
        if let Some(Status { cluster, .. }) = &running {
            warn_of_tie_breaker(cluster.tie_breaker, cluster.formats.level);
        }
        warn_of_lost_log(&config, running.as_ref());
        self.epoch.confirm(name, &members)?;

        // A running daemon recovers by restarting. Otherwise, the next start finds the request in
        // the data directory.
        match running {
            Some(before) => {
                client.call(&AdminCommand::Recover {
                    force: self.force,
                    exclude,
                })?;
                wait_for_restart(&client, &before, RestartGoal::Registered)?;
            }
            None => {
                DataDir::enter(&config.node.data_dir, |data_dir| {
                    data_dir.request_recovery(&exclude)
                })?;
                let runs_as_unit = path == Path::new(files::NODE_FILE) && HAMESH.is_installed();
                if !runs_as_unit {
                    println!(
                        "\nnext: hamesh run --config {}, which completes the recovery",
                        quote_path(path)
                    );
                    return Ok(());
                }
                HAMESH.start()?;
            }
        }

        report_recovery(&config);
        Ok(())
    }
}

/// Waits until the node is ready, and prints the result and the next step.
fn report_recovery(config: &Config) {
    // The recovery is complete, even if this node cannot serve yet.
    match wait_until_ready(config, HAMESH, Faults::Allowed) {
        Ok(status) => print_ready(&status),
        Err(error) => println!("the cluster is recovered, but {error:#}"),
    }
    println!(
        "Run `hamesh node remove` for each readmitted member that will not return, with --force \
         under power fencing"
    );
}

fn refused(reason: impl std::fmt::Display) -> Failure {
    Failure::refused(format!("recovery refused: {reason}"))
}

/// Whether the node that reported `status` has a quorum and is the only voter.
fn is_only_voter(status: &Status) -> bool {
    status.cluster.quorum
        && status.nodes.iter().all(|node| {
            let is_local = node.name == status.node;
            node.voter == is_local
        })
}

/// Returns the names of the members.
///
/// They come from the status of the `running` daemon if that lists any, and otherwise from
/// the data directory.
fn known_members(config: &Config, running: Option<&Status>) -> Result<BTreeSet<String>, Failure> {
    if let Some(status) = running
        && !status.nodes.is_empty()
    {
        return Ok(status.nodes.iter().map(|node| node.name.clone()).collect());
    }

    DataDir::enter(&config.node.data_dir, |data_dir| {
        // If the node has no usable identity, this error explains what to do.
        Identity::load(data_dir.path())?;
        let members = read_members(data_dir.path())?;
        Ok(members.into_values().map(|member| member.name).collect())
    })
}

/// States what a recovery loses if this node has no log to continue.
fn warn_of_lost_log(config: &Config, running: Option<&Status>) {
    let has_log = match running {
        Some(status) => !status.nodes.is_empty(),
        None => read_store(&config.node.data_dir, Store::latest_state)
            .is_ok_and(|(_, state)| !state.members.is_empty()),
    };

    if !has_log {
        println!(
            "LOSS: this node has no log, so the cluster continues without its drains, added \
             servers, overrides and revisions. Prefer a director that has its log."
        );
    }
}

/// Fails if the LAN suggests that other members still serve the VIPs.
///
/// A node that is cut off from the LAN cannot rule that out, so it is refused too. Other owners of
/// a VIP are searched for only if the daemon cannot detect their advertisements.
fn check_lan(config: &Config, running: Option<&Status>) -> Result<(), Failure> {
    netns::enter(config.net_namespace.as_deref())?;
    let members = DataDir::enter(&config.node.data_dir, |data_dir| {
        anyhow::Ok(read_members(data_dir.path())?)
    })?;
    let addresses: Vec<_> = members
        .values()
        .flat_map(|member| member.address.listen())
        .map(|link| link.ip())
        .collect();

    let mut obstacle = lan::find_disconnection(config, &addresses)?;
    if obstacle.is_none() && running.is_none_or(has_vip_in_fault) {
        obstacle = lan::find_other_owner(config)?;
    }

    match obstacle {
        Some(obstacle) => {
            Err(refused(obstacle).with_advice("If no other member serves, add --force."))
        }
        None => Ok(()),
    }
}

/// A router in FAULT ignores advertisements.
fn has_vip_in_fault(status: &Status) -> bool {
    let fault = VipState::Running(StateKind::Fault);
    status.vips.iter().any(|vip| vip.state == fault)
}

/// Prints what a recovery at the format `level` does to the tie-breaker, if there is one.
fn warn_of_tie_breaker(address: Option<IpAddr>, level: FormatLevel) {
    let Some(address) = address else {
        return;
    };

    if level >= SUSPENSION_LEVEL {
        println!(
            "The tie-breaker {address} is suspended until two directors have tested it again."
        );
    } else {
        println!("The tie-breaker {address} is removed. Choose it again with `hamesh pair`.");
    }
}

/// Warns about the VIPs that are announced as host routes, which [`check_lan`] cannot detect.
fn warn_of_host_routes(config: &Config) {
    let names: Vec<_> = config
        .instances
        .iter()
        .filter(|(_, instance)| instance.mode != VipMode::Vrrp)
        .map(|(name, _)| name.clone())
        .collect();
    let routed = summarize_names(&names);

    if !routed.is_empty() {
        println!(
            "hamesh cannot detect whether another node still announces vip.{routed}. Look for the \
             host routes on your routers."
        );
    }
}

#[derive(clap::Args)]
pub struct BackupArgs {
    /// The file to write. It contains private keys.
    file: PathBuf,
    #[command(flatten)]
    config: ConfigOption,
}

impl BackupArgs {
    pub fn run(self) -> Result<(), Failure> {
        let config = hamesh_config::load(self.config.existing_path()?)?;
        if config.node.role == Role::Witness {
            return Err(Failure::refused(
                "a witness cannot restore the service. Back up a director",
            ));
        }

        let data_dir = &config.node.data_dir;
        let client = Client::new(config.admin.socket.clone());
        let state = match client.call(&AdminCommand::ExportState) {
            // Without a daemon, read the log directly.
            Err(failure)
                if failure.code() == ErrorCode::DaemonUnreachable
                    && data_dir.join(store::FILE).exists() =>
            {
                let (index, state) = read_store(data_dir, Store::latest_state)?;
                export_state(index, &state)
            }
            exported => exported?,
        };

        Backup::collect(&self.config.path, &config, state)?.write(&self.file)?;
        println!(
            "saved {} to {}. Keep it secret: it contains private keys",
            config.node.name,
            self.file.display()
        );
        Ok(())
    }
}

#[derive(clap::Args)]
pub struct RestoreArgs {
    /// A file from `hamesh backup`.
    file: PathBuf,
    #[command(flatten)]
    config: ConfigOption,
    #[command(flatten)]
    epoch: EpochOptions,
    /// Proceed even if another host seems to serve a VIP, or the LAN cannot be probed.
    #[arg(long)]
    force: bool,
}

impl RestoreArgs {
    pub fn run(self) -> Result<(), Failure> {
        let backup = Backup::read(&self.file)?;
        let path = self.config.path.as_path();
        let has_node_file = path.exists();
        let config = restored_loader(path, &backup).load()?;

        let node = &config.node;
        DataDir::enter(&node.data_dir, |data_dir| {
            ensure_not_member(data_dir.path()).map_err(Failure::refused)
        })?;
        if node.name != backup.node || node.role != Role::Director {
            let file = path.display();
            let name = &backup.node;
            return Err(anyhow!(
                "the backup is of the director {name}. Set that name and role in {file}"
            )
            .into());
        }

        println!(
            "the backup of {} is from {}",
            backup.node,
            backup.creation_time()
        );
        let members = backup.members()?;
        let excluded = self.epoch.excluded(&backup.node, &members)?;
        let state = backup.cluster_state()?;
        warn_of_tie_breaker(state.chosen_tie_breaker(), state.format_level());
        self.epoch.confirm(&backup.node, &members)?;

        // The gate of a node that has just been killed stays open until its lease ends.
        let wait = config.recovery_wait(&state);
        println!("waiting {} s for the last leases to end", wait.as_secs());
        thread::sleep(wait);

        // By now, a killed node has stopped answering, and a survivor has taken over.
        if !self.force {
            ensure_vips_unserved(path, &backup, &state, &config)?;
        }

        // Existing configuration files take precedence over those in the backup.
        if !has_node_file {
            files::write_with_mode(path, &backup.node_config.text, backup.node_config.mode)?;
        }
        if let Some(file) = config.cluster_file
            && file.text.is_none()
            && let Some(saved) = &backup.cluster_config
        {
            files::write_cluster_file(&file.path, &saved.text)?;
        }

        let epoch = DataDir::enter(&node.data_dir, |data_dir| {
            backup.restore(data_dir, &excluded)
        })?;
        println!(
            "restored {} as the only voter (epoch {})",
            node.name, epoch.counter
        );
        println!(
            "\nnext: systemctl enable --now hamesh, or hamesh run --config {}",
            quote_path(path)
        );
        Ok(())
    }
}

/// Returns a loader for the `hamesh.toml` at `path`, or for that of `backup` if the file is missing.
fn restored_loader<'a>(path: &'a Path, backup: &'a Backup) -> Loader<'a> {
    let loader = Loader::new(path).allow_missing_cluster_file();
    if path.exists() {
        loader
    } else {
        loader.draft(&backup.node_config.text)
    }
}

/// Fails if another host serves a VIP of `backup`, or of `local`, the configuration at `path`.
///
/// A surviving member would follow the restored node, and undo every change since the backup.
fn ensure_vips_unserved(
    path: &Path,
    backup: &Backup,
    state: &State,
    local: &Config,
) -> Result<(), Failure> {
    netns::enter(local.net_namespace.as_deref())?;
    let links = state.members.values().flat_map(|it| it.address.listen());
    let members: Vec<_> = links.map(|link| link.ip()).collect();
    ensure_no_other_owner(local, &members)?;

    let Some(saved) = &backup.cluster_config else {
        return Ok(());
    };
    if local.cluster_text() == Some(saved.text.as_str()) {
        return Ok(());
    }

    let config = restored_loader(path, backup)
        .draft_cluster_file(&saved.text)
        .load()
        .map_err(unprobed)?;
    ensure_no_other_owner(&config, &members)
}

fn ensure_no_other_owner(config: &Config, members: &[IpAddr]) -> Result<(), Failure> {
    warn_of_host_routes(config);
    let Some((address, mac)) = lan::find_used_vip(config).map_err(unprobed)? else {
        // Silence proves nothing on a host that is cut off.
        return match lan::find_disconnection(config, members).map_err(unprobed)? {
            Some(obstacle) => Err(unprobed(obstacle)),
            None => Ok(()),
        };
    };

    let obstacle = format!(
        "the host with the MAC address {} serves {address}, and nothing was changed",
        format_mac(mac)
    );
    Err(refused(obstacle).with_advice(
        "If it is a member, add this host with `hamesh join`. A restore would undo every change \
         since the backup. If it is keepalived or proxy ARP, add --force.",
    ))
}

fn unprobed(cause: impl std::fmt::Display) -> Failure {
    refused(format!(
        "cannot check whether another host serves the backup's VIPs: {cause:#}"
    ))
    .with_advice("Nothing was changed. Correct that, or add --force if no member runs.")
}
