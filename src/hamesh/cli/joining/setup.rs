//! `hamesh init` and `hamesh join`: create a cluster and add nodes to it.
//!
//! Without `--config`, `init` and `join` also write the configuration and start the service. Each
//! step is skipped if its result exists, so running a command again completes it. [`FirstStart`]
//! lets `hamesh run` take the same steps in a container.

use super::drafts::{ClusterOptions, draft_node_file};
use super::provision::{self, LeasePort, TokenOption, check_membership, find_missing_cluster_file};
use super::removed_node;
use super::secret_join::{SecretJoin, SecretOptions};
use crate::cli::client::Client;
use crate::cli::exit::{ErrorCode, Failure};
use crate::cli::pair::{self, Choice};
use crate::setup::files::{self, NODE_FILE, NodeFile};
use crate::setup::host::{Host, Overrides};
use crate::setup::readiness::Faults;
use crate::setup::systemd::{self, HAMESH, Unit};
use crate::setup::vip_check::{VipCheck, VipObstacle, find_assigned};
use crate::setup::witness::WitnessInstance;
use anyhow::{Context, ensure};
use clap::Args;
use hamesh_admin::status::report::Status;
use hamesh_config::{Config, Loader};
use hamesh_mesh::join::JoinToken;
use hamesh_mesh::pki::identity::generate_cluster_id;
use hamesh_model::text::quote_path;
use hamesh_process::daemon::data_dir::DataDir;
use hamesh_state::command::Role;
use std::env;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The environment variable with the token for a [`FirstStart`].
const TOKEN_VARIABLE: &str = "HAMESH_JOIN_TOKEN";
/// How long `hamesh join` waits to found a cluster once it has found a VIP in use.
const VIP_TIMEOUT: Duration = Duration::from_mins(10);
const ADD_NODE_ADVICE: &str =
    "to add a node, run `hamesh token` here and `hamesh join TOKEN` on that node";
const VIP_IN_USE_ADVICE: &str = "No cluster was created.
If a cluster serves it, run `hamesh token` on one of its directors, and `hamesh join TOKEN` here.
If keepalived serves it, run `hamesh migrate`. Otherwise choose an unused address.
`hamesh init --force` skips this check, but a second cluster gives the VIP two owners";

#[derive(Args)]
struct NodeOptions {
    #[command(flatten)]
    overrides: Overrides,
    /// Use this node configuration. Do not generate files or start the service.
    #[arg(long, value_name = "FILE", conflicts_with = "Overrides")]
    config: Option<PathBuf>,
}

#[derive(Args)]
#[command(mut_arg("vips", |arg| arg.conflicts_with("config")))]
#[command(after_help = "Examples:
  hamesh init --vip 192.0.2.10/24 --track haproxy
  hamesh init --vip 192.0.2.10/24 --interface bond0 --node-name lb1 --address 10.0.0.11
  hamesh init --name edge    # with the existing files in /etc/hamesh")]
pub struct InitArgs {
    #[command(flatten)]
    cluster: ClusterOptions,
    #[command(flatten)]
    node: NodeOptions,
    /// Accept the risks of the file, and do not check that the VIPs are unused. A second cluster
    /// gives them two owners.
    #[arg(long)]
    force: bool,
}

impl InitArgs {
    pub fn run(self) -> Result<(), Failure> {
        if let Some(path) = &self.node.config {
            return init_with_config(path, self.cluster.name.as_deref(), self.force);
        }

        provision::require_root()?;
        let config = self.create_files(&Host::inspect(&[]))?;
        match start_service(config.node.role)? {
            // A repeated command must not leave a valid token behind once the cluster has formed.
            Some(status) if status.nodes.len() > 1 => println!("{ADD_NODE_ADVICE}"),
            Some(_) => print_join_command(&config)?,
            None => println!("{ADD_NODE_ADVICE}"),
        }
        Ok(())
    }

