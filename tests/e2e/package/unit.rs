//! hamesh.service and its drop-ins.

use super::fixture::{
    Fixture, case, configure, ensure_property, init_cluster, join_cluster, unit_property,
};
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::VIP;
use hamesh_lab::container::Container;
use hamesh_lab::wait::{holds_for, wait_for};
use std::time::{Duration, Instant};

/// Many times `RestartSec`.
const RESTART_WINDOW: Duration = Duration::from_secs(1);
/// Replaces `WatchdogSec` where a test has to outlast it.
const SHORT_WATCHDOG: Duration = Duration::from_secs(4);

pub fn cases() -> Vec<TestCase> {
    vec![
        case(
            "permanent_error_fails_the_unit_once",
            permanent_error_fails_the_unit_once,
        ),
        case(
            "crash_and_transient_error_restart_the_daemon",
            crash_and_transient_error_restart_the_daemon,
        ),
        case(
            "flush_after_killing_both_processes_gives_no_second_owner",
            flush_after_killing_both_processes,
        )
        .needs(&["nft"])
        .needs_linux(6, 9),
        case(
            "gate_socket_passes_to_the_next_supervisor_and_to_no_script",
            gate_socket_passes_to_the_next_supervisor,
        )
        .needs(&["nft"])
        .needs_linux(6, 9),
        case(
            "journal_has_priorities_and_no_second_timestamp",
            journal_has_priorities,
        ),
        case(
            "hung_supervisor_and_lease_thread_are_restarted",
            hung_supervisor_and_lease_thread_are_restarted,
        )
        .needs(&["perl"]),
        case(
            "watchdog_spares_slow_scripts_and_a_restart_in_place",
            watchdog_spares_a_healthy_daemon,
        ),
        case(
            "unprivileged_witness_decides_a_failover",
            unprivileged_witness_decides_a_failover,
        ),
        case(
            "scripts_are_restricted_only_by_the_optional_sandbox",
            scripts_are_restricted_only_by_the_sandbox,
        ),
    ]
}

fn link_drop_in(node: &Container, file: &str) -> Result<()> {
    node.bash(&format!(
        "mkdir -p /etc/systemd/system/hamesh.service.d
         ln -s /usr/share/hamesh/{file} /etc/systemd/system/hamesh.service.d/
         systemctl daemon-reload"
    ))
    .map(drop)
}

/// Waits until the cluster has three voters, and `lb2` could take over the VIP.
fn wait_for_standby(lb2: &Container) -> Result<()> {
    wait_for("three voters", || {
        let status = lb2.status()?;
        ensure!(
            status
                .nodes
                .iter()
                .filter(|node| node.voter && node.reachable)
                .count()
                == 3,
            "{:?}",
            status.nodes
        );
        ensure!(
            status.vip().context("no VIP")?.candidates.len() == 2,
            "lb2 is not a candidate"
        );
        Ok(())
    })
}

fn permanent_error_fails_the_unit_once(lab: &Fixture) -> Result<()> {
    let [lb1] = lab.install(["lb1"])?;
    let ensure_start_fails = |exit_code: &str, cause: &str| {
        ensure!(
            lb1.try_bash("systemctl start hamesh")?.code == Some(1),
            "the start succeeded; expected: {cause}"
        );
        holds_for(RESTART_WINDOW, || {
            ensure_property(&lb1, "ActiveState", "failed")
        })?;
        ensure_property(&lb1, "NRestarts", "0")?;
        ensure_property(&lb1, "ExecMainStatus", exit_code)?;
        ensure_contains(&lb1.journal("hamesh")?, &[cause])?;
        ensure_contains(&unit_property(&lb1, "StatusText")?, &[cause])
    };
    ensure_start_fails("78", "/etc/hamesh/hamesh.toml")?;
    configure(&lb1, "director", "no_such_key = 1")?;
    ensure_start_fails("78", "no_such_key")?;
    configure(&lb1, "director", "")?;
    ensure_start_fails("78", "has not joined a cluster")?;

    init_cluster(&lb1)?;
    lb1.bash("systemctl stop hamesh; cp -a /var/lib/hamesh /root/good; echo damaged >/var/lib/hamesh/node.toml")?;
    ensure_start_fails("78", "node.toml")?;
    lb1.bash(
        "cp -a /root/good/. /var/lib/hamesh; echo -n 'it is a clone' >/var/lib/hamesh/refused",
    )?;
    ensure_start_fails("7", "the cluster refused this node: it is a clone")?;
    lb1.bash("rm /var/lib/hamesh/refused")?;
    link_drop_in(&lb1, "witness.conf")?;
    ensure_start_fails("78", "nftables: Operation not permitted")
}

