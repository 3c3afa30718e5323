//! Sequences of ordinary administration on an installed pair. After each one, `hamesh status` must
//! become OK by itself, and the VIP must survive a power loss of its holder.

use super::fixture::{Fixture, case, ci_case};
use super::migration::{KEEPALIVED_CONF, keepalived_conf, start_pair};
use super::setup::{ensure_exit, next_command};
use crate::harness::{TestCase, seed};
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, PREFIX, VIP};
use std::net::Ipv4Addr;
use std::time::Instant;

const LB1: usize = 0;
const LB2: usize = 1;
const DIRECTORS: [usize; 2] = [LB1, LB2];
/// The tie-breaker. The lab's client answers for it.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
/// The number of operations before each power loss.
const SEQUENCE_LENGTH: usize = 4;

pub fn cases() -> Vec<TestCase> {
    vec![
        ci_case("reloaded_pair_fails_over", reloaded_pair_fails_over),
        case("administered_tie_breaker_pair_fails_over", |lab| {
            Site::with_tie_breaker(lab)?.run_random_sequences()
        }),
        case("administered_migrated_pair_fails_over", |lab| {
            Site::migrated(lab)?.run_random_sequences()
        })
        .needs(&["keepalived", "haproxy"]),
        case("administered_pair_with_witness_fails_over", |lab| {
            Site::with_witness(lab)?.run_random_sequences()
        }),
        case(
            "status_waits_for_the_vip_after_a_cold_start",
            status_waits_for_the_vip_after_a_cold_start,
        ),
    ]
}

fn reloaded_pair_fails_over(lab: &Fixture) -> Result<()> {
    let mut site = Site::with_tie_breaker(lab)?;

    // systemd once did this at each reload.
    let standby = &site.nodes[LB2];
    standby.bash("chown root /var/lib/hamesh")?;
    wait_for("the holder to report the directory", || {
        let phrases = ["lb2", "cannot create a file", "hamesh upgrade"];
        ensure_exit(&site.nodes[LB1], "hamesh status --check", 1, &phrases)
    })?;

    site.run_sequence(&[
        (Operation::Upgrade, LB2),
        (Operation::Reload, LB2),
        (Operation::Reload, LB1),
    ])
}

fn status_waits_for_the_vip_after_a_cold_start(lab: &Fixture) -> Result<()> {
    let mut site = Site::with_witness(lab)?;
    let wait = "hamesh status --wait=50s --check";
    site.nodes[LB1].bash(wait)?;

    // The nodes boot together, so that the leases of the previous boot are still in the log.
    for node in &mut site.nodes {
        node.bash("systemctl disable hamesh; sync")?;
    }
    for node in &mut site.nodes {
        node.power_off()?;
    }
    for node in &mut site.nodes {
        node.power_on()?;
    }
    for node in &site.nodes {
        node.bash("systemctl start --no-block hamesh")?;
    }

    site.nodes[LB2].bash(wait)?;
    let mut addresses = String::new();
    for director in DIRECTORS {
        addresses += &site.nodes[director].bash("ip address show")?;
    }
    ensure_contains(&addresses, &[&format!("{VIP}/")])
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Reboot,
    Reload,
    Restart,
    Reinstall,
    Upgrade,
    ChangeConfig,
    MergeConfig,
    RotateKey,
    RotateCa,
    /// Ends the drain of a director if there is one, and otherwise begins one.
    ToggleDrain,
}

impl Operation {
    /// Whether the operation also applies to a witness.
    fn suits_witness(self) -> bool {
        match self {
            Self::Reboot
            | Self::Reload
            | Self::Restart
            | Self::Reinstall
            | Self::Upgrade
            | Self::RotateKey => true,
            Self::ChangeConfig | Self::MergeConfig | Self::RotateCa | Self::ToggleDrain => false,
        }
    }
}

/// Two directors, and perhaps a witness after them.
struct Site<'a> {
    lab: &'a Fixture,
    nodes: Vec<Container>,
    /// The unit through which the administrator controls hamesh.
    unit: &'static str,
    uses_keepalived_conf: bool,
    drained: Option<usize>,
    added_vips: u8,
}

