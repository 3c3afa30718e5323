//! The steps that `hamesh init`, `join` and `migrate` share.

use super::namesake::outwait_namesake;
use crate::cli::client::Client;
use crate::cli::exit::{ErrorCode, Failure};
use crate::cli::output::{PLAIN, paint};
use crate::setup::migration::Record;
use crate::setup::readiness::{self, Faults};
use crate::setup::runtime::block_on;
use crate::setup::systemd::Unit;
use crate::setup::{files, witness_file};
use anyhow::{Context, bail, ensure};
use hamesh_admin::api::command::AdminCommand;
use hamesh_admin::assessment::assess;
use hamesh_admin::status::connection::join_advice;
use hamesh_admin::status::report::{Status, VipState, VipStatus};
use hamesh_config::finding::Assessor;
use hamesh_config::{Config, Disk, FileSource, NodeConfig, privileged_items};
use hamesh_kernel::netns;
use hamesh_mesh::join::secret::Promise;
use hamesh_mesh::join::{self, JoinError, JoinToken, Joined, Joiner};
use hamesh_mesh::pki::identity::{Identity, IdentityError, ensure_not_member};
use hamesh_model::digest::sha256;
use hamesh_model::private_text::remove_marks;
use hamesh_node::host::allow_list::list_items;
use hamesh_process::daemon::data_dir::DataDir;
use hamesh_state::command::{ClusterId, Role, TieBreakerChoice};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

const DEFAULT_CLUSTER_NAME: &str = "hamesh";
/// The subdirectory of the data directory that receives an identity which its cluster has refused.
const ARCHIVE_NAME: &str = "refused-identity";
/// The lifetime of the tokens that [`create_token`] creates.
pub const TOKEN_TTL: Duration = Duration::from_hours(1);
/// The time that a node may need to become ready, in addition to its VRRP elections.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a join requires that the cluster can reach this node's lease port.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LeasePort {
    /// The join fails unless a director can connect to the port.
    Require,
    /// The node joins regardless, but cannot vote while the port is blocked.
    Skip,
}

#[derive(clap::Args)]
#[group(id = "join_token", multiple = false)]
pub struct TokenOption {
    /// The join token, or `-` to read it from standard input. Other users can see an argument in
    /// `ps` for a moment.
    token: Option<String>,
    /// Read the join token from a file.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

impl TokenOption {
    /// A `token` takes precedence over `token_file`, unless it is empty.
    pub fn new(token: Option<String>, token_file: Option<PathBuf>) -> Self {
        Self {
            token: token.filter(|token| !token.is_empty()),
            token_file,
        }
    }

    pub fn is_given(&self) -> bool {
        self.token.is_some() || self.token_file.is_some()
    }

    /// Reads the token from the argument, standard input or a file. Returns `None` if
    /// none was given.
    pub fn read(&self) -> anyhow::Result<Option<JoinToken>> {
        let text = match (self.token.as_deref(), &self.token_file) {
            (Some("-"), _) => hamesh_config::read_standard_input()
                .context("cannot read the token from standard input")?,
            (Some(token), _) => token.to_owned(),
            (None, Some(file)) => Disk
                .read_to_string(file)
                .with_context(|| format!("cannot read {}", file.display()))?,
            (None, None) => return Ok(None),
        };

        Ok(Some(JoinToken::extract(&text)?))
    }
}

/// Assesses the configuration of a new cluster, and prints the warnings.
pub fn ensure_no_faults(config: &Config, force: bool) -> Result<(), Failure> {
    // keepalived would run such a file.
    let force = force || config.uses_keepalived_conf;
    let decision = Assessor::Init.decide(assess(config, Assessor::Init), force);
    if let Some(reason) = decision.refusal("hamesh init --force") {
        return Err(reason.into());
    }

    for warning in decision.warnings {
        eprintln!("{}", remove_marks(&warning.to_warning()));
    }
    Ok(())
}

pub fn require_root() -> Result<(), Failure> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }

    Err(Failure::new(
        ErrorCode::NotPermitted,
        "this command configures and starts a system service. Run it as root",
    ))
}

