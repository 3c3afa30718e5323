//! Builds a site, runs one program on its directors, and pulls the cables.

use super::clients::Clients;
use super::{Expectation, Site};
use crate::host_checks::NetworkState;
use crate::vm::daemon::{Daemon, lease_toml};
use crate::vm::network::{
    DIRECTOR, DualStack, Network, SECOND_DIRECTOR, SERVERS, TcpServer, V4, VIP, ip, parse_ip,
};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::keepalived;
use hamesh_lab::wait::wait_for;
use hamesh_lab::workdir::print_log_tails;
use nix::ifaddrs::getifaddrs;
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

const DIFFERENCES: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/deploy/docs/reference/keepalived.md"
);
/// Longer than the interval and the timeout of any site's health checks together.
const CHECK_TIME: Duration = Duration::from_secs(3);
const WITNESS: DualStack = ["10.5.0.14", "fd05::14"];

/// The moments at which the clients connect, in the order of [`Results`](super::Results).
#[derive(Clone, Copy, Debug)]
enum Stage {
    Start,
    Failover,
    Failback,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    Keepalived,
    Hamesh,
}

/// Runs `site` under both programs at once, in separate networks, because most of the time is spent
/// waiting.
pub fn compare(site: &Site, dir: &Path) -> Result<()> {
    let manual = fs::read_to_string(DIFFERENCES)?;
    for difference in site.clients.iter().filter_map(|it| it.difference.as_ref()) {
        let reason = difference.reason;
        ensure!(manual.contains(reason), "the manual lacks `{reason}`");
    }

    let run = |program| {
        let dir = dir.join(format!("{program:?}"));
        let result = Lab::build(site, &dir).and_then(|lab| match program {
            Program::Keepalived => lab.run_keepalived(),
            Program::Hamesh => lab.run_hamesh(),
        });
        if result.is_err() {
            print_log_tails(&dir);
        }
        result.with_context(|| format!("under {program:?}"))
    };

    thread::scope(|scope| {
        let keepalived = scope.spawn(|| run(Program::Keepalived));
        let hamesh = run(Program::Hamesh);
        keepalived.join().ok().context("a thread panicked")??;
        hamesh
    })
}

/// The hosts of a site. lb1 is the network's director, and has the higher priority.
struct Lab<'a> {
    site: &'a Site,
    network: Network,
    lb2: Host,
    _applications: Vec<TcpServer>,
}

impl<'a> Lab<'a> {
    fn build(site: &'a Site, dir: &Path) -> Result<Self> {
        let network = (site.network)(dir)?;
        let lb2 = network.add_host("lb2", SECOND_DIRECTOR)?;
        let directors = [
            (&network.director, "lb1", DIRECTOR, 200, SECOND_DIRECTOR[V4]),
            (&lb2, "lb2", SECOND_DIRECTOR, 100, DIRECTOR[V4]),
        ];

        let mut applications = Vec::new();
        for (host, name, _, priority, peer) in directors {
            host.connect("eth1", &network.router, &format!("{name}-second"))?;
            let config = format!("$PRIORITY={priority}\n$PEER={peer}\n{}", site.config);
            fs::write(keepalived::config_path(host), config)?;
            if site.directors_are_servers {
                applications.push(TcpServer::start(host, name)?);
            }
        }

        set_up(&network.router, "", site.router)?;
        for (host, _, addresses, ..) in directors {
            set_up(host, addresses[V4], site.director)?;
        }
        for (host, addresses) in network.servers.iter().zip(SERVERS) {
            set_up(host, addresses[V4], site.server)?;
        }
        // The router has learnt these before the set-up.
        ip(&network.router, "neigh flush dev lan")?;

        Ok(Self {
            site,
            network,
            lb2,
            _applications: applications,
        })
    }

    fn run_keepalived(&self) -> Result<()> {
        let program = keepalived::program()?;
        let _lb1 = keepalived::run_with_lvs(&self.network.director, &program)?;
        let _lb2 = keepalived::run_with_lvs(&self.lb2, &program)?;
        let mut clients = Clients::new(&self.network, &self.lb2)?;
        self.fail_over_and_back(&mut clients, Program::Keepalived)
    }

