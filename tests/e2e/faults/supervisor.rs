//! The supervisor, and the privileges of the daemon.

use super::fixture::{
    Fixture, LB1, LB2, TRACK_FAULT, default_config, long_lease_config, prepared_scenario, scenario,
    scenario_with,
};
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{Cluster, WITNESS};
use hamesh_lab::topology::Topology;
use hamesh_lab::wait::{wait_for, wait_until};
use hamesh_lab::{PREFIX, VIP};
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The script logs the state, the token, its user and its parent.
const EFFECTS: &str = r#"routes = ["blackhole 198.51.100.0/24"]
rules = ["from 203.0.113.0/24 table 77 priority 500"]
notify.any = { command = ["/bin/sh", "-c", "echo $2 $HAMESH_TOKEN $(id -u) $PPID >>/run/calls"] }
"#;

pub fn cases() -> Vec<TestCase> {
    let config = || default_config() + EFFECTS;
    let cases = [
        scenario_with(
            "hung_daemon_is_demoted_by_its_supervisor",
            config(),
            |fixture| {
                check_privileges(fixture)?;
                expect_demotion(fixture, Signal::SIGSTOP)
            },
        ),
        scenario_with("dead_daemon_is_demoted_by_its_supervisor", config(), |f| {
            expect_demotion(f, Signal::SIGKILL)
        })
        .full(),
        scenario_with(
            "killed_daemon_is_restarted_and_resumes_its_lease",
            long_lease_config() + EFFECTS,
            resume,
        )
        .full(),
        scenario_with(
            "failed_netlink_request_does_not_end_the_refreshes",
            long_lease_config(),
            fail_netlink_request,
        )
        .needs(&["strace"])
        .full(),
        scenario_with(
            "failed_upgrade_is_demoted_by_the_new_supervisor",
            config(),
            fail_during_upgrade,
        )
        .full(),
        scenario("join_token_is_not_inherited", hide_join_token).full(),
        scenario("hung_witness_is_restarted", hang_witness).full(),
        scenario(
            "frozen_supervisor_is_reported_and_moves_no_vip",
            freeze_supervisor,
        )
        .full(),
        scenario(
            "frozen_supervisor_protects_the_gate_of_a_killed_daemon",
            flush_after_killing_daemon,
        )
        .needs(&["ip", "nft"])
        .needs_linux(6, 9)
        .full(),
        scenario("daemon_dies_with_its_supervisor", kill_supervisor).full(),
        prepared_scenario(
            "daemon_works_below_a_directory_of_root",
            hide_directories,
            use_hidden_files,
        )
        .full(),
    ];
    cases.map(TestCase::needs_root).into()
}

fn check_privileges(fixture: &Fixture) -> Result<()> {
    // CAP_NET_BIND_SERVICE, and on a director also CAP_NET_ADMIN and CAP_NET_RAW.
    for (node, capabilities) in [(LB1, "0000000000003400"), (WITNESS, "0000000000000400")] {
        let process = fixture.cluster.process(node)?;
        for thread in fs::read_dir(format!("/proc/{}/task", process.daemon_id()?))? {
            // The thread may have exited.
            let Ok(status) = fs::read_to_string(thread?.path().join("status")) else {
                continue;
            };
            let sets = ["CapPrm", "CapEff", "CapBnd"].map(|set| format!("{set}:\t{capabilities}"));
            ensure_contains(&status, &[&sets[0], &sets[1], &sets[2], "NoNewPrivs:\t1"])?;
            let ids = status.lines().filter(|line| {
                ["Uid:", "Gid:", "Groups:"]
                    .iter()
                    .any(|key| line.starts_with(key))
            });
            ensure!(
                ids.flat_map(str::split_whitespace).all(|id| id != "0"),
                "a thread is root: {status}"
            );
        }
        let host = if node == WITNESS {
            &fixture.topology.witness
        } else {
            fixture.host(node)
        };
        let sockets = host.bash("ss --all --numeric --processes --tcp --udp --raw --packet")?;
        ensure_contains(&sockets, &[&format!("pid={},", process.daemon_id()?)])?;

        // The supervisor only keeps the mesh port, the lease port and the API's port bound.
        let kept = sockets.matches(&format!("pid={},", process.id())).count();
        ensure!(kept == 3, "the sockets are: {sockets}");
    }
    Ok(())
}