/// The three kinds of site, set up as in the manual.
impl<'a> Site<'a> {
    fn with_tie_breaker(lab: &'a Fixture) -> Result<Self> {
        let [lb1, lb2] = lab.install(["lb1", "lb2"])?;
        lab.client().add_address(LAN_NIC, GATEWAY, PREFIX)?;

        lb1.bash(&format!("hamesh init --vip {VIP}/{PREFIX}"))?;
        join(&lb2, &lb1, "director", &tie_breaker_option())?;
        Ok(Self::new(lab, vec![lb1, lb2]))
    }

    fn with_witness(lab: &'a Fixture) -> Result<Self> {
        let [lb1, lb2, witness] = lab.install(["lb1", "lb2", "witness"])?;

        lb1.bash(&format!("hamesh init --vip {VIP}/{PREFIX}"))?;
        join(&lb2, &lb1, "director", "")?;
        join(&witness, &lb1, "witness", "")?;
        Ok(Self::new(lab, vec![lb1, lb2, witness]))
    }

    fn migrated(lab: &'a Fixture) -> Result<Self> {
        let [lb1, lb2] = lab.install(["lb1", "lb2"])?;
        lab.client().add_address(LAN_NIC, GATEWAY, PREFIX)?;
        let [master, backup] = ["priority 150", "priority 100"].map(keepalived_conf);
        start_pair(lab, [(&lb1, &master), (&lb2, &backup)])?;
        for node in [&lb1, &lb2] {
            node.bash("SYSTEMCTL_SKIP_SYSV=1 systemctl enable haproxy")?;
        }

        let migrate = next_command(&lb2, "hamesh migrate")?;
        lb1.bash(&format!("{migrate} {}", tie_breaker_option()))?;
        Ok(Self {
            unit: "keepalived",
            uses_keepalived_conf: true,
            ..Self::new(lab, vec![lb1, lb2])
        })
    }

    fn new(lab: &'a Fixture, nodes: Vec<Container>) -> Self {
        Self {
            lab,
            nodes,
            unit: "hamesh",
            uses_keepalived_conf: false,
            drained: None,
            added_vips: 0,
        }
    }
}

fn tie_breaker_option() -> String {
    format!("--pair tie-breaker={GATEWAY}")
}

fn join(node: &Container, member: &Container, role: &str, options: &str) -> Result<()> {
    let token = member.bash(&format!("hamesh token --role {role}"))?;
    node.bash(&format!("hamesh join {} {options}", token.trim()))
        .map(drop)
}

