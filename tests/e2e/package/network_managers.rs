//! The README's pair and a migration, on hosts whose addresses come from NetworkManager or
//! systemd-networkd. Both programs and hamesh run with their default settings.

use super::fixture::{Fixture, case, serve_host_name, unpack};
use super::migration::{
    MAX_UNANSWERED_REQUESTS, keepalived_conf, start_pair_with, under_traffic_within,
};
use super::setup::next_command;
use crate::harness::TestCase;
use crate::testbed::ip;
use anyhow::{Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::tcp_client::TcpClient;
use hamesh_lab::{LAN_NIC, PREFIX, PREFIX6, VIP, VIP6};
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Instant;

/// Debian's package, which `tests/run` downloads.
const NETWORK_MANAGER: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/../tools/network-manager.deb");
const WAIT_HEALTHY: &str = "hamesh status --wait=50s --check";
/// The host number of the gateway, for which the lab's client answers.
const GATEWAY: u8 = 1;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Manager {
    /// Gives its routes a metric.
    NetworkManager,
    Networkd,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    Readme,
    MasterFirst,
    StandbyFirst,
}

#[derive(Clone, Copy)]
struct Site {
    manager: Manager,
    has_virtual_mac: bool,
    is_ipv6: bool,
}

pub fn cases() -> Vec<TestCase> {
    let mut cases = Vec::new();
    for manager in [Manager::NetworkManager, Manager::Networkd] {
        for has_virtual_mac in [false, true] {
            let site = Site {
                manager,
                has_virtual_mac,
                is_ipv6: false,
            };
            cases.extend([Setup::Readme, Setup::MasterFirst].map(|it| site.test_case(it)));
            if !site.needs_master_first() {
                cases.push(site.test_case(Setup::StandbyFirst));
            }
        }
    }

    let ipv6 = Site {
        manager: Manager::NetworkManager,
        has_virtual_mac: false,
        is_ipv6: true,
    };
    cases.push(ipv6.test_case(Setup::StandbyFirst));
    cases
}

impl Manager {
    /// Makes the manager of `node` configure `address`, and a default route through `gateway`.
    fn start(self, node: &Container, address: IpNet, gateway: IpAddr) -> Result<()> {
        ip(node.host()?, &format!("-4 address flush dev {LAN_NIC}"))?;
        match self {
            Self::NetworkManager => {
                let (used, unused) = match address {
                    IpNet::V4(_) => ("ipv4", "ipv6"),
                    IpNet::V6(_) => ("ipv6", "ipv4"),
                };
                unpack(node, NETWORK_MANAGER)?;
                node.bash(&format!(
                    "printf '[main]\\nno-auto-default=*\\n' >/etc/NetworkManager/conf.d/lab.conf
                     systemctl daemon-reload; systemctl reload-or-restart dbus; systemctl start NetworkManager
                     nmcli connection add con-name lan type ethernet ifname {LAN_NIC} {unused}.method disabled \
                         {used}.method manual {used}.addresses {address} {used}.gateway {gateway}
                     nmcli connection up lan"
                ))
            }
            Self::Networkd => {
                let settings = format!(
                    "[Match]\nName={LAN_NIC}\n[Network]\nAddress={address}\nGateway={gateway}\n"
                );
                node.write("/etc/systemd/network/10-lan.network", settings)?;
                node.bash(&format!(
                    "systemctl start systemd-networkd; {}",
                    Self::WAIT_FOR_NETWORKD
                ))
            }
        }
        .map(drop)
    }

    const WAIT_FOR_NETWORKD: &str =
        "/lib/systemd/systemd-networkd-wait-online --interface eth0:routable";

    /// The commands that restart the manager, and that apply its settings again.
    fn disturbances(self) -> [String; 2] {
        match self {
            Self::NetworkManager => [
                "systemctl restart NetworkManager; nm-online --quiet".to_owned(),
                format!("nmcli device reapply {LAN_NIC}"),
            ],
            Self::Networkd => [
                "systemctl restart systemd-networkd".to_owned(),
                format!("networkctl reconfigure {LAN_NIC}"),
            ]
            .map(|command| format!("{command}; {}", Self::WAIT_FOR_NETWORKD)),
        }
    }
}

impl Site {
    fn test_case(self, setup: Setup) -> TestCase {
        let manager = match self.manager {
            Manager::NetworkManager => "network_manager",
            Manager::Networkd => "networkd",
        };
        let action = match setup {
            Setup::Readme => "pair_of_the_readme_serves",
            Setup::MasterFirst => "master_is_migrated_first",
            Setup::StandbyFirst => "standby_is_migrated_first",
        };
        let mac = if self.has_virtual_mac {
            "_with_a_virtual_mac"
        } else {
            ""
        };
        let family = if self.is_ipv6 { "_over_ipv6" } else { "" };

        let name = format!("{manager}::{action}{mac}{family}");
        case(&name, move |lab| self.run(lab, setup)).needs(&[
            "haproxy",
            "keepalived",
            NETWORK_MANAGER,
        ])
    }

    /// Whether keepalived's MASTER is unreachable.
    fn needs_master_first(self) -> bool {
        self.has_virtual_mac && self.manager == Manager::NetworkManager
    }

    /// The address of the host with `number` on the LAN.
    fn address(self, number: u8) -> IpNet {
        if self.is_ipv6 {
            let address = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, number.into());
            IpNet::new_assert(address.into(), PREFIX6)
        } else {
            IpNet::new_assert(Ipv4Addr::new(10, 77, 0, number).into(), PREFIX)
        }
    }

    fn vip(self) -> IpNet {
        if self.is_ipv6 {
            IpNet::new_assert(VIP6.into(), PREFIX6)
        } else {
            IpNet::new_assert(VIP.into(), PREFIX)
        }
    }

    fn run(self, lab: &Fixture, setup: Setup) -> Result<()> {
        let gateway = self.address(GATEWAY);
        lab.client()
            .add_address(LAN_NIC, gateway.addr(), gateway.prefix_len())?;

        let [mut lb1, lb2] = lab.install(["lb1", "lb2"])?;
        for node in [&lb1, &lb2] {
            let [.., number] = node.address().octets();
            self.manager
                .start(node, self.address(number), gateway.addr())?;
        }

        let client = match setup {
            Setup::Readme => self.follow_readme(lab, &lb1, &lb2)?,
            Setup::MasterFirst | Setup::StandbyFirst => self.migrate(lab, setup, &lb1, &lb2)?,
        };
        let wait_healthy = || {
            lb1.bash(WAIT_HEALTHY)?;
            lb2.bash(WAIT_HEALTHY)?;

            // With equal priorities, the VIP stays where a disturbance has moved it.
            let status = lb1.status()?;
            lb1.bash(&format!("hamesh vip move {} --to lb1", status.vips[0].name))?;
            client.wait_reply_from("lb1")
        };
        wait_healthy()?;

        let start = Instant::now();
        for command in self.manager.disturbances() {
            for node in [&lb2, &lb1] {
                node.bash(&command)?;
                wait_healthy()?;
            }
        }

        lb1.power_off()?;
        client.wait_reply_from("lb2")?;

        // The observer probes only the IPv4 address.
        let overlap = lab.observer().overlap(start, Instant::now(), |_| true);
        ensure!(overlap.is_zero(), "the VIP had two owners for {overlap:?}");
        Ok(())
    }

    fn follow_readme(self, lab: &Fixture, lb1: &Container, lb2: &Container) -> Result<TcpClient> {
        serve_host_name(lb1)?;
        serve_host_name(lb2)?;

        let vip = self.vip();
        let mut init = format!(
            "hamesh init --vip {vip} --track haproxy --client-check http://{}/",
            vip.addr()
        );
        if self.has_virtual_mac {
            let group = format!(
                "[vip.main]\ninterface = 'auto'\nvrid = 100\naddresses = ['{vip}']\nvirtual_mac = true\n\
                 track = [{{ process = 'haproxy' }}]\n\
                 client_check = [{{ http = {{ path = '/' }}, port = 80 }}]\n"
            );
            lb1.write("/etc/hamesh/cluster.toml", group)?;
            "hamesh init".clone_into(&mut init);
        }

        let join = next_command(lb1, &init)?;
        lb2.bash(&format!("{join} --pair tie-breaker"))?;
        TcpClient::http(lab.client(), (vip.addr(), 80).into(), "/")
    }

    fn migrate(
        self,
        lab: &Fixture,
        setup: Setup,
        lb1: &Container,
        lb2: &Container,
    ) -> Result<TcpClient> {
        let vmac = if self.has_virtual_mac { "use_vmac" } else { "" };
        let [master, backup] = [150, 100].map(|priority| {
            keepalived_conf(&format!("priority {priority}\n{vmac}"))
                .replace(&format!("{VIP}/{PREFIX}"), &self.vip().to_string())
        });
        let client = start_pair_with(lab, self.vip().addr(), [(lb1, &master), (lb2, &backup)])?;

        for node in [lb1, lb2] {
            let plan = node.bash("hamesh migrate --dry-run")?;
            let advises_master_first = plan.contains("Migrate the MASTER first");
            ensure!(advises_master_first == self.needs_master_first(), "{plan}");
        }

        // A stopping keepalived keeps its virtual MAC device for another second.
        let limit = MAX_UNANSWERED_REQUESTS * if self.has_virtual_mac { 2 } else { 1 };

        let [first, second] = if setup == Setup::MasterFirst {
            [lb1, lb2]
        } else {
            [lb2, lb1]
        };
        let migrate =
            under_traffic_within(&client, limit, "migrate the first host", "lb1", || {
                next_command(first, "hamesh migrate")
            })?;

        let [.., number] = second.address().octets();
        let plan = second.bash(&format!("{migrate} --dry-run"))?;
        ensure!(
            plan.contains(&self.address(number).addr().to_string()),
            "{plan}"
        );

        under_traffic_within(&client, limit, "migrate the second host", "lb1", || {
            second.bash(&format!("{migrate} --pair tie-breaker"))
        })?;
        Ok(client)
    }
}