fn crash_and_transient_error_restart_the_daemon(lab: &Fixture) -> Result<()> {
    let [lb1] = lab.install(["lb1"])?;
    configure(&lb1, "director", "")?;
    init_cluster(&lb1)?;
    ensure!(
        lb1.status()?.cluster.quorum,
        "the unit was started before the node had a quorum"
    );

    lb1.bash("systemctl kill --signal=KILL hamesh")?;
    wait_for("a restart", || ensure_property(&lb1, "NRestarts", "1"))?;
    wait_for("readiness", || {
        ensure_property(&lb1, "ActiveState", "active")
    })?;

    // The node's address is missing. Without the record of its interface, the daemon fails instead
    // of waiting. systemd's default is to give up after five starts.
    let address = format!("{}/24 dev eth0", lb1.address());
    lb1.bash(&format!(
        "systemctl stop hamesh; rm /var/lib/hamesh/interfaces.json
        ip address del {address}; systemctl --no-block start hamesh"
    ))?;
    wait_for("six restarts", || {
        ensure!(
            unit_property(&lb1, "NRestarts")?.parse::<u32>()? > 6,
            "too few restarts"
        );
        Ok(())
    })?;
    lb1.bash(&format!("ip address add {address}"))?;
    wait_for("readiness", || {
        ensure_property(&lb1, "ActiveState", "active")
    })?;
    lab.wait_owner("lb1")
}

fn flush_after_killing_both_processes(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, witness] = lab.install(["lb1", "lb2", "witness"])?;
    let start = Instant::now();
    // A quick restart would hide a missing gate.
    lb1.write(
        "/etc/systemd/system/hamesh.service.d/slow.conf",
        "[Service]\nRestartSec=1h\n",
    )?;
    configure(&lb1, "director", "")?;
    init_cluster(&lb1)?;
    for (node, role) in [(&lb2, "director"), (&witness, "witness")] {
        configure(node, role, "")?;
        join_cluster(node, &lb1, role)?;
    }
    wait_for_standby(&lb2)?;
    lab.wait_owner("lb1")?;

    lb1.bash(
        "systemctl kill --signal=KILL hamesh
         while grep -sqx 'hamesh\\(-daemon\\)\\?' /proc/[0-9]*/comm; do sleep 0.01; done
         nft flush ruleset",
    )?;
    lab.wait_owner("lb2")?;
    wait_for("the address to expire", || {
        lb1.bash(&format!("! ip address | grep -wF {VIP}"))
    })?;
    ensure!(
        lab.observer()
            .overlap(start, Instant::now(), |_| true)
            .is_zero(),
        "the VIP had two owners"
    );

    ensure_contains(&lb1.bash("nft list tables")?, &["hamesh"])?;
    ensure_contains(
        &lb1.bash("! hamesh remove-gate 2>&1")?,
        &["systemctl stop hamesh"],
    )?;
    lb1.bash("systemctl stop hamesh; hamesh remove-gate; test -z \"$(nft list tables)\"")?;
    lb1.bash("systemctl start hamesh")?;
    lab.wait_owner("lb1")
}

