//! The README's pair under traffic, on which a reader follows the manual.

use super::page::{Step, Task};
use super::terminals::Terminals;
use crate::package::fixture::{Fixture, run};
use crate::package::setup::next_command;
use anyhow::{Context, Result};
use hamesh_lab::container::Container;
use hamesh_lab::tcp_client::TcpClient;
use hamesh_lab::{LAN_NIC, PREFIX, VIP};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const PACKAGE: &str = "/root/hamesh_0.2.0_amd64.deb";
const NEXT_PACKAGE: &str = "/root/new/hamesh_0.2.1_amd64.deb";
/// The part of a disk image that matters to hamesh.
const IMAGE_CONTENTS: &str = "/etc/hamesh /var/lib/hamesh";

pub struct Site<'a> {
    lab: &'a Fixture,
    terminals: Terminals,
    next_package: PathBuf,
    /// Sends requests to the VIP. A reply is the name of the host.
    pub client: TcpClient,
}

impl<'a> Site<'a> {
    /// Runs the commands of the README on lb1 and lb2.
    pub fn new(lab: &'a Fixture) -> Result<Self> {
        lab.client().add_address(LAN_NIC, GATEWAY, PREFIX)?;
        let mut site = Self {
            lab,
            terminals: Terminals::default(),
            next_package: relabel_package(lab.deb())?,
            client: TcpClient::http(lab.client(), (VIP, 80).into(), "/")?,
        };
        for name in ["lb1", "lb2"] {
            site.add_host(name)?;
            lab.install_package(site.host(name)?)?;
        }

        let init = format!(
            "hamesh init --vip {VIP}/{PREFIX} --track haproxy --client-check http://{VIP}/"
        );
        let join = next_command(site.host("lb1")?, &init)?;
        site.host("lb2")?
            .bash(&format!("{join} --pair tie-breaker"))?;
        site.wait_healthy()?;
        site.client.wait_reply_from("lb1")?;
        Ok(site)
    }

    /// Boots a new machine that has HAProxy and the package files, but not hamesh.
    pub fn add_host(&mut self, name: &str) -> Result<()> {
        let [host] = self.lab.boot([name])?;
        host.copy(self.lab.deb(), PACKAGE)?;
        host.bash("mkdir /root/new")?;
        host.copy(&self.next_package, NEXT_PACKAGE)?;
        host.write("/etc/apt/apt.conf.d/yes", "APT::Get::Assume-Yes true;\n")?;

        let proxy = format!(
            "frontend name\n  mode http\n  timeout client 5s\n  bind :80\n  \
             http-request return status 200 content-type text/plain string {name}\n"
        );
        host.write("/etc/haproxy/haproxy.cfg", proxy)?;
        host.bash(&format!(
            "systemctl enable --now haproxy; ip route add default via {GATEWAY}"
        ))?;

        self.terminals.hosts.insert(name.to_owned(), host);
        Ok(())
    }

    /// Cuts the power of a machine, and discards its disk.
    pub fn destroy_host(&mut self, name: &str) {
        self.terminals.hosts.remove(name);
    }

    pub fn host(&self, name: &str) -> Result<&Container> {
        self.terminals.hosts.get(name).context("no such host")
    }

    pub fn host_mut(&mut self, name: &str) -> Result<&mut Container> {
        self.terminals.hosts.get_mut(name).context("no such host")
    }

    pub fn wait_healthy(&self) -> Result<()> {
        for name in ["lb1", "lb2"] {
            self.host(name)?.bash("hamesh status --wait --check")?;
        }
        Ok(())
    }

    /// Moves the VIP to the host `name`, and waits until that host replies.
    pub fn move_vip(&self, name: &str) -> Result<()> {
        self.host(name)?.bash(&format!(
            "hamesh vip move main --to {name}; hamesh vip unpin main"
        ))?;
        self.wait_healthy()?;
        self.client.wait_reply_from(name)
    }

    pub fn take_image(&self, name: &str) -> Result<()> {
        self.host(name)?.bash(&format!(
            "systemctl stop hamesh; tar -cPf /root/image {IMAGE_CONTENTS}; systemctl start hamesh"
        ))?;
        self.wait_healthy()
    }

    pub fn restore_image(&mut self, name: &str) -> Result<()> {
        let host = self.host_mut(name)?;
        host.bash(&format!(
            "systemctl stop hamesh; rm -r {IMAGE_CONTENTS}; tar -xPf /root/image"
        ))?;
        host.reboot()
    }

    /// Runs all commands of a task.
    pub fn follow(&mut self, task: &Task) -> Result<()> {
        for block in &task.blocks {
            self.follow_block(task, block)?;
        }
        Ok(())
    }

    pub fn follow_block(&mut self, task: &Task, block: &[Step]) -> Result<()> {
        for step in block {
            self.terminals.follow(task, step)?;
        }
        Ok(())
    }
}

/// Returns a copy of the package with the next version number.
fn relabel_package(deb: &Path) -> Result<PathBuf> {
    let next = deb.with_file_name("next.deb");
    let script = r#"
        dpkg-deb --raw-extract "$1" "$2.contents"
        sed -i 's/^Version: .*/Version: 0.2.1/' "$2.contents/DEBIAN/control"
        dpkg-deb --build -Znone "$2.contents" "$2"
        rm -r "$2.contents"
    "#;
    run(Command::new("sh")
        .args(["-ec", script, "sh"])
        .args([deb, &next]))?;

    Ok(next)
}