    fn run_hamesh(&self) -> Result<()> {
        let option = |host| format!("keepalived_config = {:?}", keepalived::config_path(host));
        let director = &self.network.director;
        let before = [
            NetworkState::record(director)?,
            NetworkState::record(&self.lb2)?,
        ];

        let mut lb1 = Daemon::bootstrap(director, &option(director), &lease_toml())?;
        let mut lb2 = Daemon::configure(&self.lb2, SECOND_DIRECTOR[V4], &option(&self.lb2))?;
        let witness = self.network.add_host("witness", WITNESS)?;
        let mut witness = Daemon::configure(&witness, WITNESS[V4], "role = \"witness\"")?;
        lb1.admit(&mut lb2, &mut witness)?;

        let mut clients = Clients::new(&self.network, &self.lb2)?;
        self.fail_over_and_back(&mut clients, Program::Hamesh)?;
        wait_for("the status OK", || lb2.command(&["status", "--check"]))?;

        if self.site.directors_are_servers {
            self.ensure_only_the_holder_answers(&mut clients, &mut lb1, &mut lb2)?;
        } else {
            lb2.stop()?;
        }

        lb1.kill()?;
        for (daemon, before) in [lb1, lb2].iter().zip(before) {
            daemon.command(&["remove-gate"])?;
            set_up(&daemon.host, "", self.site.undo_scripts)?;
            before.ensure_restored(&daemon.host)?;
        }
        Ok(())
    }

    fn fail_over_and_back(&self, clients: &mut Clients<'_>, program: Program) -> Result<()> {
        let lb1 = &self.network.director;

        wait_sole_holder(lb1, &self.lb2)?;
        self.check_clients(clients, program, Stage::Start)?;

        self.set_cables_of_lb1("down")?;
        wait_sole_holder(&self.lb2, lb1)?;
        self.check_clients(clients, program, Stage::Failover)?;

        self.set_cables_of_lb1("up")?;
        wait_sole_holder(lb1, &self.lb2)?;
        // The clients must not be faster than a check that fails only from the holder.
        thread::sleep(CHECK_TIME);
        self.check_clients(clients, program, Stage::Failback)
    }

    fn set_cables_of_lb1(&self, state: &str) -> Result<()> {
        let commands = format!("link set lb1 {state}; link set lb1-second {state}");
        ip(&self.network.router, &commands).map(drop)
    }

    fn check_clients(
        &self,
        clients: &mut Clients<'_>,
        program: Program,
        stage: Stage,
    ) -> Result<()> {
        for expectation in self.site.clients {
            let Expectation {
                client,
                results,
                difference,
            } = expectation;
            let results = match difference {
                Some(difference) if program == Program::Hamesh => difference.results,
                Some(_) | None => *results,
            };

            let expected = results[stage as usize];
            let result = clients.expect(*client, expected);
            result.with_context(|| format!("at the stage {stage:?}"))?;
        }
        Ok(())
    }

    /// Sends a client's packets straight to the holder, to the standby and to a frozen holder. The
    /// standby is stopped meanwhile, which must change no result.
    fn ensure_only_the_holder_answers(
        &self,
        clients: &mut Clients<'_>,
        lb1: &mut Daemon,
        lb2: &mut Daemon,
    ) -> Result<()> {
        let answers = |host| self.network.serves_at_mac(host, VIP[V4]);
        ensure!(answers(&self.network.director)?, "the holder is silent");
        ensure!(!answers(&self.lb2)?, "the standby answers");

        lb2.stop()?;
        ensure!(!answers(&self.lb2)?, "the stopped standby answers");
        self.check_clients(clients, Program::Hamesh, Stage::Failback)
            .context("after the standby's stop")?;

        lb1.freeze_past_lease()?;
        // Round robin would send one of two connections to each server.
        for _ in 0..2 {
            ensure!(!answers(&self.network.director)?, "a frozen holder answers");
        }
        Ok(())
    }
}

impl Drop for Lab<'_> {
    /// IPVS caches a route through `lo` to a local IPv6 server. Without Linux commit a0fe1a3f390a,
    /// that route keeps a reference to `eth0`, and the deletion of the namespaces never ends.
    fn drop(&mut self) {
        for director in [&self.network.director, &self.lb2] {
            director.set_link_up("lo", false).ok();
        }
    }
}

/// Runs the `commands` of a site on the host with this IPv4 `address`.
fn set_up(host: &Host, address: &str, commands: &str) -> Result<()> {
    if commands.is_empty() {
        return Ok(());
    }

    let number = address.rsplit('.').next().unwrap_or_default();
    host.bash(&format!("N={number}\n{commands}")).map(drop)
}

fn wait_sole_holder(holder: &Host, other: &Host) -> Result<()> {
    wait_for(&format!("the VIP to be only on {}", holder.name()), || {
        let holders = [has_vip(holder)?, has_vip(other)?];
        ensure!(holders == [true, false], "the holders are {holders:?}");
        Ok(())
    })
}

/// Whether the IPv4 VIP is on another interface than `lo`.
fn has_vip(host: &Host) -> Result<bool> {
    host.netns().run(|| {
        let entries = getifaddrs()?.filter(|entry| entry.interface_name != "lo");
        let mut addresses = entries.filter_map(|entry| Some(entry.address?.as_sockaddr_in()?.ip()));
        Ok(addresses.any(|address| address == parse_ip(VIP[V4])))
    })
}