/// Returns whether the node is already a member of a cluster.
///
/// Fails if its stored identity contradicts `node`, `token` or `cluster_name`. If a `token` is
/// given and the cluster has permanently refused the identity, it is archived so that the node
/// can join again.
pub fn check_membership(
    node: &NodeConfig,
    token: Option<&JoinToken>,
    cluster_name: Option<&str>,
) -> Result<bool, Failure> {
    if token.is_some() && DataDir::find_refusal(&node.data_dir).is_some() {
        archive_identity(node)?;
        return Ok(false);
    }

    let load = |data_dir: &DataDir| io::Result::Ok(Identity::load(data_dir.path()));
    let identity = match DataDir::enter(&node.data_dir, load)? {
        Err(IdentityError::NotAMember(_)) => return Ok(false),
        identity => identity?,
    };
    let record = &identity.record;
    let membership = format!(
        "a member of cluster {} as {} ({})",
        record.cluster_name, record.name, record.role
    );

    let Some(conflict) = find_conflict(&identity, node, token, cluster_name) else {
        println!("this node is already {membership}");
        return Ok(true);
    };

    let advice = reset_advice(node)?;
    Err(format!("{conflict}, but this node is {membership}. Nothing was changed.\n{advice}").into())
}

/// Sets aside an identity that its cluster no longer accepts.
pub fn archive_identity(node: &NodeConfig) -> Result<(), Failure> {
    DataDir::enter(&node.data_dir, |data_dir| data_dir.archive(ARCHIVE_NAME))?;
    println!(
        "this node is no longer a member; its former identity is now in {}",
        node.data_dir.join(ARCHIVE_NAME).display()
    );
    Ok(())
}

/// Whether the data directory of `node` contains an identity, or cannot be examined.
pub fn has_identity(node: &NodeConfig) -> bool {
    let check = |data_dir: &DataDir| anyhow::Ok(ensure_not_member(data_dir.path())?);
    DataDir::enter(&node.data_dir, check).is_err()
}

/// Describes the first contradiction to the stored `identity`: in `token`, then in `cluster_name`,
/// then in `node`.
fn find_conflict(
    identity: &Identity,
    node: &NodeConfig,
    token: Option<&JoinToken>,
    cluster_name: Option<&str>,
) -> Option<String> {
    let record = &identity.record;
    if let Some(token) = token {
        if token.cluster != record.cluster {
            return Some("the token is for another cluster".to_owned());
        }
        if token.role != record.role {
            return Some(format!("the token is for a {}", token.role));
        }
    }
    if let Some(name) = cluster_name
        && name != record.cluster_name
    {
        return Some(format!("--name is {name}"));
    }
    if node.name != record.name {
        return Some(format!("the node name is {}", node.name));
    }

    None
}

/// Describes how to discard the node's identity, so that it can create or join a cluster again.
fn reset_advice(node: &NodeConfig) -> anyhow::Result<String> {
    if node.role == Role::Director && Record::read()?.is_some() {
        return Ok("To start again, run `hamesh migrate --rollback`".to_owned());
    }

    let name = &node.name;
    let directory = node.data_dir.display();
    Ok(format!(
        "To start again, stop its service and move {directory} away. If other nodes still list \
         this one, run `hamesh node remove {name} --force` on one of them"
    ))
}

/// Fails if this host has promised a founder to join another cluster than `cluster`.
fn check_promise(node: &NodeConfig, cluster: ClusterId) -> Result<(), Failure> {
    match DataDir::enter(&node.data_dir, |data_dir| Promise::load(data_dir.path()))? {
        Some(promise) if promise.cluster != cluster => {
            Err(Failure::refused(format!("this host {promise}")))
        }
        Some(_) | None => Ok(()),
    }
}