    /// Writes the configuration files and creates the cluster, unless they exist.
    fn create_files(&self, host: &Host) -> Result<Config, Failure> {
        let name = self.cluster.name.as_deref();
        let vips = self.cluster.addresses();

        let mut file = match NodeFile::load(&self.node.overrides)? {
            Some(file) => file,
            None => {
                // Detection would otherwise fail for lack of an address that is not a VIP.
                if !self.force
                    && let Some(vip) = find_assigned(host, vips.iter().copied())
                {
                    return Err(vip_failure(&VipObstacle::Assigned(vip)));
                }
                draft_node_file(host, &self.node.overrides, Role::Director, None, &vips)?
            }
        };
        let draft = self.cluster.draft_cluster_file(host, &file.config)?;
        if draft.is_some() {
            self.cluster.check_processes()?;
        }
        provision::print_node(&file.config.node);

        let is_member = check_membership(&file.config.node, None, name)?;
        if !is_member {
            provision::ensure_no_faults(&file.config, self.force)?;
            provision::ensure_node_can_serve(&file.config)?;
        }
        if !is_member && !self.force {
            let config = draft.as_ref().map_or(&file.config, |draft| &draft.config);
            check_vips(config).map_err(|obstacle| vip_failure(&obstacle))?;
        }

        if let Some(draft) = draft {
            files::write_cluster_file(draft.path, &draft.text)?;
        }
        file.derive_lease(is_member)?;
        file.save()?;
        if !is_member {
            provision::create_cluster(&file.config.node, name, generate_cluster_id()?, None)?;
        }

        Ok(file.config)
    }
}

/// A host that has lost its identity would found a second cluster without this check.
fn check_vips(config: &Config) -> Result<(), VipObstacle> {
    VipCheck::new(config.clone(), Vec::new())?.complete()
}

fn vip_failure(obstacle: &VipObstacle) -> Failure {
    let advice = match obstacle {
        VipObstacle::Assigned(_) | VipObstacle::Answered(..) | VipObstacle::RecentlyUsed => {
            VIP_IN_USE_ADVICE
        }
        VipObstacle::Disconnected(_) | VipObstacle::Untested(_) => {
            "`hamesh init --force` skips this check"
        }
    };
    format!("{obstacle}. {advice}").into()
}

/// Creates a token on the running node, and prints the command for the second director.
fn print_join_command(config: &Config) -> Result<(), Failure> {
    let client = Client::new(config.admin.socket.clone());
    let token = provision::create_token(&client, Role::Director)?;

    // The token is the last word, so that the whole output can be passed to `hamesh join -`.
    println!("\nOn the next host, run the command below within an hour.");
    println!("For a pair, in which the gateway decides who serves, add `--pair tie-breaker`.");
    println!("For three or more nodes, `hamesh token` creates each further token.");
    println!("\n  hamesh join {token}");
    Ok(())
}

/// Implements `hamesh init --config`, which creates the cluster's CA and the node's identity, but
/// does not start the service.
fn init_with_config(path: &Path, name: Option<&str>, force: bool) -> Result<(), Failure> {
    let mut file = NodeFile::existing(path.to_owned(), hamesh_config::load(path)?);
    if !check_membership(&file.config.node, None, name)? {
        provision::ensure_no_faults(&file.config, force)?;
        // With a `keepalived.conf`, keepalived on another host normally serves the VIPs.
        if !force && !file.config.uses_keepalived_conf {
            check_vips_before_start(&file.config)?;
        }

        file.derive_lease(false)?;
        file.save()?;

        let node = &file.config.node;
        provision::create_cluster(node, name, generate_cluster_id()?, None)?;
        println!("its CA and identity are in {}", node.data_dir.display());
    }

    println!("\nnext: hamesh run --config {}", quote_path(path));
    println!("{ADD_NODE_ADVICE}");
    Ok(())
}

/// As [`check_vips`], for a command that may lack the daemon's privileges and network.
fn check_vips_before_start(config: &Config) -> Result<(), Failure> {
    match check_vips(config) {
        Ok(()) => {}
        Err(obstacle @ VipObstacle::Assigned(_)) => eprintln!("warning: {obstacle}"),
        Err(obstacle @ VipObstacle::Untested(_)) => eprintln!(
            "warning: {obstacle}. If another cluster serves the VIPs, they get two owners; join \
             that cluster instead"
        ),
        Err(obstacle) => return Err(vip_failure(&obstacle)),
    }
    Ok(())
}