fn gate_socket_passes_to_the_next_supervisor(lab: &Fixture) -> Result<()> {
    let [lb1] = lab.install(["lb1"])?;
    let script = "{ ls -l /proc/$$/fd; env; } >/run/seen.new; mv /run/seen.new /run/seen";
    let notify = format!("notify.master = {{ command = ['/bin/sh', '-c', '{script}'] }}");
    configure(&lb1, "director", &notify)?;
    init_cluster(&lb1)?;
    lab.wait_owner("lb1")?;

    // The port of a process's first netfilter socket (protocol 12) is its process ID.
    let port = unit_property(&lb1, "MainPID")?;
    let find = format!("awk '$2 == 12 && $3 == {port} {{ print $10 }}' /proc/net/netlink");
    let socket = format!("socket:[{}]", lb1.bash(&find)?.trim());
    let ensure_passed_on = |command: &str| {
        let incarnation = lb1.status()?.incarnation("lb1")?;
        lb1.bash(command)?;
        wait_for("a new daemon", || {
            ensure!(lb1.status()?.incarnation("lb1")? > incarnation);
            ensure_property(&lb1, "ActiveState", "active")
        })?;
        lab.wait_owner("lb1")?;

        let supervisor = unit_property(&lb1, "MainPID")?;
        let descriptors = lb1.bash(&format!("ls -l /proc/{supervisor}/fd"))?;
        ensure_contains(&descriptors, &[&socket])?;
        // The others are the mesh port, the lease port and the API's port.
        ensure_property(&lb1, "NFileDescriptorStore", "4")
    };
    ensure_passed_on("systemctl kill --signal=KILL hamesh")?;
    ensure_passed_on("hamesh upgrade")?;
    ensure_passed_on("rm -f /run/seen; systemctl restart hamesh")?;

    let seen = wait_for("the script", || lb1.read("/run/seen"))?;
    ensure!(
        !seen.contains(&socket) && !seen.contains("LISTEN_"),
        "the script has inherited the socket:\n{seen}"
    );

    // A unit that has failed keeps nothing that would block the removal of the gate.
    configure(&lb1, "director", "no_such_key = 1")?;
    lb1.bash("systemctl kill --signal=KILL hamesh")?;
    wait_for("the unit to fail", || {
        ensure_property(&lb1, "ActiveState", "failed")
    })?;
    lb1.bash("hamesh remove-gate").map(drop)
}

