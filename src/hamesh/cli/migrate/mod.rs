//! `hamesh migrate`: replaces keepalived on this host.
//!
//! A migration first prints its plan and checks for blockers. It then creates or joins a cluster,
//! and stores a [`Record`] of how to undo the change. Only then does it stop keepalived and start
//! hamesh. If hamesh does not become ready, the host returns to keepalived.

mod blockers;
mod finish;
mod plan;
mod rollback;

use super::client::Client;
use super::exit::Failure;
use super::joining::provision::{self, LeasePort, TokenOption};
use super::joining::removed_node;
use super::pair::{self, Choice};
use crate::setup::check_trial::CheckTrial;
use crate::setup::files::{self, NODE_FILE, NodeFile};
use crate::setup::host::{Host, Overrides};
use crate::setup::migration::{
    self, Record, defer_interruptions, load_keepalived_conf, vip_source,
};
use crate::setup::readiness::{Faults, election_time};
use crate::setup::runtime::block_on;
use crate::setup::systemd::{self, HAMESH, KEEPALIVED};
use crate::setup::{keepalived_links, stand_in};
use anyhow::ensure;
use hamesh_admin::assessment::assess;
use hamesh_admin::status::report::Status;
use hamesh_admin::tie_breaker_choice::{ClusterFacts, Selection};
use hamesh_config::Config;
use hamesh_config::finding::Assessor;
use hamesh_kernel::netns;
use hamesh_kernel::socket::LanSearch;
use hamesh_mesh::join::JoinToken;
use hamesh_mesh::pki::identity::generate_cluster_id;
use hamesh_node::host::keepalived::Keepalived;
use hamesh_state::codec::LEVELS;
use hamesh_state::command::{Role, TieBreakerChoice};
use plan::{print_differences, print_plan, print_tie_breaker, print_trial};
use rollback::print_departure;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::thread;

/// The choice that the second director must make.
const PAIR_OPTION: &str = "--pair witness, tie-breaker or power-fencing (see `hamesh pair` on the \
    first host), or --pair none if a third director follows";

#[derive(clap::Args)]
#[command(after_help = "Examples:
  hamesh migrate --dry-run    # on every host first
  hamesh migrate              # on the first host; prints the command for the next
  hamesh migrate TOKEN --pair tie-breaker  # on the second of two hosts
  hamesh migrate TOKEN        # on any further host
  hamesh migrate --rollback
  hamesh migrate --finish     # before you uninstall keepalived")]
pub struct MigrateArgs {
    #[command(flatten)]
    token: TokenOption,
    /// Show what would differ from keepalived, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Leave the cluster and return this host to keepalived.
    #[arg(long, conflicts_with_all = ["join_token", "dry_run", "name", "pair", "Overrides"])]
    rollback: bool,
    /// Migrate even if a check fails for a server in use, or another user can change a script of
    /// root. Roll back even if keepalived.conf would drop or interrupt an address of cluster.toml.
    #[arg(long)]
    force: bool,
    /// Stop keepalived.service from controlling hamesh, and mask it. keepalived can then be
    /// uninstalled.
    #[arg(long, exclusive = true)]
    finish: bool,
    /// The display name of the cluster that the first host creates. Defaults to `hamesh`.
    #[arg(long, value_name = "CLUSTER", conflicts_with = "join_token")]
    name: Option<String>,
    /// How two directors survive a failure: witness, tie-breaker, tie-breaker=ADDRESS,
    /// power-fencing or none.
    #[arg(long, value_name = "CHOICE")]
    pair: Option<Choice>,
    #[command(flatten)]
    overrides: Overrides,
}

impl MigrateArgs {
    pub fn run(self) -> Result<(), Failure> {
        if !self.dry_run {
            provision::require_root()?;
        }

        if self.rollback {
            rollback::run(self.force)
        } else if self.finish {
            finish::run()
        } else {
            self.migrate()
        }
    }

