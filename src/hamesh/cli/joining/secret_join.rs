//! `--secret-file` of `hamesh join` and `hamesh run`: founds a cluster with the listed hosts, or joins
//! theirs.
//!
//! [`hamesh_mesh::join::secret`] makes the decisions. This module writes the files, with the identity
//! last, so that the command can be repeated after a crash at any point.

use super::drafts::{ClusterOptions, draft_node_file};
use super::namesake::outwait_namesake;
use super::provision::{self, LeasePort, check_membership, find_missing_cluster_file};
use super::secret_file::SecretFile;
use crate::cli::client::Client;
use crate::cli::exit::{ErrorCode, Failure};
use crate::cli::majority;
use crate::cli::output::{PLAIN, paint};
use crate::cli::pair::{self, Choice};
use crate::setup::files::{self, NODE_FILE, NodeFile};
use crate::setup::host::{DEFAULT_PORT, Host, Overrides, parse_address};
use crate::setup::runtime::block_on;
use crate::setup::vip_check::{VipCheck, VipObstacle, VipWatch};
use anyhow::Context;
use hamesh_admin::api::routes::TokenList;
use hamesh_admin::status::report::Guarantee;
use hamesh_config::{Config, Loader};
use hamesh_kernel::netns;
use hamesh_mesh::join::secret::{
    Candidacy, ClusterSecret, Meeting, MeetingError, Obstacle, Rendezvous, collect_promises,
    meet_peers,
};
use hamesh_mesh::join::{self, JoinError, JoinRefusal, JoinToken, Joiner};
use hamesh_mesh::pki::identity::{generate_cluster_id, renew_key};
use hamesh_node::host::allow_list::{AllowList, list_items};
use hamesh_process::daemon::data_dir::DataDir;
use hamesh_state::command::Role;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// The most hosts that `--peers` can list.
const MAX_PEERS: usize = 32;
/// The pause after an attempt to found or join that may succeed later.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long the founder's daemon may need to set the tie-breaker.
const TIE_BREAKER_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub struct SecretOptions {
    /// Found or join a cluster with the hosts that have the secret in this file. Create it with
    /// `openssl rand -hex 32`.
    #[arg(long, value_name = "FILE", requires = "peers")]
    secret_file: Option<PathBuf>,
    /// The addresses of all first hosts, including this one. Later hosts may list others.
    #[arg(long, value_name = "IP[:PORT],...", value_parser = parse_address)]
    #[arg(value_delimiter = ',', requires = "secret_file")]
    peers: Vec<SocketAddr>,
}

impl SecretOptions {
    pub fn is_given(&self) -> bool {
        self.secret_file.is_some()
    }
}

/// One command that joins by secret.
pub struct SecretJoin<'a> {
    secret_file: SecretFile,
    peers: BTreeSet<SocketAddr>,
    cluster: ClusterOptions,
    pair: Option<Choice>,
    overrides: Overrides,
    /// `--config`. Without it, the command generates [`NODE_FILE`].
    node_file: Option<&'a Path>,
    host: Host,
}

/// The result of an attempt to found or join.
enum Attempt {
    Done,
    /// The attempt may succeed later. The text is the cause.
    Postponed(String),
}

impl<'a> SecretJoin<'a> {
    pub fn new(
        options: SecretOptions,
        cluster: ClusterOptions,
        pair: Option<Choice>,
        mut overrides: Overrides,
        node_file: Option<&'a Path>,
    ) -> Result<Self, Failure> {
        let secret_file = SecretFile::read(&options.secret_file.context("no secret was given")?)?;
        let peers = check_peers(&options.peers)?;

        let mut host = Host::inspect(&options.peers);
        let is_own = |peer: &&SocketAddr| host.interface_with(peer.ip()).is_some();
        if let Some(&own) = peers.iter().find(is_own) {
            host.select(own.ip());
            if own.port() != DEFAULT_PORT {
                overrides.address.get_or_insert(own);
            }
        }

        Ok(Self {
            secret_file,
            peers,
            cluster,
            pair,
            overrides,
            node_file,
            host,
        })
    }

