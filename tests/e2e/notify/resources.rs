//! Resources that follow the VIP. Units and OCF agents need systemd, and are tested in `package`.

use crate::harness::TestCase;
use crate::testbed::{
    DIRECTORS, FAILOVER_WINDOW, LB1, LB2, LB3, Testbed, base_config, ensure_contains, ensure_fails,
    network,
};
use anyhow::{Context, Result, ensure};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{holds_for, wait_for, wait_until};
use nix::sys::signal::Signal;
use std::path::{Path, PathBuf};
use std::{fs, thread};

/// Runs the operation `$1` on the resource `$2`, which runs while `/run/$2` exists. Each start and
/// stop is appended to a log that all hosts share. The stop is slow, so that a move must wait.
const AGENT: &str = r#"
case $1 in
start) [ ! -e /run/broken ] || { echo "no licence"; exit 1; }; [ -e /run/dies ] || touch /run/$2 ;;
stop) sleep 0.5; while [ -e /run/held ]; do touch /run/stopping; sleep 0.1; done
    [ ! -e /run/busy ] || { rm /run/busy; exit 1; }; rm -f /run/$2 ;;
check) exec test -e /run/$2 ;;
esac
echo "$(cat /run/name) $1 $2 $HAMESH_TOKEN" >>LOG
"#;

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "notify::resources_move_in_order_and_are_repaired",
            resources_move_in_order_and_are_repaired,
        ),
        TestCase::new(
            "notify::resources_outlive_the_daemon_but_not_the_lease",
            resources_outlive_the_daemon_but_not_the_lease,
        )
        .full(),
        TestCase::new(
            "notify::move_succeeds_only_if_the_resources_run",
            move_succeeds_only_if_the_resources_run,
        )
        .full(),
    ]
}

/// A cluster whose VIP has the resources `disk` and `app`.
struct Site {
    bed: Testbed,
    log: PathBuf,
}

impl Site {
    /// Returns once the resources run on lb1, with an empty log.
    fn start(dir: &Path) -> Result<Self> {
        let log = dir.join("resources.log");
        let agent = dir.join("agent");
        fs::write(&agent, AGENT.replace("LOG", &log.display().to_string()))?;

        let topology = network(dir)?;
        for director in &topology.directors {
            let host = &director.host;
            host.bash(&format!("echo {} >/run/name", host.name()))?;
        }

        let resource = |name| {
            let command = |operation| format!("['/bin/sh', {agent:?}, '{operation}', '{name}']");
            format!(
                "{{ name = '{name}', interval = '1s', start = {}, check = {}, stop = {} }}",
                command("start"),
                command("check"),
                command("stop")
            )
        };
        let resources = format!("resources = [{}, {}]\n", resource("disk"), resource("app"));
        let bed = Testbed::form(topology, &(base_config(VrrpVariant::V3) + &resources))?;

        let site = Self { bed, log };
        site.expect(&["lb1 start disk", "lb1 start app"])?;
        Ok(site)
    }

    /// Waits until the log has exactly the `expected` operations, and empties it. Returns the token
    /// of each.
    fn expect(&self, expected: &[&str]) -> Result<Vec<u64>> {
        let tokens = wait_for(&format!("{expected:?}"), || {
            let log = fs::read_to_string(&self.log)?;
            let entries = log.lines().filter_map(|line| line.rsplit_once(' '));
            let (operations, tokens): (Vec<_>, Vec<_>) = entries.unzip();
            ensure!(operations == expected, "the log has:\n{log}");

            tokens.iter().map(|token| Ok(token.parse()?)).collect()
        })?;

        fs::write(&self.log, "")?;
        Ok(tokens)
    }

    fn token(&self) -> Result<u64> {
        let status = self.bed.cluster.status(LB2)?;
        let token = status.vip().and_then(|vip| vip.token);
        token.context("the VIP has no holder")
    }

    /// The names of the directors on which `app` runs.
    fn running_on(&self) -> Vec<&str> {
        let hosts = DIRECTORS.map(|director| self.bed.host(director));
        let running = hosts
            .into_iter()
            .filter(|host| host.dir().join("run/app").exists());
        running.map(|host| host.name()).collect()
    }

    /// Starts the stopped lb1, and waits until it has taken the resources back.
    fn restart_lb1(&mut self) -> Result<()> {
        self.bed.cluster.start(LB1, &[])?;
        self.wait_running_on("lb1")?;
        self.bed.cluster.wait_all_connected()
    }

    fn wait_running_on(&self, expected: &str) -> Result<()> {
        wait_for(&format!("app to run only on {expected}"), || {
            let running = self.running_on();
            ensure!(running == [expected], "it runs on {running:?}");
            Ok(())
        })
    }
}