#[derive(Args)]
#[command(
    mut_group("join_token", |group| group.arg("secret_file").required(true)),
    mut_group("ClusterOptions", |group| group.conflicts_with_all(["token", "token_file"])),
    mut_arg("vips", |arg| arg.conflicts_with("config")),
    after_help = "Examples:
  hamesh join TOKEN
  hamesh join TOKEN --pair tie-breaker
  hamesh join --token-file /root/token --node-name lb2
  hamesh join TOKEN --instance shop    # one of several witnesses on this host
  ssh lb1 hamesh token | hamesh join -
  hamesh join --secret-file /root/secret --peers 10.0.0.11,10.0.0.12 --pair tie-breaker \
  --vip 10.0.0.100/24 --track haproxy    # the same on every host"
)]
pub struct JoinArgs {
    #[command(flatten)]
    token: TokenOption,
    #[command(flatten)]
    secret: SecretOptions,
    /// Run a witness as hamesh-witness@NAME. That is the default if this host is already in another
    /// cluster.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["config", "secret_file"])]
    instance: Option<WitnessInstance>,
    /// How two directors survive a failure: witness, tie-breaker, tie-breaker=ADDRESS,
    /// power-fencing or none.
    #[arg(long, value_name = "CHOICE", conflicts_with = "instance")]
    pair: Option<Choice>,
    #[command(flatten)]
    node: NodeOptions,
    #[command(flatten, next_help_heading = "A cluster that a join by secret founds")]
    cluster: ClusterOptions,
}

impl JoinArgs {
    pub fn run(self) -> Result<(), Failure> {
        match self.token.read()? {
            Some(token) => self.join_with_token(&token),
            None => self.join_with_secret(),
        }
    }

    fn join_with_secret(self) -> Result<(), Failure> {
        let node_file = self.node.config.as_deref();
        if node_file.is_none() {
            provision::require_root()?;
        }

        let overrides = self.node.overrides;
        let join = SecretJoin::new(self.secret, self.cluster, self.pair, overrides, node_file)?;
        let config = join.become_member(Some(VIP_TIMEOUT))?;
        if let Some(path) = node_file {
            println!("\nnext: hamesh run --config {}", quote_path(path));
            return Ok(());
        }

        match start_service(config.node.role)? {
            Some(_) => join.confirm(&config),
            None => Ok(()),
        }
    }

    fn join_with_token(self, token: &JoinToken) -> Result<(), Failure> {
        if let Some(path) = &self.node.config {
            if self.pair.is_some() {
                let reason = "--pair needs a running daemon, which --config does not start. Omit it, \
                              and run `hamesh pair` afterwards";
                return Err(Failure::new(ErrorCode::Usage, reason));
            }
            return join_with_config(path, token);
        }

        provision::require_root()?;
        let host = Host::inspect(&token.addresses);
        let overrides = &self.node.overrides;

        // A witness runs as a separate instance on request, or if the host is in another cluster.
        let is_requested = self.instance.is_some();
        let instance = self
            .instance
            .or_else(|| WitnessInstance::for_cluster(token.cluster));
        if let Some(instance) = instance
            && (is_requested || token.role == Role::Witness)
        {
            return join_as_instance(&instance, &host, overrides, token);
        }

        let mut choice = self.pair;
        let file = join_with_detection(&host, overrides, token, |config| {
            if choice.is_none() && pair::can_ask() && is_choice_needed(config, token)? {
                choice = Some(pair::ask()?);
            }
            Ok(())
        })?;

        match (start_service(file.config.node.role)?, choice) {
            (Some(_), Some(choice)) => choice.apply(&Client::new(file.config.admin.socket))?,
            (Some(status), None) => pair::advise_if_needed(&status),
            (None, Some(choice)) => println!(
                "warning: the pair has no failover yet. Start the daemon, and then run `{}`",
                choice.command()
            ),
            (None, None) if token.role == Role::Director && token.director_keys.len() == 1 => {
                println!("{}", pair::ADVICE);
            }
            (None, None) => {}
        }
        Ok(())
    }
}

/// Whether a join with `token` would form a pair that does not survive the failure of its voter.
fn is_choice_needed(config: &Config, token: &JoinToken) -> Result<bool, Failure> {
    Ok(config.power_fencing.is_none() && provision::would_form_bare_pair(config, token)?)
}