    /// As [`Self::become_member`], before `hamesh run` starts the daemon.
    pub fn prepare_start(&self) -> Result<(), Failure> {
        let node_file = self.node_file.unwrap_or(Path::new(NODE_FILE));
        match hamesh_config::load_node_settings(node_file) {
            // The daemon reports a refused identity or a faulty file, and can often start anyway.
            Ok((node, _)) if provision::has_identity(&node) => {
                if let Err(failure) = self.replace_secret(&node.data_dir) {
                    eprintln!("warning: {}", failure.message());
                }
                Ok(())
            }
            Ok(_) | Err(_) => self.become_member(None).map(drop),
        }
    }

    /// Waits until this host is a member, and returns its configuration.
    ///
    /// `vip_timeout` limits the wait from the moment at which this host finds a VIP in use.
    pub fn become_member(&self, vip_timeout: Option<Duration>) -> Result<Config, Failure> {
        let file = self.load_node_file(None)?;
        let node = &file.config.node;
        netns::enter(file.config.net_namespace.as_deref())?;
        self.check_options(&file.config)?;
        provision::print_node(node);

        let _lock = DataDir::enter(&node.data_dir, DataDir::lock_for_join)?;
        if let Some(refusal) = DataDir::find_refusal(&node.data_dir) {
            return Err(Failure::refused(refusal));
        }
        if check_membership(node, None, None)? {
            self.update_secret(&file.config)?;
            file.save()?;
            return Ok(file.config);
        }

        provision::ensure_node_can_serve(&file.config)?;
        self.record_used_vips(&file.config);

        let mut progress = Progress::default();
        let mut vip_watch = None;
        loop {
            let meeting =
                self.meet_peers(&file.config, vip_watch.as_ref(), vip_timeout, &mut progress)?;
            let attempt = match meeting {
                Meeting::Invited(token) => self.join(&token, &mut progress)?,
                Meeting::Candidate(candidacy) => self.found(&candidacy, &mut vip_watch)?,
            };

            match attempt {
                Attempt::Done => return Ok(self.load_node_file(None)?.config),
                Attempt::Postponed(cause) => progress.show([cause]),
            }
            sleep(RETRY_INTERVAL);
        }
    }

    fn secret(&self) -> &ClusterSecret {
        &self.secret_file.secret
    }

    /// Loads or drafts `hamesh.toml`. A `token` selects the second link of a draft.
    fn load_node_file(&self, token: Option<&JoinToken>) -> anyhow::Result<NodeFile> {
        if let Some(path) = self.node_file {
            let config = Loader::new(path).allow_missing_cluster_file().load()?;
            return Ok(NodeFile::existing(path.to_owned(), config));
        }
        if let Some(file) = NodeFile::load(&self.overrides)? {
            return Ok(file);
        }

        let vips = self.cluster.addresses();
        draft_node_file(
            &self.host,
            &self.overrides,
            self.secret().role(),
            token,
            &vips,
        )
    }

    fn rendezvous<'b>(&'b self, config: &'b Config) -> Rendezvous<'b> {
        Rendezvous {
            secret: self.secret(),
            peers: &self.peers,
            name: &config.node.name,
            address: &config.node.address,
        }
    }

    fn check_options(&self, config: &Config) -> Result<(), Failure> {
        let is_listed = self.rendezvous(config).find_own_entry().is_some();
        let reason = match (config.node.role, self.secret().role(), self.peers.len()) {
            (Role::Director, Role::Witness, _) => {
                "this host is configured as a director, but has the secret of a witness"
            }
            (Role::Witness, Role::Director, _) => {
                "a witness must not have the secret of the directors. Print its own elsewhere with \
                 `hamesh token --role witness --secret-file FILE`"
            }
            (_, _, 1) if is_listed => {
                "--peers lists only this host. Add the other hosts, or use `hamesh init`"
            }
            (Role::Director, _, 2) if is_listed && self.pair.is_none() => {
                "two hosts need --pair to survive the failure of either. Choose tie-breaker, \
                 witness, power-fencing or none; `hamesh pair --help` explains them"
            }
            _ => return Ok(()),
        };
        Err(Failure::new(ErrorCode::Usage, reason))
    }