    /// Migrates this host. Running it again completes an interrupted migration.
    fn migrate(&self) -> Result<(), Failure> {
        let token = self.token.read()?;
        if let Some(token) = &token
            && token.role == Role::Witness
        {
            return Err(
                "the token is for a witness, which holds no VIPs. Use `hamesh join` on another \
                 machine"
                    .into(),
            );
        }

        let keepalived = Keepalived::find()?;
        let mut file = self.load_node_file(&keepalived, token.as_ref())?;
        file.scan_scripts()?;
        netns::enter(file.config.net_namespace.as_deref())?;

        if let Some(token) = &token
            && !self.dry_run
        {
            removed_node::discard_identity(&file.config, token, Some(HAMESH))?;
        }
        let is_member =
            provision::check_membership(&file.config.node, token.as_ref(), self.name.as_deref())?;
        match &token {
            Some(token) => file.adopt_lease(token, is_member)?,
            None => file.derive_lease(is_member)?,
        }

        let config = &file.config;
        if is_member && keepalived.pid.is_none() && HAMESH.is_enabled() {
            return self.complete_migration(config);
        }

        let creates_cluster = token.is_none() && !is_member;
        let decision = Assessor::Migrate.decide(assess(config, Assessor::Migrate), self.force);
        print_plan(&keepalived, config, &decision.warnings, creates_cluster);
        if creates_cluster {
            self.plan_tie_breaker(config)?;
        }
        if self.dry_run {
            print_differences(config);
        }
        let trial = CheckTrial::run(&keepalived, config)?;
        print_trial(&trial);
        blockers::ensure_none(&keepalived, config, decision, &trial, self.force)?;

        let join_token = if is_member { None } else { token.as_ref() };
        if let Some(Choice::TieBreaker(address)) = self.pair {
            check_tie_breaker(config, address.into(), join_token)?;
        }
        if self.dry_run {
            println!("this host can be migrated; nothing was changed");
            return Ok(());
        }

        self.ensure_pair_choice(config, join_token)?;
        if let Some(token) = join_token {
            provision::join_cluster(config, token, LeasePort::Require)?;
        } else if creates_cluster {
            provision::create_cluster(
                &config.node,
                self.name.as_deref(),
                generate_cluster_id()?,
                None,
            )?;
        }

        // The record of an earlier attempt describes the original state, so it is kept.
        let record = Record::read()?.unwrap_or_else(|| Record {
            keepalived_enabled: KEEPALIVED.is_enabled(),
            node_file: file.draft_text().map(str::to_owned),
        });
        record.write()?;
        file.save()?;
        systemd::apply_role(Role::Director)?;

        let status = take_over(&keepalived, config, &record)?;
        self.finish(config, &status)
    }

    /// Performs the last steps again on a host where hamesh has already replaced keepalived.
    fn complete_migration(&self, config: &Config) -> Result<(), Failure> {
        println!("this host has been migrated");
        if self.dry_run {
            return Ok(());
        }

        HAMESH.start()?;
        if KEEPALIVED.is_installed() {
            stand_in::install()?;
        }

        let status = provision::wait_until_ready(config, HAMESH, Faults::Allowed)?;
        self.finish(config, &status)
    }

    /// Prints the tie-breaker that the second host would try, unless `--pair` excludes that.
    fn plan_tie_breaker(&self, config: &Config) -> Result<(), Failure> {
        let choice = match self.pair {
            Some(Choice::TieBreaker(address)) => address.into(),
            None => TieBreakerChoice::Gateway,
            Some(Choice::Witness | Choice::PowerFencing | Choice::None) => return Ok(()),
        };

        let cluster = assume_cluster(config, None);
        print_tie_breaker(&block_on(Selection::find(config, choice, &cluster))?);
        Ok(())
    }

    /// Fails if this host would be the second director without `--pair`, because such a pair is less
    /// available than under keepalived. `token` is `None` unless this node is about to join.
    fn ensure_pair_choice(
        &self,
        config: &Config,
        token: Option<&JoinToken>,
    ) -> Result<(), Failure> {
        if self.pair.is_none()
            && let Some(token) = token
            && config.power_fencing.is_none()
            && provision::would_form_bare_pair(config, token)?
        {
            return Err(refuse_pair(format!(
                "this host would be the second director. Only one of two votes, and its failure \
                 takes all VIPs down. Add {PAIR_OPTION}"
            )));
        }

        Ok(())
    }

    /// Applies `--pair` on the running node, and prints the command for the next host.
    fn finish(&self, config: &Config, status: &Status) -> Result<(), Failure> {
        provision::print_ready(status);
        if stand_in::is_installed() {
            println!("{KEEPALIVED} now starts, stops and reloads this node");
        }
        println!("`hamesh migrate --rollback` returns this host to keepalived");

        match self.pair {
            Some(choice) => choice.apply(&Client::new(config.admin.socket.clone()))?,
            None => pair::advise_if_needed(status),
        }

        let directors = status
            .nodes
            .iter()
            .filter(|node| node.role == Role::Director);
        if directors.count() == 1 {
            let client = Client::new(config.admin.socket.clone());
            let token = provision::create_token(&client, Role::Director)?;
            print_next_command(status, &token);
        } else {
            println!(
                "\nFor any further keepalived host, run `hamesh token` here and `hamesh migrate \
                 TOKEN` there."
            );
        }
        Ok(())
    }