/// Creates the CA of a new cluster and this node's identity.
pub fn create_cluster(
    node: &NodeConfig,
    name: Option<&str>,
    id: ClusterId,
    tie_breaker: Option<TieBreakerChoice>,
) -> Result<(), Failure> {
    check_promise(node, id)?;
    if node.role == Role::Witness {
        let reason = "a witness cannot create a cluster, because it must not have the CA key. \
                      Run `hamesh init` on a director, and join this node with a token from \
                      `hamesh token --role witness`";
        return Err(Failure::refused(reason));
    }

    let name = name.unwrap_or(DEFAULT_CLUSTER_NAME);
    DataDir::enter(&node.data_dir, |data_dir| {
        // The identity comes last, because it marks the command as complete.
        data_dir.request_bootstrap(tie_breaker)?;
        anyhow::Ok(Identity::bootstrap_with_id(
            data_dir.path(),
            &node.name,
            id,
            name,
        )?)
    })?;

    println!("created cluster {name}; this node is {}", node.name);
    Ok(())
}

/// Exchanges `token` for an identity, and copies a missing `cluster.toml`.
pub fn join_cluster(
    config: &Config,
    token: &JoinToken,
    lease_port: LeasePort,
) -> Result<Joined, Failure> {
    netns::enter(config.net_namespace.as_deref())?;
    check_promise(&config.node, token.cluster)?;
    if let Some(directory) = find_file_to_copy(config).and_then(Path::parent) {
        fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
    }

    let joined = DataDir::enter(&config.node.data_dir, |data_dir| {
        let joiner = joiner(config, data_dir, lease_port);
        let exchange = async || join::join(token, &joiner).await;
        block_on(outwait_namesake(token, exchange))?.map_err(join_failure)
    })?;

    complete_join(config, token, &joined)?;
    Ok(joined)
}

/// Stores the identity and any `cluster.toml` of a node that the cluster has admitted.
pub fn complete_join(config: &Config, token: &JoinToken, joined: &Joined) -> Result<(), Failure> {
    let missing_file = find_file_to_copy(config);

    // The identity comes last, because it marks the command as complete.
    if let Some(path) = missing_file {
        let text = joined.cluster_file.as_ref().map(|copy| copy.text.as_str());
        save_cluster_file(&config.node, path, text)?;
    }
    DataDir::enter(&config.node.data_dir, |data_dir| {
        joined.install(data_dir.path())?;
        anyhow::Ok(Promise::discard(data_dir.path())?)
    })?;

    let record = &joined.record;
    println!(
        "joined cluster {} as {} ({}, {})",
        record.cluster_name, record.name, record.id, record.role
    );
    if let Some(file) = &config.cluster_file
        && missing_file.is_none()
        && let Some(text) = &file.text
        && token
            .config_hash
            .is_some_and(|hash| hash != sha256(text.as_bytes()))
    {
        println!(
            "note: {} differs from the cluster's file. This node installs the last applied \
             revision by itself. If there is none, `hamesh status` reports the difference",
            file.path.display()
        );
    }
    if joined.is_replacement && record.role == Role::Director {
        println!(
            "warning: this node replaces the former {}. If that machine still has its data \
             directory, stop and disable hamesh there, and erase it. In a pair, it can otherwise \
             take over by itself whenever it reaches no member",
            record.name
        );
    }

    Ok(())
}

/// Returns the path of `cluster.toml` if the configuration names one that does not exist yet.
pub fn find_missing_cluster_file(config: &Config) -> Option<&Path> {
    let file = config.cluster_file.as_ref()?;
    file.text.is_none().then_some(file.path.as_path())
}

/// Returns the path of `cluster.toml` if a join must copy the cluster's text.
fn find_file_to_copy(config: &Config) -> Option<&Path> {
    find_missing_cluster_file(config).or_else(|| witness_file::find_placeholder(config))
}