    fn meet_peers(
        &self,
        config: &Config,
        vip_watch: Option<&VipWatch>,
        vip_timeout: Option<Duration>,
        progress: &mut Progress,
    ) -> Result<Meeting, Failure> {
        let rendezvous = self.rendezvous(config);
        let report = |obstacles: &[Obstacle]| match obstacles {
            [Obstacle::VipInUse] => progress.show(explain_vip_wait(vip_watch)),
            _ => progress.show(obstacles),
        };
        let remaining = match (vip_watch, vip_timeout) {
            (Some(watch), Some(limit)) => limit.saturating_sub(watch.elapsed()),
            (None, _) | (_, None) => Duration::MAX,
        };

        let result = DataDir::enter(&config.node.data_dir, |data_dir| {
            let is_vip_in_use = || explain_vip_wait(vip_watch).is_some();
            let meeting = meet_peers(&rendezvous, data_dir.path(), is_vip_in_use, report);
            block_on(async { timeout(remaining, meeting).await })
        })?;
        let Ok(result) = result else {
            let limit = humantime::format_duration(vip_timeout.unwrap_or_default());
            let reasons = progress.0.join("\n");
            return Err(format!("gave up after {limit} without a cluster: {reasons}").into());
        };

        result.map_err(|error| match error {
            MeetingError::Disagreement(_) | MeetingError::Refused(..) => Failure::refused(error),
            MeetingError::Listen(_) | MeetingError::Key(_) | MeetingError::Io(_) => error.into(),
        })
    }

    fn store_secret(&self, data_dir: &Path) -> anyhow::Result<()> {
        DataDir::enter(data_dir, |data_dir| self.secret().store(data_dir.path()))
            .context("cannot store the secret")
    }

    /// Stores the secret on a member. A defect of its file is tolerated only if nothing changes.
    fn replace_secret(&self, data_dir: &Path) -> Result<(), Failure> {
        let load = |data_dir: &DataDir| anyhow::Ok(ClusterSecret::load(data_dir.path()));
        let stored = DataDir::enter(data_dir, load)?;

        let is_same = stored.is_some_and(|stored| stored.id() == self.secret().id());
        if !is_same && self.secret().role() == Role::Director {
            self.secret_file.ensure_adoptable()?;
        }
        Ok(self.store_secret(data_dir)?)
    }

    /// Gives a member this secret, unless its daemon accepts another one.
    fn update_secret(&self, config: &Config) -> Result<(), Failure> {
        if let Ok(TokenList {
            secret: Some(id), ..
        }) = list_tokens(config)
            && id != self.secret().id()
        {
            let reason = format!(
                "this director has another secret. To change it, run `hamesh token revoke {id}`, \
                 and then this command on every director. Nothing was changed"
            );
            return Err(Failure::refused(reason));
        }

        self.replace_secret(&config.node.data_dir)?;
        ensure_secret_is_valid(config)?;
        if config.node.role == Role::Director {
            println!("it admits hosts with the secret {}", self.secret().id());
        }
        Ok(())
    }
}