    /// Loads `hamesh.toml`, or drafts one that refers to keepalived's configuration.
    fn load_node_file(
        &self,
        keepalived: &Keepalived,
        token: Option<&JoinToken>,
    ) -> anyhow::Result<NodeFile> {
        let path = &keepalived.config_file;
        if let Some(file) = NodeFile::load(&self.overrides)? {
            let uses_keepalived_config = files::configured_keepalived(NODE_FILE.as_ref())?
                .is_some_and(|source| source.path == *path && source.id == keepalived.config_id);
            ensure!(
                uses_keepalived_config,
                "{NODE_FILE} does not use keepalived's configuration. Move it away, or set \
                 `keepalived_config` to {path:?} and `keepalived_id` to the value of `keepalived \
                 -i`, if any"
            );
            return Ok(file);
        }

        ensure!(
            path.exists(),
            "{} does not exist. On a host without keepalived, use `hamesh init`",
            path.display()
        );
        self.draft_node_file(keepalived, token)
    }

    /// Drafts a `hamesh.toml` with this host's detected name, addresses and interface.
    fn draft_node_file(
        &self,
        keepalived: &Keepalived,
        token: Option<&JoinToken>,
    ) -> anyhow::Result<NodeFile> {
        // The detection needs the VIPs, so the configuration is first loaded with placeholders.
        let config = load_keepalived_conf(keepalived)?;
        netns::enter(config.net_namespace.as_deref())?;

        let host = Host::inspect(token.map_or(&[], |token| &token.addresses));
        let detected = keepalived_links::detect(host, &config, &self.overrides, token)?;
        NodeFile::draft(&detected, vip_source(keepalived))
    }
}

/// Prints the command that migrates the second director. With a witness, it needs no `--pair`.
fn print_next_command(status: &Status, token: &str) {
    if status.nodes.len() == 1 {
        println!("\nOn the next keepalived host, run this with {PAIR_OPTION}:");
        println!("\n  hamesh migrate --pair CHOICE {token}");
    } else {
        println!("\nOn the next keepalived host, run:\n\n  hamesh migrate {token}");
    }
}

/// The facts for the choice of a tie-breaker that this host knows before it is a member. The daemon
/// repeats the checks with the cluster's state.
fn assume_cluster(config: &Config, token: Option<&JoinToken>) -> ClusterFacts {
    let members = token.iter().flat_map(|token| &token.addresses);
    ClusterFacts {
        ips: members.map(SocketAddr::ip).collect(),
        macs: BTreeSet::new(),
        has_redundant_links: config.node.address.links().len() > 1,
        level: LEVELS.newest,
    }
}

/// Checks that `choice` qualifies as the tie-breaker, and answers.
fn check_tie_breaker(
    config: &Config,
    choice: TieBreakerChoice,
    token: Option<&JoinToken>,
) -> Result<(), Failure> {
    let cluster = assume_cluster(config, token);
    let result = block_on(async {
        let selection = Selection::find(config, choice, &cluster).await?;
        selection.verify(&cluster, LanSearch::new).await
    })?;

    result.map(drop).map_err(|error| {
        refuse_pair(format!(
            "{error}. Pass the choice as --pair tie-breaker=ADDRESS or --pair witness"
        ))
    })
}

fn refuse_pair(reason: String) -> Failure {
    Failure::refused(reason).with_advice("keepalived is untouched, and nothing was changed")
}

/// Stops keepalived and starts hamesh. Returns to keepalived unless the node becomes ready.
fn take_over(keepalived: &Keepalived, config: &Config, record: &Record) -> Result<Status, Failure> {
    println!("stopping keepalived and starting hamesh");
    defer_interruptions()?;

    let cause = match try_take_over(keepalived, config) {
        Ok(status) => return Ok(status),
        Err(cause) => cause,
    };

    let departure = migration::switch_to_keepalived(&config.node, record).map_err(|error| {
        format!(
            "{cause:#}\nThe return to keepalived also failed: {error:#}\n\
             Run `hamesh migrate --rollback`"
        )
    })?;
    thread::sleep(election_time(config));
    print_departure(&config.node, &departure, None);

    let message =
        format!("{cause:#}\nThis host has returned to keepalived. Fix the cause and migrate again");
    Err(message.into())
}

/// Performs the steps of [`take_over`], up to the first that fails.
fn try_take_over(keepalived: &Keepalived, config: &Config) -> anyhow::Result<Status> {
    migration::switch_to_hamesh(keepalived, config)?;
    let status = provision::wait_until_ready(config, HAMESH, Faults::Forbidden)?;
    migration::commit()?;
    Ok(status)
}
