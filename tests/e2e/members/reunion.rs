//! Two directors meet again after operators have changed the cluster on one of them, or on both.

use super::tie_breaker::Pair;
use crate::harness::TestCase;
use crate::testbed::{LB1, LB2, ensure_contains};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::edit;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use hamesh_mesh::pki::identity::{Identity, read_members};
use std::fs;
use std::path::Path;

/// The server need not exist, because the service has no check.
pub(super) const SERVICE: &str = "
[service.shop]
vip = 'web'
listen = '10.77.0.100:80'
forwarding = 'nat'
server = [{ address = '10.9.0.1:80' }]
";

pub(super) fn cases() -> Vec<TestCase> {
    let case = |name: &str, body: fn(&mut Pair) -> Result<()>| {
        let test = move |dir: &Path| body(&mut Pair::start(dir, VrrpVariant::V3, SERVICE)?);
        TestCase::new(format!("members::reunion::{name}"), test)
    };
    vec![
        case(
            "stale_standby_undoes_no_change",
            stale_standby_undoes_no_change,
        ),
        case(
            "recovery_on_a_stale_director_undoes_no_change",
            recovery_on_a_stale_director_undoes_no_change,
        )
        .full(),
        case(
            "later_change_wins_and_the_other_is_reported",
            later_change_wins_and_the_other_is_reported,
        )
        .full(),
    ]
}

impl Pair {
    /// Runs hamesh on `node` with space-separated `arguments`.
    pub(super) fn run(&self, node: usize, arguments: &str) -> Result<String> {
        let words: Vec<_> = arguments.split(' ').collect();
        self.bed.cluster.command(node, &words)
    }

    /// Applies a configuration on `node` that gives lb2 this `priority`.
    pub(super) fn apply_priority(&self, node: usize, priority: u32) -> Result<String> {
        let old = format!("lb2 = {}", self.priority(node)?);
        let text = fs::read_to_string(self.bed.cluster.cluster_file(node))?;

        let file = self.bed.host(node).dir().join("new.toml");
        fs::write(&file, edit(&text, &old, &format!("lb2 = {priority}")))?;
        self.run(node, &format!("config apply {}", file.display()))
    }

    /// The priority of lb2 in the `cluster.toml` of `node`.
    pub(super) fn priority(&self, node: usize) -> Result<u32> {
        let text = fs::read_to_string(self.bed.cluster.cluster_file(node))?;
        let (_, rest) = text.split_once("lb2 = ").context("lb2 has no priority")?;
        let digits = rest.split(|it: char| !it.is_ascii_digit()).next();
        Ok(digits.unwrap_or_default().parse()?)
    }

    /// The weights of the servers on `node`, or `None` for a disabled one.
    pub(super) fn weights(&self, node: usize) -> Result<Vec<Option<u32>>> {
        let servers = self.bed.service(node, "shop")?.servers;
        Ok(servers.iter().map(|it| it.effective_weight).collect())
    }

    /// Waits until both directors accept only the present key of each.
    pub(super) fn wait_keys_registered(&self) -> Result<()> {
        let cluster = &self.bed.cluster;
        wait_for("the keys to be registered", || {
            for (node, peer) in [(LB1, LB2), (LB2, LB1)] {
                let identity = Identity::load(&cluster.data_dir(node))?;
                let members = read_members(&cluster.data_dir(peer))?;
                ensure!(
                    members[&identity.record.id].key == identity.credentials().key.hash(),
                    "{} has an old key of its peer",
                    cluster.name(peer)
                );
            }
            Ok(())
        })
    }

    /// Waits until both directors have the `priority` of lb2 and these `weights`.
    fn wait_settings(&self, priority: u32, weights: &[Option<u32>]) -> Result<()> {
        wait_for("the merged settings", || {
            for node in [LB1, LB2] {
                let found = (self.priority(node)?, self.weights(node)?);
                ensure!(found == (priority, weights.to_vec()), "found {found:?}");
            }
            Ok(())
        })
    }
}

/// Stops lb2, makes one change of each kind on lb1, and cuts the power of lb1.
fn change_without_standby(pair: &mut Pair) -> Result<()> {
    pair.bed.cluster.stop(LB2)?;

    pair.apply_priority(LB1, 120)?;
    for command in [
        "service disable shop 10.9.0.1:80 --force",
        "service add shop 10.9.0.2:80",
        "node drain lb2 --force",
    ] {
        pair.run(LB1, command)?;
    }
    ensure_contains(&pair.run(LB1, "cert rotate")?, &["accept the old key"])?;

    pair.cut_power(LB1)
}

/// Starts lb1, and expects all changes of [`change_without_standby`].
fn expect_changes_after_reunion(pair: &mut Pair) -> Result<()> {
    pair.bed.cluster.start(LB1, &[])?;
    pair.wait_settings(120, &[None, Some(1)])?;
    pair.wait_keys_registered()?;

    // lb1 restarts while it rejoins, and serves only afterwards.
    pair.wait_serving(LB1)?;
    for node in [LB1, LB2] {
        pair.wait_warning(node, "lb2: is drained")?;
        ensure_contains(&pair.run(node, "config history")?, &["confirmed"])?;

        let warnings = pair.bed.cluster.status(node)?.warnings.concat();
        ensure!(!warnings.contains("was lost"), "{warnings}");
    }

    pair.bed.ensure_never_two_owners()
}

fn stale_standby_undoes_no_change(pair: &mut Pair) -> Result<()> {
    change_without_standby(pair)?;
    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_serving(LB2)?;

    expect_changes_after_reunion(pair)?;
    pair.run(LB2, "node undrain lb2")?;
    pair.wait_protected()
}

fn recovery_on_a_stale_director_undoes_no_change(pair: &mut Pair) -> Result<()> {
    change_without_standby(pair)?;
    pair.set_tie_breaker_alive(false);
    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_warning(LB2, "`hamesh recover`")?;
    pair.run(LB2, "recover --yes --force")?;
    pair.wait_serving(LB2)?;

    expect_changes_after_reunion(pair)
}

fn later_change_wins_and_the_other_is_reported(pair: &mut Pair) -> Result<()> {
    pair.bed.cluster.stop(LB2)?;
    pair.apply_priority(LB1, 120)?;
    pair.run(LB1, "service weight shop 10.9.0.1:80 5")?;
    pair.cut_power(LB1)?;

    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_serving(LB2)?;
    pair.apply_priority(LB2, 130)?;
    pair.run(LB2, "service weight shop 10.9.0.1:80 7")?;
    pair.cut_power(LB2)?;

    // The log of lb1 continues, although its changes are the earlier ones.
    pair.bed.cluster.start(LB1, &[])?;
    pair.wait_serving(LB1)?;
    pair.bed.cluster.start(LB2, &[])?;
    pair.wait_settings(130, &[Some(7)])?;

    let losses = [
        "revision 2 of cluster.toml",
        "service.shop with 10.9.0.1:80 at weight 5",
    ];
    for loss in losses {
        pair.wait_warning(LB1, loss)?;
        pair.wait_warning(LB2, loss)?;
    }
    ensure_contains(&pair.run(LB1, "events")?, &losses)?;
    ensure_contains(&pair.run(LB2, "config history")?, &["lost"])?;
    ensure_contains(&pair.run(LB2, "config show 2")?, &["lb2 = 120"])?;

    pair.run(LB2, "config confirm")?;
    pair.run(LB2, "service weight shop 10.9.0.1:80 5")?;
    pair.wait_protected()?;
    pair.wait_settings(130, &[Some(5)])?;
    pair.bed.ensure_never_two_owners()
}