impl Site<'_> {
    /// Performs every operation at least once, in a random order and on random nodes.
    fn run_random_sequences(mut self) -> Result<()> {
        let mut operations = vec![
            Operation::Reboot,
            Operation::Reboot,
            Operation::Reload,
            Operation::Restart,
            Operation::Reinstall,
            Operation::Upgrade,
            Operation::ChangeConfig,
            Operation::RotateKey,
            Operation::RotateCa,
            Operation::ToggleDrain,
            Operation::ToggleDrain,
        ];
        if self.uses_keepalived_conf {
            operations.push(Operation::MergeConfig);
        }

        let seed = seed()?;
        let mut random = fastrand::Rng::with_seed(seed);
        random.shuffle(&mut operations);

        let mut steps = Vec::new();
        for operation in operations {
            let choices = if operation.suits_witness() {
                self.nodes.len()
            } else {
                DIRECTORS.len()
            };
            steps.push((operation, random.usize(..choices)));
        }

        for sequence in steps.chunks(SEQUENCE_LENGTH) {
            self.run_sequence(sequence)
                .with_context(|| format!("seed {seed}, sequence {sequence:?}"))?;
        }
        Ok(())
    }

    /// Performs each operation on the node with that index, and then tests the failover.
    fn run_sequence(&mut self, sequence: &[(Operation, usize)]) -> Result<()> {
        let start = Instant::now();
        for &(operation, node) in sequence {
            self.wait_connected()?;
            println!("{operation:?} on {}", self.nodes[node].name());
            self.perform(operation, node)?;
        }

        if self.drained.is_some() {
            self.wait_connected()?;
            self.toggle_drain(LB1)?;
        }

        for node in &self.nodes {
            node.bash("hamesh status --wait=50s --check")?;
        }
        self.cut_power_of_holder()?;

        let overlap = self.lab.observer().overlap(start, Instant::now(), |_| true);
        ensure!(overlap.is_zero(), "the VIP had two owners for {overlap:?}");
        Ok(())
    }

    /// Waits for the condition under which commands are accepted.
    fn wait_connected(&self) -> Result<()> {
        for node in &self.nodes {
            wait_for(&format!("{} to reach all members", node.name()), || {
                let status = node.status()?;
                let reaches_all = status.nodes.iter().all(|member| member.reachable);
                ensure!(status.cluster.quorum && reaches_all, "{status:?}");
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Requires the other director to take the VIP over, and then boots the former holder.
    fn cut_power_of_holder(&mut self) -> Result<()> {
        let owner = self.lab.wait_any_owner()?;
        let (holder, standby) = if owner == self.nodes[LB1].name() {
            (LB1, LB2)
        } else {
            (LB2, LB1)
        };

        println!("power loss of {owner}");
        self.nodes[holder].power_off()?;
        self.lab.wait_owner(self.nodes[standby].name())?;
        self.nodes[holder].power_on()
    }
}

impl Site<'_> {
    fn perform(&mut self, operation: Operation, index: usize) -> Result<()> {
        let node = &mut self.nodes[index];
        let command = match operation {
            Operation::Reboot => return node.reboot(),
            Operation::Reinstall => return self.lab.install_package(node),
            Operation::ChangeConfig => return self.add_vip(index),
            Operation::MergeConfig => return self.merge_config(),
            Operation::ToggleDrain => return self.toggle_drain(index),
            Operation::Reload => &format!("systemctl reload {}", self.unit),
            Operation::Restart => &format!("systemctl restart hamesh {}", self.unit),
            Operation::Upgrade => "hamesh upgrade",
            Operation::RotateKey => "hamesh cert rotate",
            Operation::RotateCa => "hamesh ca rotate",
        };
        node.bash(command).map(drop)
    }

    /// Runs `hamesh config apply` on the node `index`, or edits and reloads each keepalived.conf.
    fn add_vip(&mut self, index: usize) -> Result<()> {
        self.added_vips += 1;
        let vrid = 100 + self.added_vips;
        let address = format!("10.77.0.{vrid}/{PREFIX}");

        if self.uses_keepalived_conf {
            let instance = format!(
                "vrrp_instance added_{vrid} {{\ninterface {LAN_NIC}\nvirtual_router_id {vrid}\n\
                 virtual_ipaddress {{\n{address}\n}}\n}}\n"
            );
            for node in &self.nodes {
                node.write(KEEPALIVED_CONF, node.read(KEEPALIVED_CONF)? + &instance)?;
                node.bash("systemctl reload keepalived")?;
            }
            return Ok(());
        }

        let section = format!(
            "\n[vip.added_{vrid}]\ninterface = '{LAN_NIC}'\nvrid = {vrid}\naddresses = ['{address}']\n"
        );
        let node = &self.nodes[index];
        let text = node.read("/etc/hamesh/cluster.toml")? + &section;
        node.write("/root/cluster.toml", text)?;
        node.bash("hamesh config apply /root/cluster.toml")
            .map(drop)
    }

    fn merge_config(&mut self) -> Result<()> {
        for node in &self.nodes {
            node.bash("hamesh config merge --install")?;
        }
        self.uses_keepalived_conf = false;
        Ok(())
    }

    fn toggle_drain(&mut self, index: usize) -> Result<()> {
        let command = if let Some(drained) = self.drained.take() {
            format!("hamesh node undrain {}", self.nodes[drained].name())
        } else {
            self.drained = Some(index);
            // Another host may be down, so that this one is the only standby.
            format!("hamesh node drain --force {}", self.nodes[index].name())
        };
        self.nodes[index].bash(&command).map(drop)
    }
}