/// Founding.
impl SecretJoin<'_> {
    fn found(
        &self,
        candidacy: &Candidacy,
        vip_watch: &mut Option<VipWatch>,
    ) -> Result<Attempt, Failure> {
        self.secret_file.ensure_adoptable()?;

        let mut file = self.load_node_file(None)?;
        let draft = self.cluster.draft_cluster_file(&self.host, &file.config)?;
        if draft.is_some() {
            self.cluster.check_processes()?;
        }

        // A failed test leaves no host bound by a promise.
        // This is also a start, which accepts every risk.
        let force = true;
        provision::ensure_no_faults(&file.config, force)?;
        if vip_watch.is_none() {
            let config = draft.as_ref().map_or(&file.config, |draft| &draft.config);
            *vip_watch = self.check_vips(config)?;
        }
        if let Some(reason) = explain_vip_wait(vip_watch.as_ref()) {
            return Ok(Attempt::Postponed(reason));
        }

        let id = generate_cluster_id()?;
        if let Err(obstacle) = block_on(collect_promises(self.secret(), candidacy, id))? {
            return Ok(Attempt::Postponed(obstacle.to_string()));
        }

        if let Some(draft) = draft {
            files::write_cluster_file(draft.path, &draft.text)?;
        }
        file.derive_lease(false)?;
        file.save()?;

        let node = &file.config.node;
        self.store_secret(&node.data_dir)?;
        DataDir::enter(&node.data_dir, DataDir::request_clock_tokens)?;

        let tie_breaker = match self.pair {
            Some(Choice::TieBreaker(address)) if self.peers.len() == 2 => Some(address.into()),
            Some(_) | None => None,
        };
        provision::create_cluster(node, self.cluster.name.as_deref(), id, tie_breaker)?;
        Ok(Attempt::Done)
    }

    /// Probes the VIPs before the wait for the peers, which may end during another cluster's failover.
    /// [`Self::found`] reports any error.
    fn record_used_vips(&self, config: &Config) {
        let may_found = self.rendezvous(config).find_own_entry().is_some();
        if may_found && let Ok(draft) = self.cluster.draft_cluster_file(&self.host, config) {
            let config = draft.as_ref().map_or(config, |draft| &draft.config);
            if let Ok(mut check) = VipCheck::new(config.clone(), Vec::new()) {
                check.run_round().ok();
            }
        }
    }

    /// Probes the VIPs once, and begins to wait if that does not show them to be unused.
    fn check_vips(&self, config: &Config) -> Result<Option<VipWatch>, Failure> {
        let others = self.peers.iter().map(SocketAddr::ip);
        let others = others.filter(|peer| self.host.interface_with(*peer).is_none());
        let mut check = VipCheck::new(config.clone(), others.collect())?;

        match check.run_round() {
            Ok(()) => Ok(None),
            Err(error @ VipObstacle::Untested(_)) => Err(error.into()),
            Err(obstacle) => Ok(Some(VipWatch::start(check, &obstacle))),
        }
    }
}