/// Joins the cluster and writes the configuration files, unless that has been done. `before_join`
/// runs while nothing has been changed.
fn join_with_detection(
    host: &Host,
    overrides: &Overrides,
    token: &JoinToken,
    before_join: impl FnOnce(&Config) -> Result<(), Failure>,
) -> Result<NodeFile, Failure> {
    let load = || match NodeFile::load(overrides)? {
        Some(file) => Ok(file),
        None => draft_node_file(host, overrides, token.role, Some(token), &[]),
    };
    let mut file = load()?;
    removed_node::discard_identity(&file.config, token, Some(HAMESH))?;
    let is_member = check_membership(&file.config.node, Some(token), None)?;
    if !is_member {
        check_cluster_file_available(&file.config, token)?;
        provision::ensure_node_can_serve(&file.config)?;
        before_join(&file.config)?;
        println!(
            "joining as {} with the address {}",
            file.config.node.name, file.config.node.address
        );
        provision::join_cluster(&file.config, token, LeasePort::Require)?;
        // Load again, because the VIPs in the copied `cluster.toml` determine the interface.
        // `start_service` reports any errors in that file.
        file = load().unwrap_or(file);
    }

    provision::print_node(&file.config.node);
    file.adopt_lease(token, is_member)?;
    // Save only now, so that the values of a failed attempt do not affect the next one.
    file.save()?;

    Ok(file)
}

/// The options of `hamesh run` that set up a node which is not a member yet, and are ignored later.
#[derive(Args)]
#[command(next_help_heading = "First start")]
#[command(mut_arg("vips", |arg| arg.conflicts_with_all(["token_file", "path"])))]
pub struct FirstStart {
    /// Join with the token in this file. The variable HAMESH_JOIN_TOKEN can hold it instead.
    #[arg(long, value_name = "FILE", conflicts_with = "secret_file")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    secret: SecretOptions,
    /// How two directors that join by secret survive a failure; see `hamesh join`.
    #[arg(long, value_name = "CHOICE", requires = "secret_file")]
    pair: Option<Choice>,
    #[command(flatten)]
    cluster: ClusterOptions,
    #[command(flatten)]
    overrides: Overrides,
}

impl FirstStart {
    /// Creates or joins a cluster for the node with the file `node_file`, if the options request it.
    ///
    /// If the environment has a token, this process then executes itself without that. No script or
    /// daemon can therefore inherit the token, or read it in `/proc`.
    pub fn set_up(self, node_file: &Path) -> Result<(), Failure> {
        self.become_member(node_file)?;
        if env::var_os(TOKEN_VARIABLE).is_none() {
            return Ok(());
        }

        let mut arguments = env::args_os();
        let error = Command::new(env::current_exe()?)
            .arg0(arguments.next().unwrap_or_default())
            .args(arguments)
            .env_remove(TOKEN_VARIABLE)
            .exec();
        Err(format!("cannot restart without {TOKEN_VARIABLE}: {error}").into())
    }

    fn become_member(self, node_file: &Path) -> Result<(), Failure> {
        if self.secret.is_given() {
            let custom_file = (node_file != Path::new(NODE_FILE)).then_some(node_file);
            let join = SecretJoin::new(
                self.secret,
                self.cluster,
                self.pair,
                self.overrides,
                custom_file,
            )?;
            return join.prepare_start();
        }

        let token = TokenOption::new(env::var(TOKEN_VARIABLE).ok(), self.token_file);
        let is_requested = token.is_given() || !self.cluster.vips.is_empty();
        if !is_requested || is_member(node_file) {
            return Ok(());
        }

        if !self.cluster.vips.is_empty() {
            let init = InitArgs {
                cluster: self.cluster,
                node: NodeOptions {
                    overrides: self.overrides,
                    config: None,
                },
                force: false,
            };
            return init.create_files(&Host::inspect(&[])).map(drop);
        }

        let token = token.read()?.context("no join token was given")?;
        if node_file != Path::new(NODE_FILE) {
            return join_with_config(node_file, &token);
        }

        let host = Host::inspect(&token.addresses);
        join_with_detection(&host, &self.overrides, &token, |_| Ok(())).map(drop)
    }
}

/// Whether `node_file` exists, and the node has an identity that its cluster has not refused.
fn is_member(node_file: &Path) -> bool {
    let Ok((node, _)) = hamesh_config::load_node_settings(node_file) else {
        return false;
    };

    provision::has_identity(&node) && DataDir::find_refusal(&node.data_dir).is_none()
}