/// Writes the `text` of the cluster's file to `path`, and prints what root on this host thereby
/// allows.
pub fn save_cluster_file(node: &NodeConfig, path: &Path, text: Option<&str>) -> anyhow::Result<()> {
    let Some(text) = text else {
        // Only a witness gets an empty file. A director would silently serve nothing.
        return match node.role {
            Role::Witness => files::write(path, ""),
            Role::Director => Ok(()),
        };
    };

    let items = privileged_items(path, text).context(
        "the cluster's configuration was not copied, because it has errors. Check that all nodes \
         have the same version, or put a cluster.toml in place, and join with a new token",
    )?;
    let written = match node.role {
        Role::Director => {
            files::write_cluster_file(path, text)?;
            path.to_owned()
        }
        Role::Witness => witness_file::write(node, path, text)?,
    };
    println!(
        "copied the cluster's configuration to {}",
        written.display()
    );

    if node.role == Role::Director && !items.is_empty() {
        println!("with that file, hamesh will:{}", list_items(&items));
    }
    Ok(())
}

/// Whether this node would be the second director of a cluster without a tie-breaker.
///
/// This contacts the cluster, but does not use up `token`.
pub fn would_form_bare_pair(config: &Config, token: &JoinToken) -> Result<bool, Failure> {
    DataDir::enter(&config.node.data_dir, |data_dir| {
        let joiner = joiner(config, data_dir, LeasePort::Skip);
        let exchange = async || join::would_form_bare_pair(token, &joiner).await;
        block_on(outwait_namesake(token, exchange))?.map_err(join_failure)
    })
}

/// Describes this node for the join protocol.
pub fn joiner(config: &Config, data_dir: &DataDir, lease_port: LeasePort) -> Joiner {
    let NodeConfig {
        name,
        role,
        rack,
        address,
        ..
    } = config.node.clone();

    Joiner {
        data_dir: data_dir.path().to_owned(),
        missing_cluster_file: find_file_to_copy(config).map(Path::to_owned),
        name,
        role,
        rack,
        address,
        dial_back_lease_port: lease_port == LeasePort::Require,
    }
}

pub fn join_failure(error: JoinError) -> Failure {
    if let JoinError::Unreachable(failures) = &error {
        let advice = join_advice(failures);
        return Failure::new(ErrorCode::Failed, format!("{error}\n{advice}"));
    }

    let code = if matches!(error, JoinError::Refused(_)) {
        ErrorCode::Refused
    } else {
        ErrorCode::Failed
    };
    Failure::new(code, error)
}

/// Prints the values that were detected, or read from an existing file.
pub fn print_node(node: &NodeConfig) {
    println!("node name   {} ({})", node.name, node.role);
    println!("address     {}", node.address);
    if let Some(interface) = &node.interface {
        println!("interface   {interface}");
    }
}

/// Polls the daemon until [`readiness::obstacle`] finds nothing, and returns its status.
///
/// After a timeout, the error describes the last obstacle, or quotes the log of `unit`.
pub fn wait_until_ready(config: &Config, unit: Unit<'_>, faults: Faults) -> anyhow::Result<Status> {
    let client = Client::new(config.admin.socket.clone());
    let deadline = Instant::now() + READY_TIMEOUT + readiness::election_time(config);

    loop {
        if let Ok(status) = client.summary() {
            let Some(obstacle) = readiness::obstacle(&status, faults) else {
                return Ok(status);
            };
            if Instant::now() >= deadline {
                let explanation = explain_not_ready(&config.node, &status, obstacle)?;
                bail!("{explanation}");
            }
        } else if Instant::now() >= deadline {
            bail!(
                "the daemon does not respond. Its log ends with:\n{}",
                unit.recent_log()
            );
        }

        thread::sleep(POLL_INTERVAL);
    }
}

/// Describes a node that still has `obstacle` after the timeout.
fn explain_not_ready(
    node: &NodeConfig,
    status: &Status,
    obstacle: impl Display,
) -> anyhow::Result<String> {
    if readiness::is_removed(status) {
        let advice = reset_advice(node)?;
        return Ok(format!(
            "this node has been removed from its cluster. {advice}"
        ));
    }

    let warnings: String = status
        .warnings
        .iter()
        .map(|warning| format!("\n  {warning}"))
        .collect();
    Ok(format!("this node is not ready: {obstacle}{warnings}"))
}

/// Prints the location of each VIP, and the reasons why this node cannot hold one.
pub fn print_ready(status: &Status) {
    println!("{}", paint(PLAIN, describe_start(status).join("\n")));
}