fn resources_move_in_order_and_are_repaired(dir: &Path) -> Result<()> {
    let site = Site::start(dir)?;
    let cluster = &site.bed.cluster;

    let old = site.token()?;
    cluster.command(LB1, &["vip", "move", "web", "--to", "lb2"])?;
    let tokens = site.expect(&[
        "lb1 stop app",
        "lb1 stop disk",
        "lb2 start disk",
        "lb2 start app",
    ])?;
    let new = site.token()?;
    ensure!(tokens == [old, old, new, new], "the tokens are {tokens:?}");

    site.bed.host(LB2).bash("rm /run/app")?;
    site.expect(&["lb2 stop app", "lb2 start app"])?;

    // A revision with a resource that cannot start is refused, and rolled back if it is forced.
    let text = fs::read_to_string(cluster.cluster_file(LB1))?;
    let file = dir.join("typo.toml");
    fs::write(
        &file,
        text.replace("'app'] }]", "'app'] }, { ocf = 'Typo' }]"),
    )?;
    let file = file.display().to_string();
    for director in [LB2, LB3] {
        cluster.command(director, &["config", "allow", &file])?;
    }
    let refused = cluster.command(LB1, &["config", "apply", &file]);
    ensure_fails(refused, &["nothing was changed"])?;
    let forced = cluster.command(LB1, &["config", "apply", "--force", &file]);
    ensure_fails(forced, &["keeps failing with resource Typo"])?;
    cluster.command(LB1, &["vip", "move", "web", "--to", "lb2"])?;
    site.wait_running_on("lb2")?;

    site.bed.host(LB2).bash("touch /run/broken; rm /run/app")?;
    site.bed.topology.wait_owner("lb1")?;
    site.wait_running_on("lb1")?;
    wait_for("the reason in the status", || {
        let status = cluster.status_text(LB1, &[])?;
        ensure_contains(
            &status,
            &["lb2", "resource app", "no licence", "repeatedly"],
        )
    })?;
    let explanation = cluster.command(LB1, &["explain", "web"])?;
    ensure_contains(&explanation, &["disk started, app started"])?;

    for director in [LB3, LB1] {
        site.bed
            .host(director)
            .bash("touch /run/broken; rm -f /run/app")?;
    }
    wait_for("a critical status", || {
        let status = cluster.status_text(LB1, &[])?;
        ensure_contains(&status, &["CRITICAL", "lb1", "is down"])
    })?;
    site.bed.ensure_never_two_owners()
}

fn move_succeeds_only_if_the_resources_run(dir: &Path) -> Result<()> {
    let site = Site::start(dir)?;
    let cluster = &site.bed.cluster;
    let move_to = |from, to| cluster.command(from, &["vip", "move", "web", "--to", to]);

    for (fault, reason) in [("broken", "no licence"), ("dies", "check failed")] {
        site.bed.host(LB2).bash(&format!("touch /run/{fault}"))?;
        ensure_fails(move_to(LB1, "lb2"), &["has failed", "disk", reason])?;
        site.wait_running_on("lb1")?;
        site.bed.host(LB2).bash(&format!("rm /run/{fault}"))?;
    }

    // lb2 is a last resort, until this move. A second one arrives while lb1 is stopping.
    let lb1 = site.bed.host(LB1);
    lb1.bash("touch /run/held")?;
    thread::scope(|scope| {
        let first = scope.spawn(|| move_to(LB1, "lb2"));
        wait_until("the stop", || lb1.dir().join("run/stopping").exists())?;
        let later = [
            move_to(LB3, "lb1"),
            move_to(LB3, "lb3"),
            cluster.command(LB3, &["vip", "unpin", "web"]),
        ];
        lb1.bash("rm /run/held")?;

        for result in later {
            ensure_fails(result, &["is already being moved"])?;
        }
        first.join().ok().context("the first move panicked")?
    })?;

    holds_for(FAILOVER_WINDOW, || {
        let running = site.running_on();
        ensure!(running == ["lb2"], "it runs on {running:?}");
        Ok(())
    })
}

fn resources_outlive_the_daemon_but_not_the_lease(dir: &Path) -> Result<()> {
    let mut site = Site::start(dir)?;

    site.bed.cluster.restart(LB1)?;
    site.bed.cluster.restart_with(LB1, |cluster| {
        cluster.process(LB1)?.signal_daemon(Signal::SIGKILL)
    })?;
    holds_for(FAILOVER_WINDOW, || {
        let log = fs::read_to_string(&site.log)?;
        ensure!(log.is_empty(), "a restart has caused:\n{log}");
        Ok(())
    })?;

    site.bed.cluster.stop(LB1)?;
    site.expect(&[
        "lb1 stop app",
        "lb1 stop disk",
        "lb2 start disk",
        "lb2 start app",
    ])?;

    // A stop that fails at first is retried before the VIP moves.
    site.restart_lb1()?;
    site.bed.host(LB1).bash("touch /run/busy")?;
    site.bed.cluster.stop(LB1)?;
    site.wait_running_on("lb2")?;

    // The daemon of lb1 is frozen and cut off, so only its supervisor can stop the resources.
    site.restart_lb1()?;
    let topology = &site.bed.topology;
    topology.mesh.set_plugged(topology.mesh_port(LB1), false);
    site.bed
        .cluster
        .process(LB1)?
        .signal_daemon(Signal::SIGSTOP)?;
    site.wait_running_on("lb2")?;
    site.bed.ensure_never_two_owners()
}