/// The supervisor must drop `HAMESH_JOIN_TOKEN` from its environment, which scripts and the daemon
/// inherit.
fn hide_join_token(fixture: &mut Fixture) -> Result<()> {
    fixture.cluster.stop(LB2)?;
    let variables = [
        ("HAMESH_JOIN_TOKEN", "hunter2".to_owned()),
        ("OTHER", "kept".to_owned()),
    ];
    fixture.cluster.start(LB2, &variables)?;
    fixture.wait_healthy()?;

    let process = fixture.cluster.process(LB2)?;
    for id in [process.id(), process.daemon_id()?] {
        let environment = fs::read_to_string(format!("/proc/{id}/environ"))?;
        ensure!(environment.contains("OTHER=kept") && !environment.contains("hunter2"));
    }
    Ok(())
}

fn calls(fixture: &Fixture) -> String {
    fs::read_to_string(fixture.host(LB1).dir().join("run/calls")).unwrap_or_default()
}

/// Waits until the supervisor has run the script for `state` and `token`, as root, and no later
/// one.
fn wait_last_call(fixture: &Fixture, state: &str, token: u64) -> Result<()> {
    let expected = format!("{state} {token} 0 {}\n", fixture.cluster.process(LB1)?.id());
    wait_for(&expected, || {
        ensure!(
            calls(fixture).ends_with(&expected),
            "the calls are: {}",
            calls(fixture)
        );
        Ok(())
    })
}

fn wait_effects(fixture: &Fixture, are_present: bool) -> Result<()> {
    wait_for("the address, the route and the rule", || {
        let state = fixture
            .host(LB1)
            .bash("ip -brief address; ip route; ip rule")?;
        let effects = [&format!("{VIP}/"), "198.51.100.0/24", "203.0.113.0/24"];
        ensure!(
            effects
                .iter()
                .all(|effect| state.contains(effect) == are_present),
            "the host has: {state}"
        );
        Ok(())
    })
}

/// Runs `fault` while a FIFO in place of `node.toml` keeps any new daemon from starting and
/// cleaning up.
fn expect_demotion_after(
    fixture: &mut Fixture,
    fault: impl FnOnce(&Fixture) -> Result<()>,
) -> Result<()> {
    let token = fixture.grant(LB1)?.token;
    wait_last_call(fixture, "MASTER", token)?;
    wait_effects(fixture, true)?;
    let file = fixture.cluster.data_dir(LB1).join("node.toml");
    fs::rename(&file, file.with_extension("saved"))?;
    nix::unistd::mkfifo(&file, Mode::all() - Mode::S_ISUID - Mode::S_ISGID)?;

    fault(fixture)?;
    fixture.wait_owner(LB2)?;
    wait_last_call(fixture, "BACKUP", token)?;
    wait_effects(fixture, false)?;

    fs::rename(file.with_extension("saved"), &file)?;
    fixture.wait_healthy()?;
    wait_last_call(fixture, "MASTER", fixture.grant(LB1)?.token)?;
    let later = calls(fixture)
        .split(&format!("BACKUP {token} "))
        .last()
        .context("no call")?
        .to_owned();
    ensure!(
        !later.contains("BACKUP"),
        "the demotion was notified twice: {}",
        calls(fixture)
    );
    wait_effects(fixture, true)
}

fn expect_demotion(fixture: &mut Fixture, signal: Signal) -> Result<()> {
    expect_demotion_after(fixture, |fixture| {
        fixture.cluster.process(LB1)?.signal_daemon(signal)
    })
}

fn fail_during_upgrade(fixture: &mut Fixture) -> Result<()> {
    expect_demotion_after(fixture, |fixture| {
        fixture.cluster.process(LB1)?.signal(Signal::SIGUSR2)
    })
}

/// Lets one system call of the netlink thread fail, as it can when memory is short, and waits for
/// the next one.
fn fail_netlink_request(fixture: &mut Fixture) -> Result<()> {
    fixture.expect_undisturbed(|fixture| {
        let daemon = fixture.cluster.process(LB1)?.daemon_id()?;
        // A later thread with this name is a helper for blocking work.
        let script = format!(
            "thread=$(grep -lx netlink /proc/{daemon}/task/*/comm | cut -d / -f 5 | sort -n | head -n 1)
             grep -m 1 -A 1 INJECTED <(exec strace --trace=sendto --attach=$thread \
                 --inject=sendto:error=ENOBUFS:when=1 2>&1)"
        );
        fixture.cluster.host(LB1).bash(&script)?;

        // Together, these outlast the lifetime of the address.
        fixture.expect_owner_stays(LB1)?;
        fixture.expect_owner_stays(LB1)
    })
}