/// The lines of [`print_ready`]. The node is called ready only if every VIP is served.
fn describe_start(status: &Status) -> Vec<String> {
    let local = &status.node;
    let is_director = status
        .nodes
        .iter()
        .any(|node| node.name == *local && node.role == Role::Director);

    let state = if status.vips.iter().all(|vip| locate(vip).is_some()) {
        "is ready"
    } else {
        "has started, but a VIP is down"
    };
    let node_count = status.nodes.len();
    let mut lines = vec![format!(
        "{local} {state}; nodes in the cluster: {node_count}"
    )];

    for vip in &status.vips {
        let name = &vip.name;
        let location = locate(vip).unwrap_or_else(|| "no node".to_owned());
        lines.push(format!("vip.{name} is on {location}"));

        if is_director && matches!(vip.state, VipState::NotConfigured) {
            lines.push(format!(
                "warning: this node cannot hold vip.{name}, because {local} has no `priority` for it"
            ));
        }
        for track in vip.track.iter().filter(|track| track.fault) {
            lines.push(format!(
                "warning: this node cannot hold vip.{name} while {} is {}",
                remove_marks(&track.object),
                track.state
            ));
        }
    }

    lines
}

/// Names the nodes or the external router that serve `vip`.
fn locate(vip: &VipStatus) -> Option<String> {
    let holders = vip.holders();
    if !holders.is_empty() {
        return Some(holders.join(", "));
    }

    Some(format!("the VRRP router at {}", vip.external_master?))
}

/// Fails if `config` has VIPs, but leaves this director nothing to serve.
///
/// That usually means that an example file still has the names of other hosts.
pub fn ensure_node_can_serve(config: &Config) -> anyhow::Result<()> {
    let Some(file) = &config.cluster_file else {
        return Ok(());
    };
    if config.node.role == Role::Witness || config.instances.is_empty() {
        return Ok(());
    }

    let has_priority = config
        .instances
        .values()
        .any(|instance| instance.priority.is_some());
    let has_own_service = config
        .services
        .values()
        .any(|service| service.vip.is_none());
    ensure!(
        has_priority || has_own_service,
        "no `priority` table in {} names {}, so this node could hold no VIP. Add the name, or \
         choose another with --node-name. Nothing was changed",
        file.path.display(),
        config.node.name
    );
    Ok(())
}

/// Creates a token that admits one node within an hour.
pub fn create_token(client: &Client, role: Role) -> Result<String, Failure> {
    let token = client.call(&AdminCommand::CreateToken {
        role,
        ttl: TOKEN_TTL,
        count: None,
    })?;
    Ok(paint(PLAIN, token))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_config::ClusterConfig;
    use hamesh_testing::status::healthy_trio;

    #[test]
    fn node_is_not_called_ready_while_no_node_serves() {
        let mut status: Status = healthy_trio();
        assert!(describe_start(&status)[0].contains("is ready"));

        status.vips[0].holder = None;
        status.vips[0].state = VipState::NotConfigured;
        let lines = describe_start(&status);
        assert!(lines[0].contains("a VIP is down"), "{lines:?}");
        assert!(lines[2].contains("has no `priority`"), "{lines:?}");
    }

    #[test]
    fn director_that_no_priority_table_names_is_refused() {
        let text = "[vip.web]\ninterface = 'eth0'\nvrid = 1\naddresses = ['10.0.0.100/24']\n\
                    priority = { lb1 = 200 }";
        let check = |name, role| {
            let node = NodeConfig {
                role,
                ..NodeConfig::new(name, "10.0.0.11:7112".parse().unwrap())
            };
            let cluster = ClusterConfig::from_toml(text).unwrap();
            ensure_node_can_serve(&cluster.resolve(&node).unwrap())
        };

        check("lb1", Role::Director).unwrap();
        check("third", Role::Witness).unwrap();
        let error = check("proxy1", Role::Director).unwrap_err();
        assert!(error.to_string().contains("names proxy1"), "{error}");
    }
}