/// Joining.
impl SecretJoin<'_> {
    fn join(&self, token: &JoinToken, progress: &mut Progress) -> Result<Attempt, Failure> {
        let config = self.load_node_file(Some(token))?.config;
        DataDir::enter(&config.node.data_dir, |data_dir| {
            anyhow::Ok(renew_key(data_dir.path())?)
        })?;

        if let Some(path) = find_missing_cluster_file(&config) {
            let fetch = async |joiner: &Joiner| join::fetch_cluster_file(token, joiner).await;
            match self.run_exchange(&config, token, progress, fetch)? {
                Ok(copy) => self.save_cluster_file(&config, path, copy.map(|copy| copy.text))?,
                Err(error) => return postpone(error),
            }
        }

        // The VIPs in `cluster.toml` determine the interface.
        let mut file = self.load_node_file(Some(token))?;
        provision::ensure_node_can_serve(&file.config)?;

        let admit = async |joiner: &Joiner| join::join(token, joiner).await;
        let joined = match self.run_exchange(&file.config, token, progress, admit)? {
            Ok(joined) => joined,
            Err(error) => return postpone(error),
        };

        file.adopt_lease(token, false)?;
        file.save()?;
        self.store_secret(&file.config.node.data_dir)?;
        provision::complete_join(&file.config, token, &joined)?;

        let is_director = file.config.node.role == Role::Director;
        if is_director && self.cluster.check_existing(&file.config).is_err() {
            println!(
                "note: the cluster's configuration applies, and differs from --vip or --track"
            );
        }
        Ok(Attempt::Done)
    }

    /// Repeats `exchange` while the cluster is not ready. The expiry of the token ends that.
    fn run_exchange<T: Send>(
        &self,
        config: &Config,
        token: &JoinToken,
        progress: &mut Progress,
        exchange: impl AsyncFn(&Joiner) -> Result<T, JoinError> + Sync,
    ) -> Result<Result<T, JoinError>, Failure> {
        let lease_port = match self.node_file {
            Some(_) => LeasePort::Skip,
            None => LeasePort::Require,
        };

        loop {
            let result = DataDir::enter(&config.node.data_dir, |data_dir| {
                let joiner = provision::joiner(config, data_dir, lease_port);
                block_on(outwait_namesake(token, async || exchange(&joiner).await))
            })?;
            let Err(JoinError::Refused(JoinRefusal::NotReady { reason })) = result else {
                return Ok(result);
            };

            progress.show([format!("the cluster cannot admit a node now: {reason}")]);
            sleep(RETRY_INTERVAL);
        }
    }

    /// Writes the cluster's `text` to `path` if root on this host has allowed all its scripts and
    /// files. Otherwise writes the file for `--vip`.
    fn save_cluster_file(
        &self,
        config: &Config,
        path: &Path,
        text: Option<String>,
    ) -> Result<(), Failure> {
        let text = text.with_context(|| {
            format!(
                "the cluster has no cluster.toml to copy. Create {}, or set `keepalived_config`",
                path.display()
            )
        })?;
        if config.node.role == Role::Witness {
            return Ok(provision::save_cluster_file(
                &config.node,
                path,
                Some(&text),
            )?);
        }

        let list = AllowList::new(self.node_file.unwrap_or(Path::new(NODE_FILE)), path);
        let refused = list.find_new(list.items_of(&text)?)?;
        if refused.is_empty() {
            return Ok(provision::save_cluster_file(
                &config.node,
                path,
                Some(&text),
            )?);
        }

        let cause = format!(
            "the cluster's configuration was not copied, because this host has not allowed it to:{}",
            list_items(&refused)
        );
        if self.cluster.vips.is_empty() {
            let reason = format!("{cause}\nPut your cluster.toml in place, and repeat the command");
            return Err(Failure::refused(reason));
        }

        if let Some(draft) = self.cluster.draft_cluster_file(&self.host, config)? {
            files::write_cluster_file(draft.path, &draft.text)?;
        }
        let advice = "This host starts with the file for --vip. To give it the cluster's, run \
                      `hamesh config allow FILE` and `hamesh config apply FILE` here";
        println!("{}", paint(PLAIN, format!("warning: {cause}\n{advice}")));
        Ok(())
    }
}

/// The steps after the start of the daemon.
impl SecretJoin<'_> {
    /// Fails if the daemon refuses the secret, or if `--pair tie-breaker` gives no failover.
    pub fn confirm(&self, config: &Config) -> Result<(), Failure> {
        if config.node.role == Role::Witness {
            return Ok(());
        }
        ensure_secret_is_valid(config)?;

        let client = Client::new(config.admin.socket.clone());
        match self.pair {
            Some(choice @ Choice::TieBreaker(_)) => self.confirm_tie_breaker(&client, choice),
            Some(Choice::None) => Ok(()),
            Some(Choice::Witness | Choice::PowerFencing) | None => {
                pair::advise_if_needed(&client.summary()?);
                Ok(())
            }
        }
    }

    /// Waits for the founder's daemon to set the tie-breaker. If it does not, tries that here, which
    /// also reports the cause.
    fn confirm_tie_breaker(&self, client: &Client, choice: Choice) -> Result<(), Failure> {
        let deadline = Instant::now() + TIE_BREAKER_TIMEOUT;
        let mut progress = Progress::default();
        loop {
            let status = client.summary()?;
            if status.nodes.len() > 2 {
                return majority::confirm_failover(client);
            }
            if self.peers.len() > 2 || status.cluster.guarantee != Guarantee::Quorum {
                return Ok(());
            }

            if Instant::now() >= deadline {
                if pair::is_pair(&status) {
                    return choice.apply(client).map_err(|failure| {
                        failure.with_advice("The directors keep trying the founder's choice")
                    });
                }
                println!("The pair gets its tie-breaker when the second director has joined.");
                return Ok(());
            }

            progress.show(["both directors have yet to test the tie-breaker"]);
            sleep(POLL_INTERVAL);
        }
    }
}