/// Joins as a witness that has its own configuration file and systemd unit on this host.
fn join_as_instance(
    instance: &WitnessInstance,
    host: &Host,
    overrides: &Overrides,
    token: &JoinToken,
) -> Result<(), Failure> {
    if token.role != Role::Witness {
        return Err(
            "--instance is for witnesses. Create the token with `hamesh token --role witness`"
                .to_owned()
                .into(),
        );
    }

    let mut file = match NodeFile::load_from(instance.file(), overrides)? {
        Some(file) => file,
        None => instance.draft(&host.detect(overrides, &[])?)?,
    };
    let unit = instance.unit();
    removed_node::discard_identity(&file.config, token, Some(Unit(&unit)))?;
    let is_member = check_membership(&file.config.node, Some(token), None)?;
    if !is_member {
        provision::join_cluster(&file.config, token, LeasePort::Require)?;
    }

    provision::print_node(&file.config.node);
    file.adopt_lease(token, is_member)?;
    file.save()?;

    if start_unit(Unit(&unit), &instance.file())?.is_some() {
        println!(
            "\nThis witness runs as {unit}. To reach it, add `--config {}` to a command.",
            instance.file().display()
        );
    }
    Ok(())
}

/// Implements `hamesh join --config`, which obtains an identity but does not start the service.
fn join_with_config(path: &Path, token: &JoinToken) -> Result<(), Failure> {
    let config = Loader::new(path).allow_missing_cluster_file().load()?;
    removed_node::discard_identity(&config, token, None)?;
    if !check_membership(&config.node, Some(token), None)? {
        let joined = provision::join_cluster(&config, token, LeasePort::Skip)?;
        if joined.cluster_file.is_none()
            && let Some(missing) = find_missing_cluster_file(&config)
        {
            println!(
                "no configuration was copied: the token is from a node without a cluster.toml"
            );
            println!("copy cluster.toml from a director to {}", missing.display());
        }

        let is_pair = joined
            .members
            .values()
            .map(|member| member.role)
            .eq([Role::Director; 2]);
        if is_pair && !joined.has_tie_breaker && config.power_fencing.is_none() {
            println!("\n{}", pair::ADVICE);
        }

        // Load again, because the copied `cluster.toml` may set the lease. Its errors are reported
        // below.
        let config = Loader::new(path)
            .allow_missing_cluster_file()
            .load()
            .unwrap_or(config);
        let mut file = NodeFile::existing(path.to_owned(), config);
        file.adopt_lease(token, false)?;
        file.save()?;
    }

    // The copied file can refer to files that are missing on this node.
    match hamesh_config::load(path) {
        Ok(_) => println!("\nnext: hamesh run --config {}", quote_path(path)),
        Err(errors) => println!(
            "\n{errors}\nnext: fix these errors, then hamesh run --config {}",
            quote_path(path)
        ),
    }
    Ok(())
}

/// Fails if a director has no `cluster.toml` and cannot copy one with `token`. It could join, but
/// would then be unable to start.
fn check_cluster_file_available(config: &Config, token: &JoinToken) -> anyhow::Result<()> {
    let Some(path) = find_missing_cluster_file(config) else {
        return Ok(());
    };

    ensure!(
        token.config_hash.is_some() || config.node.role == Role::Witness,
        "the token is from a node without a cluster.toml to copy. If the directors use a \
         keepalived.conf, install keepalived and this host's file, and run `hamesh migrate TOKEN`; \
         keepalived need not be running. Otherwise copy the file of another director to {}",
        path.display()
    );
    Ok(())
}

/// Adapts `hamesh.service` to `role`, and starts it with [`start_unit`].
fn start_service(role: Role) -> Result<Option<Status>, Failure> {
    if HAMESH.is_installed() {
        systemd::apply_role(role)?;
    }
    start_unit(HAMESH, Path::new(NODE_FILE))
}

/// Enables and starts `unit`, and waits until the node configured in `file` is ready.
///
/// If the unit is not installed, prints how to start the daemon and returns `None`.
fn start_unit(unit: Unit<'_>, file: &Path) -> Result<Option<Status>, Failure> {
    try_start_unit(unit, file).map_err(|error| {
        Failure::from(format!(
            "{error:#}\nFix the cause and run the command again"
        ))
    })
}

fn try_start_unit(unit: Unit<'_>, file: &Path) -> anyhow::Result<Option<Status>> {
    let config = hamesh_config::load(file)?;
    if !unit.is_installed() {
        println!(
            "\nthis host has no systemd unit {unit}. Start the daemon with your service \
             manager:"
        );
        println!("\n  hamesh run --config {}\n", quote_path(file));
        return Ok(None);
    }

    unit.set_enabled(true)?;
    unit.start()?;
    let status = provision::wait_until_ready(&config, unit, Faults::Allowed)?;
    provision::print_ready(&status);
    Ok(Some(status))
}