/// The restart uses the configuration in effect, so a half-edited file does not prevent it.
fn resume(fixture: &mut Fixture) -> Result<()> {
    wait_last_call(fixture, "MASTER", fixture.grant(LB1)?.token)?;
    let before = calls(fixture).matches("BACKUP").count();
    fixture.write_config(LB1, "[vip.web")?;
    fixture.expect_undisturbed(|fixture| {
        for signal in [Signal::SIGKILL, Signal::SIGABRT, Signal::SIGKILL] {
            fixture
                .cluster
                .restart_with(LB1, |cluster| cluster.process(LB1)?.signal_daemon(signal))?;
        }
        // Together, these outlast the lease.
        fixture.expect_owner_stays(LB1)?;
        fixture.expect_owner_stays(LB1)
    })?;
    ensure!(
        calls(fixture).matches("BACKUP").count() == before,
        "the calls are: {}",
        calls(fixture)
    );
    fixture.write_config(LB1, &(long_lease_config() + EFFECTS))
}

fn hang_witness(fixture: &mut Fixture) -> Result<()> {
    fixture.expect_undisturbed(|fixture| {
        let hung = fixture.cluster.process(WITNESS)?.daemon_id()?;
        fixture
            .cluster
            .process(WITNESS)?
            .signal_daemon(Signal::SIGSTOP)?;
        wait_until("the hung daemon to be killed", || {
            !Path::new(&format!("/proc/{hung}")).exists()
        })?;
        fixture.wait_healthy()
    })
}

fn freeze_supervisor(fixture: &mut Fixture) -> Result<()> {
    fixture.expect_undisturbed(|fixture| {
        let daemon = fixture.cluster.process(LB1)?.daemon_id()?;
        fixture.cluster.process(LB1)?.signal(Signal::SIGSTOP)?;
        fixture.wait_warning(LB2, &["lb1", "supervisor does not respond"])?;
        fixture.cluster.process(LB1)?.signal(Signal::SIGCONT)?;
        fixture.cluster.wait(LB1, "no warning", |status| {
            status
                .warnings
                .iter()
                .all(|text| !text.contains("supervisor"))
        })?;
        ensure!(
            fixture.cluster.process(LB1)?.daemon_id()? == daemon,
            "the supervisor blamed the daemon for its pause"
        );
        Ok(())
    })
}

/// The supervisor can neither start a daemon nor remove the address, so only the gate fences it.
fn flush_after_killing_daemon(fixture: &mut Fixture) -> Result<()> {
    // The socket must survive the exec of the supervisor.
    fixture.cluster.restart(LB1)?;
    fixture.wait_healthy()?;

    let supervisor = fixture.cluster.process(LB1)?;
    let daemon = supervisor.daemon_id()?;
    supervisor.signal(Signal::SIGSTOP)?;
    supervisor.signal_daemon(Signal::SIGKILL)?;
    wait_until("the daemon to close its sockets", || {
        let status = fs::read_to_string(format!("/proc/{daemon}/status")).unwrap_or_default();
        status.contains("(zombie)") && status.contains("Threads:\t1\n")
    })?;
    fixture.host(LB1).bash("nft flush ruleset")?;

    fixture.wait_owner(LB2)?;
    fixture.wait_address(LB1, &format!("{VIP}/{PREFIX}"), false)?;
    fixture.check_single_owner()?;
    ensure_contains(&fixture.host(LB1).bash("nft list tables")?, &["hamesh"])
}

fn kill_supervisor(fixture: &mut Fixture) -> Result<()> {
    let daemon = fixture.cluster.process(LB1)?.daemon_id()?;
    fixture.expect_failover(|fixture| fixture.cluster.process(LB1)?.signal(Signal::SIGKILL))?;
    ensure!(
        !Path::new(&format!("/proc/{daemon}")).exists(),
        "the daemon is still running"
    );
    Ok(())
}

fn hide_directories(topology: &Topology, _: &Cluster) -> Result<()> {
    let hosts = topology
        .directors
        .iter()
        .map(|director| &director.host)
        .chain([&topology.witness]);
    hosts.into_iter().try_for_each(|host| {
        Ok(fs::set_permissions(
            host.dir(),
            Permissions::from_mode(0o700),
        )?)
    })
}

/// Uses the configuration, a tracked file, the data directory and the lease record.
fn use_hidden_files(fixture: &mut Fixture, (): &mut ()) -> Result<()> {
    let revision = fixture.host(LB1).dir().join("new.toml");
    fs::write(&revision, default_config() + "# changed\n")?;
    fixture
        .cluster
        .command(LB1, &["config", "apply", &revision.display().to_string()])?;
    fixture.cluster.command(LB1, &["cert", "rotate"])?;
    fixture.cluster.restart(LB1)?;
    ensure_contains(&fixture.log(LB1), &["resuming the session"])?;
    fixture.add_trackers()?;
    fixture.set_tracker(LB1, TRACK_FAULT)?;
    fixture.wait_owner(LB2)?;
    fixture.set_tracker(LB1, 0)
}