/// Describes why this host may not found the cluster now. `None` if it may.
fn explain_vip_wait(watch: Option<&VipWatch>) -> Option<String> {
    let obstacle = watch?.obstacle()?;
    Some(format!(
        "{obstacle}. This host founds no cluster meanwhile. To join the cluster that serves the \
         VIPs, add one of its directors to --peers. If keepalived serves them, run `hamesh migrate`"
    ))
}

fn list_tokens(config: &Config) -> Result<TokenList, Failure> {
    Client::new(config.admin.socket.clone()).get("/v1/tokens")
}

/// Fails if the daemon of a director runs, and refuses the secret that it has stored.
fn ensure_secret_is_valid(config: &Config) -> Result<(), Failure> {
    let is_refused = list_tokens(config).is_ok_and(|list| list.secret.is_none());
    if !is_refused || config.node.role == Role::Witness {
        return Ok(());
    }

    let reason = "the secret has been revoked, so this director admits no host with it. Repeat the \
                  command with a new one";
    Err(Failure::refused(reason))
}

fn check_peers(listed: &[SocketAddr]) -> Result<BTreeSet<SocketAddr>, Failure> {
    let usage = |reason: String| Failure::new(ErrorCode::Usage, reason);
    if listed.len() > MAX_PEERS {
        return Err(usage(format!("--peers can list at most {MAX_PEERS} hosts")));
    }

    let mut peers = BTreeSet::new();
    for &peer in listed {
        if peer.ip().is_unspecified() || peer.ip().is_multicast() || peer.port() == 0 {
            return Err(usage(format!(
                "{peer} in --peers is not the address of a host"
            )));
        }
        if !peers.insert(peer) {
            return Err(usage(format!("--peers lists {peer} twice")));
        }
    }

    Ok(peers)
}

/// Returns [`Attempt::Postponed`] if a join with a new token may succeed, and otherwise the error.
fn postpone(error: JoinError) -> Result<Attempt, Failure> {
    let cause = match &error {
        JoinError::Unreachable(_) | JoinError::Refused(JoinRefusal::JoinerUnreachable { .. }) => {
            error.to_string()
        }
        JoinError::WrongKey { .. }
        | JoinError::ResponseLost { .. }
        | JoinError::ConfigUnavailable(_)
        | JoinError::Refused(JoinRefusal::UnknownInvitation | JoinRefusal::Expired { .. }) => {
            "the join was interrupted, and is repeated".to_owned()
        }
        JoinError::Refused(_)
        | JoinError::WrongCluster { .. }
        | JoinError::Listen(_)
        | JoinError::Identity(_)
        | JoinError::Authority(_)
        | JoinError::Tls(_) => return Err(provision::join_failure(error)),
    };
    Ok(Attempt::Postponed(cause))
}

/// Prints the reasons to wait whenever they change.
#[derive(Default)]
struct Progress(Vec<String>);

impl Progress {
    fn show(&mut self, reasons: impl IntoIterator<Item: ToString>) {
        let reasons: Vec<_> = reasons.into_iter().map(|it| it.to_string()).collect();
        for reason in reasons.iter().filter(|reason| !self.0.contains(reason)) {
            println!("{}", paint(PLAIN, format!("waiting: {reason}")));
        }
        self.0 = reasons;
    }
}
