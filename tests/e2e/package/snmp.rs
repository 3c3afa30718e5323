//! Monitoring by SNMP gets the same values and verdicts from hamesh as from keepalived.

use super::fixture::{Fixture, case};
use super::migration::KEEPALIVED_CONF;
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;

const CENTREON: &str = "/usr/lib/nagios/plugins/centreon_plugins.pl";
const KEEPALIVED_MIB: &str = ".1.3.6.1.4.1.9586.100.5";
const SNMPD_CONF: &str = "agentaddress 127.0.0.1\nrocommunity public 127.0.0.1\nmaster agentx\n";
/// `routerId`, and the columns that hamesh serves of the tables of groups, instances and addresses.
/// `vrrpAddressAdvertising` is omitted, because keepalived has it right only for the first
/// instance.
const COMPARED_OBJECTS: &str = "1.2 2.1.1.{2,3} 2.3.1.{2..10} 2.6.1.{2,3,5,8,9,10}";

/// The rows are not in alphabetical order. Only `web` has a peer, and only `web` can fail.
const INSTANCES: &str = "
global_defs {
    enable_snmp_vrrp
    router_id edge-1
}
track_file fault {
    file /run/fault
}
track_file penalty {
    file /run/penalty
}
vrrp_instance web {
    state MASTER
    interface eth0
    virtual_router_id 52
    priority 150
    virtual_ipaddress {
        10.77.0.101/24 label eth0:web
        10.77.0.103
    }
    virtual_ipaddress_excluded {
        2001:db8::101/64
    }
    track_file {
        fault weight 0
        penalty weight -20
    }
}
vrrp_instance shop/db {
    interface eth0
    virtual_router_id 53
    use_vmac
    virtual_ipaddress {
        10.77.0.102/24
    }
}
vrrp_instance mail {
    interface eth0
    virtual_router_id 54
    virtual_ipaddress {
        10.77.0.104/24
    }
}
vrrp_sync_group pair {
    group {
        shop/db
        mail
    }
}
";
/// A keepalived that takes `web` over.
const PEER: &str = "
vrrp_instance web {
    interface eth0
    virtual_router_id 52
    priority 255
    virtual_ipaddress {
        10.77.0.101/24
        10.77.0.103
    }
}
";

/// `KEEPALIVED-MIB::VrrpState`.
const BACKUP: u8 = 1;
const MASTER: u8 = 2;
const FAULT: u8 = 3;

pub fn cases() -> Vec<TestCase> {
    let case = case("snmp_checks_get_the_results_of_keepalived", results_match);
    vec![case.needs(&["keepalived", "snmpd", "snmpwalk", CENTREON])]
}

/// The results of the monitoring in one state.
#[derive(Debug, PartialEq, Eq)]
struct Results {
    objects: Vec<String>,
    /// Centreon's verdicts directly after the change of state, and at its next run.
    verdicts: [String; 2],
}

fn results_match(lab: &Fixture) -> Result<()> {
    let [lb1] = lab.install(["lb1"])?;
    let [peer] = lab.boot(["lb2"])?;
    peer.write(KEEPALIVED_CONF, PEER)?;
    lb1.write(KEEPALIVED_CONF, INSTANCES)?;
    lb1.write("/etc/snmp/snmpd.conf", SNMPD_CONF)?;
    lb1.bash("echo 0 >/run/fault; echo 1 >/run/penalty")?;
    lb1.bash("systemctl start snmpd; systemctl start keepalived")?;

    let expected = monitor_each_state(&lb1, &peer)?;
    let [master, backup, fault] = &expected;
    ensure_contains(
        &master.verdicts[1],
        &["OK: All VRRP instances are ok", "exit 0"],
    )?;
    ensure_contains(
        &backup.verdicts[0],
        &["CRITICAL", "state : backup", "exit 2"],
    )?;
    ensure_contains(&fault.verdicts[0], &["CRITICAL", "state : fault", "exit 2"])?;

    // These lines are in the manual's page on monitoring.
    lb1.bash(
        "hamesh migrate
         usermod --append --groups hamesh Debian-snmp
         echo 'pass_persist .1.3.6.1.4.1.9586.100.5 /usr/bin/hamesh snmp' >>/etc/snmp/snmpd.conf
         systemctl restart snmpd",
    )?;
    for (found, expected) in monitor_each_state(&lb1, &peer)?.iter().zip(&expected) {
        ensure!(
            found == expected,
            "hamesh has {found:#?}\nnot {expected:#?}"
        );
    }

    // Checkmk and Nagios detect a running keepalived by its version.
    ensure_contains(&walk(&lb1, "1.1")?, &["1.1.0 = STRING: \"hamesh v"])?;
    lb1.bash("systemctl stop keepalived")?;
    wait_for("no objects", || {
        let objects = walk(&lb1, "1 2")?;
        ensure!(!objects.contains("STRING"), "{objects}");
        Ok(())
    })?;
    ensure_contains(&run_centreon(&lb1)?, &["UNKNOWN", "exit 3"])
}

/// Takes `web` on `node` through MASTER, BACKUP and FAULT, and back to MASTER.
fn monitor_each_state(node: &Container, peer: &Container) -> Result<[Results; 3]> {
    // Centreon also compares each state with that of its previous run.
    node.bash("rm -rf /run/centreon; mkdir /run/centreon")?;
    let master = monitor(node, MASTER)?;

    peer.bash("systemctl start keepalived")?;
    let backup = monitor(node, BACKUP)?;

    node.bash("echo 1 >/run/fault")?;
    let fault = monitor(node, FAULT)?;

    peer.bash("systemctl stop keepalived")?;
    node.bash("echo 0 >/run/fault")?;
    wait_state(node, MASTER)?;
    Ok([master, backup, fault])
}

fn monitor(node: &Container, state: u8) -> Result<Results> {
    wait_state(node, state)?;

    let objects = walk(node, COMPARED_OBJECTS)?;
    Ok(Results {
        objects: objects.lines().map(str::to_owned).collect(),
        verdicts: [run_centreon(node)?, run_centreon(node)?],
    })
}

/// Waits until `web` is in `state`, and the other instances are MASTER.
fn wait_state(node: &Container, state: u8) -> Result<()> {
    wait_for(&format!("the state {state}"), || {
        let objects = walk(node, "2.3.1.4")?;
        let states: Vec<_> = objects
            .lines()
            .filter_map(|line| line.split_once("INTEGER: ")?.1.parse::<u8>().ok())
            .collect();
        ensure!(states == [state, MASTER, MASTER], "{objects}");
        Ok(())
    })
}

/// Walks the `subtrees` of KEEPALIVED-MIB, which the shell expands.
fn walk(node: &Container, subtrees: &str) -> Result<String> {
    node.bash(&format!(
        "for subtree in {subtrees}; do
             snmpwalk -v2c -c public -On -m '' 127.0.0.1 {KEEPALIVED_MIB}.$subtree
         done"
    ))
}

/// Returns the output of Centreon's check, followed by its exit code.
fn run_centreon(node: &Container) -> Result<String> {
    node.bash(&format!(
        "{CENTREON} --plugin apps::keepalived::snmp::plugin --mode vrrp-status --verbose \
             --hostname 127.0.0.1 --snmp-version 2c --statefile-dir /run/centreon \
             && echo exit 0 || echo exit $?"
    ))
}