fn journal_has_priorities(lab: &Fixture) -> Result<()> {
    let [lb1] = lab.install(["lb1"])?;
    let wait_logged = |priority: &str, phrases: &[&str]| {
        let command = format!(
            "journalctl --quiet --output=cat --unit=hamesh --priority={priority}..{priority}"
        );
        wait_for("the journal", || {
            lb1.bash(&command)
                .and_then(|lines| ensure_contains(&lines, phrases).map(|()| lines))
        })
    };
    // The first line of this error has its summary, and later lines quote the file.
    configure(&lb1, "director", "at_start = 1")?;
    lb1.bash("! systemctl start hamesh")?;
    wait_logged("err", &["hamesh: ", "| at_start = 1"])?;

    configure(&lb1, "director", "")?;
    init_cluster(&lb1)?;
    lab.wait_owner("lb1")?;
    configure(&lb1, "director", "at_restart = 1")?;
    lb1.bash(
        "systemctl kill --signal=USR2 --kill-who=main hamesh; systemctl kill --signal=USR1 --kill-who=main hamesh",
    )?;
    wait_logged("err", &["\nERROR restart rejected", "| at_restart = 1"])?;
    wait_logged("warning", &["\n WARN SIGUSR1 ignored"])?;
    let info = wait_logged("info", &["\n INFO group claimed group=web"])?;
    ensure!(
        ["WARN", "ERROR", "<6>", " | "]
            .iter()
            .all(|text| !info.contains(text)),
        "wrong priority:\n{info}"
    );

    configure(&lb1, "director", "")?;
    lb1.write(
        "/etc/systemd/system/hamesh.service.d/json.conf",
        "[Service]\nEnvironment=HAMESH_LOG_FORMAT=json\n",
    )?;
    lb1.bash("systemctl daemon-reload; systemctl restart hamesh; systemctl kill --signal=USR1 --kill-who=main hamesh")?;
    wait_logged("warning", &[r#""level":"WARN","message":"SIGUSR1 ignored"#]).map(drop)
}

fn hung_supervisor_and_lease_thread_are_restarted(lab: &Fixture) -> Result<()> {
    let [lb1] = lab.install(["lb1"])?;
    configure(&lb1, "director", "")?;
    init_cluster(&lb1)?;
    lb1.bash("systemctl kill --signal=STOP hamesh")?;
    wait_for("a restart", || ensure_property(&lb1, "NRestarts", "1"))?;
    ensure_contains(&lb1.journal("hamesh")?, &["Watchdog timeout"])?;
    wait_for("readiness", || {
        ensure_property(&lb1, "ActiveState", "active")
    })?;
    lab.wait_owner("lb1")?;

    // PTRACE_SEIZE and PTRACE_INTERRUPT stop one thread. The tracer exits when that thread is
    // killed.
    let pid = lb1.bash("grep -slx hamesh-daemon /proc/[0-9]*/comm | cut -d / -f 3")?;
    let (pid, incarnation) = (pid.trim(), lb1.status()?.incarnation("lb1")?);
    ensure!(
        lb1.bash(&format!("stat --format %U /proc/{pid}"))? == "hamesh\n",
        "the daemon has another user"
    );
    let thread = lb1.bash(&format!(
        "grep -lx lease /proc/{pid}/task/*/comm | head -n 1 | cut -d / -f 5"
    ))?;
    let trace = format!(
        "syscall({}, $_, {}, 0, 0) == 0 or die $! for 0x4206, 0x4207",
        libc::SYS_ptrace,
        thread.trim()
    );
    lb1.write(
        "/root/hang.pl",
        format!("{trace}; waitpid(-1, 0x40000000) for 1, 2"),
    )?;
    lb1.bash("systemd-run perl /root/hang.pl")?;
    wait_for("a new daemon", || {
        ensure!(
            lb1.status()?.incarnation("lb1")? > incarnation,
            "the hung daemon is still running"
        );
        Ok(())
    })?;
    ensure_contains(
        &lb1.journal("hamesh")?,
        &["the daemon is hung", "the lease thread"],
    )?;
    ensure_contains(&lb1.bash("hamesh events")?, &["had killed a hung daemon"])?;
    lab.wait_owner("lb1")?;
    ensure_property(&lb1, "NRestarts", "1")
}

fn watchdog_spares_a_healthy_daemon(lab: &Fixture) -> Result<()> {
    let [lb1] = lab.install(["lb1"])?;
    let (watchdog, longer) = (
        SHORT_WATCHDOG.as_secs(),
        SHORT_WATCHDOG + Duration::from_secs(1),
    );
    lb1.write(
        "/etc/systemd/system/hamesh.service.d/short.conf",
        format!("[Service]\nWatchdogSec={watchdog}\n"),
    )?;
    let script = |name| {
        let command = format!("sleep {} && touch /run/{name}", longer.as_secs());
        format!("{name} = {{ command = ['/bin/sh', '-c', '{command}'], timeout = '60s' }}")
    };
    configure(
        &lb1,
        "director",
        &format!("[notify]\n{}\n{}", script("startup"), script("shutdown")),
    )?;
    init_cluster(&lb1)?;
    lb1.bash("test -e /run/startup; /usr/libexec/hamesh/restart-in-place")?;
    holds_for(longer, || ensure_property(&lb1, "NRestarts", "0"))?;
    // Without `systemctl stop`, systemd does not know of the stop unless the daemon reports it.
    lb1.bash("systemctl kill --signal=TERM --kill-who=main hamesh")?;
    wait_for("the shutdown script", || lb1.bash("test -e /run/shutdown"))?;
    let journal = lb1.journal("hamesh")?;
    ensure!(
        !journal.contains("Watchdog timeout"),
        "the watchdog has fired"
    );
    ensure_contains(&journal, &["restarting in place"])
}

fn unprivileged_witness_decides_a_failover(lab: &Fixture) -> Result<()> {
    let [mut lb1, lb2, witness] = lab.install(["lb1", "lb2", "witness"])?;
    let start = Instant::now();
    configure(&lb1, "director", "")?;
    init_cluster(&lb1)?;
    link_drop_in(&witness, "witness.conf")?;
    for (node, role) in [(&lb2, "director"), (&witness, "witness")] {
        configure(node, role, "")?;
        join_cluster(node, &lb1, role)?;
    }
    witness.bash("systemctl reload hamesh")?;
    lab.install_package(&witness)?;
    ensure_contains(&witness.journal("hamesh")?, &["restarting in place"])?;

    for node in [&lb1, &witness] {
        // The command fails until the VIP has its first holder.
        wait_for("a status without critical problems", || {
            node.bash("hamesh status")
        })?;
        node.bash("useradd -G hamesh reader; chmod 600 /etc/hamesh/hamesh.toml; runuser -u reader hamesh status")?;
        ensure_contains(
            &node.bash("runuser -u reader hamesh reload 2>&1 || echo exit $?")?,
            &["read-only", "exit 5"],
        )?;
        node.bash("chmod 644 /etc/hamesh/hamesh.toml")?;
    }

    let user = witness.bash("id -u hamesh")?.trim().to_owned();
    ensure!(user != "0", "the user hamesh is root");
    let process = witness.read(&format!(
        "/proc/{}/status",
        unit_property(&witness, "MainPID")?
    ))?;
    let none = "0000000000000000";
    let [uid, permitted, bounding] = [
        format!("Uid:\t{user}\t{user}\t{user}\t{user}"),
        format!("CapPrm:\t{none}"),
        format!("CapBnd:\t{none}"),
    ];
    ensure_contains(&process, &[&uid, &permitted, &bounding, "NoNewPrivs:\t1"])?;

    wait_for_standby(&lb2)?;
    lab.wait_owner("lb1")?;
    lb1.power_off()?;
    lab.wait_owner("lb2")?;
    lb1.power_on()?;
    lab.wait_owner("lb1")?;
    ensure!(
        lab.observer()
            .overlap(start, Instant::now(), |_| true)
            .is_zero(),
        "the VIP had two owners"
    );
    ensure_property(&witness, "NRestarts", "0")
}

fn scripts_are_restricted_only_by_the_sandbox(lab: &Fixture) -> Result<()> {
    let [lb1] = lab.install(["lb1"])?;
    let script = "#!/bin/sh
        touch /usr/local/written && echo write
        chmod 600 /srv/foreign && echo chmod
        mount -t tmpfs tmpfs /srv/mount && echo mount
        unshare --net true && echo unshare
        setpriv --reuid=nobody true && echo setuid";
    lb1.write("/etc/hamesh/probe", script)?;
    lb1.bash(
        "chmod +x /etc/hamesh/probe; mkdir -p /srv/mount; install -o nobody /dev/null /srv/foreign",
    )?;
    configure(
        &lb1,
        "director",
        "[notify]\nstartup = { command = ['/bin/sh', '-c', '/etc/hamesh/probe >/run/probe'] }",
    )?;
    init_cluster(&lb1)?;
    let permitted = lb1.read("/run/probe")?;
    ensure!(
        permitted == "write\nchmod\nmount\nunshare\nsetuid\n",
        "without the sandbox: {permitted}"
    );
    lb1.bash("mountpoint /srv/mount")
        .context("the script's mount is not visible on the host")?;

    link_drop_in(&lb1, "sandbox.conf")?;
    lb1.bash("systemctl restart hamesh")?;
    let permitted = lb1.read("/run/probe")?;
    ensure!(permitted == "setuid\n", "in the sandbox: {permitted}");
    lab.wait_owner("lb1")
}
