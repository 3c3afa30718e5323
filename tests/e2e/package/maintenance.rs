//! Installation, upgrade and removal: the maintainer scripts of the .deb and the scriptlets of the
//! .rpm.

use super::fixture::{
    Fixture, build_package, case, configure, ensure_property, init_cluster, unit_property,
};
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::VIP;
use hamesh_lab::container::Container;
use hamesh_lab::tcp_client::TcpClient;
use hamesh_lab::wait::wait_for;

const INSTALL_DEB: &str = "dpkg --install /root/hamesh.deb";
const LONG_LEASE: &str = "[lease]\nttl = '10s'";

pub fn cases() -> Vec<TestCase> {
    vec![
        case(
            "deb_is_installed_upgraded_and_purged",
            deb_is_installed_upgraded_and_purged,
        )
        .needs(&["nft", "nginx"]),
        case(
            "rpm_is_installed_upgraded_and_erased",
            rpm_is_installed_upgraded_and_erased,
        )
        .needs(&["nft", "rpmbuild"]),
    ]
}

fn deb_is_installed_upgraded_and_purged(lab: &Fixture) -> Result<()> {
    let [lb1] = lab.install(["lb1"])?;
    start_after_installation(lab, &lb1)?;
    let site = "events {}\nhttp { server { listen 80; return 200 lb1; } }\n";
    lb1.write("/etc/nginx/nginx.conf", site)?;
    lb1.bash("systemctl start nginx")?;
    let client = TcpClient::http(lab.client(), (VIP, 80).into(), "/")?;
    upgrade_in_place(&lb1, INSTALL_DEB)?;
    client.wait_reply_from("lb1")?;

    // With an invalid configuration the restart is rejected, and the old process keeps the VIP.
    let pid = unit_property(&lb1, "MainPID")?;
    configure(&lb1, "director", "no_such_key = 1")?;
    ensure_contains(
        &lb1.bash(&format!("{INSTALL_DEB} 2>&1"))?,
        &["installed but not running"],
    )?;
    ensure_property(&lb1, "MainPID", &pid)?;
    client.wait_reply_from("lb1")?;
    expect_refused_upgrade(&lb1)?;

    // The new binary cannot even find the daemon.
    lb1.bash(&format!(
        "echo 'no_such_key = 1' >>/etc/hamesh/hamesh.toml; {INSTALL_DEB}"
    ))?;
    expect_refused_upgrade(&lb1)?;

    remove(&lb1, "dpkg --remove hamesh")?;
    lb1.bash(&format!(
        "{INSTALL_DEB}; systemctl is-enabled hamesh; systemctl start hamesh"
    ))?;
    client
        .wait_reply_from("lb1")
        .context("after reinstalling")?;

    lb1.bash(
        "touch /etc/hamesh/script
         mkdir /etc/systemd/system/hamesh.service.d
         ln -s /usr/share/hamesh/sandbox.conf /etc/systemd/system/hamesh.service.d/
         dpkg --purge hamesh",
    )?;
    let left =
        lb1.bash("find /etc/hamesh /etc/systemd /run /var/lib -xdev -path '*hamesh*' ! -path '/run/systemd/*'")?;
    ensure!(
        left == "/etc/hamesh\n/etc/hamesh/script\n",
        "left after the purge:\n{left}"
    );

    // The host now has no hamesh.toml, as after a return to keepalived.
    lb1.bash(INSTALL_DEB)?;
    let output = lb1.bash("dpkg --purge hamesh 2>&1")?;
    ensure!(!output.contains("cannot load"), "{output}");
    Ok(())
}

/// Requires a warning that outlasts a reload of corrected files, and ends with an upgrade.
fn expect_refused_upgrade(node: &Container) -> Result<()> {
    let status = "hamesh status --socket /run/hamesh/hamesh.sock";
    let is_reported = || ensure_contains(&node.bash(status)?, &["has refused an upgrade"]);
    wait_for("the warning", is_reported)?;

    configure(node, "director", LONG_LEASE)?;
    node.bash("hamesh reload")?;
    is_reported()?;

    node.bash("hamesh upgrade")?;
    ensure!(is_reported().is_err(), "the warning outlasts the upgrade");
    Ok(())
}

fn rpm_is_installed_upgraded_and_erased(lab: &Fixture) -> Result<()> {
    let [lb1] = lab.boot(["lb1"])?;
    lb1.copy(
        &build_package("rpm", &lab.client().dir().join("rpm"))?,
        "/root/hamesh.rpm",
    )?;
    let query = lb1.bash("rpm --query --list --requires --package /root/hamesh.rpm")?;
    let expected = [
        "libc.so.6",
        "/hamesh-vip-move.1.gz",
        "/completions/hamesh",
        "/docs/README.md",
        "/LICENSE",
    ];
    ensure_contains(&query, &expected)?;
    // On Debian, the RPM database has none of the dependencies.
    let install = "rpm --upgrade --replacepkgs --nodeps /root/hamesh.rpm";
    lb1.bash(install)?;
    start_after_installation(lab, &lb1)?;
    upgrade_in_place(&lb1, install)?;
    remove(&lb1, "rpm --erase hamesh")
}

fn start_after_installation(lab: &Fixture, node: &Container) -> Result<()> {
    ensure_property(node, "ActiveState", "inactive")?;
    ensure_property(node, "UnitFileState", "disabled")?;
    node.bash("id hamesh; test ! -e /etc/systemd/system/keepalived.service.requires")?;
    configure(node, "director", LONG_LEASE)?;
    init_cluster(node)?;
    lab.wait_owner(node.name())
}

/// The fencing token would change if the node had lost the VIP for any time.
fn upgrade_in_place(node: &Container, command: &str) -> Result<()> {
    let token = || {
        node.status()?
            .vip()
            .and_then(|vip| vip.token)
            .context("the VIP has no holder")
    };
    let (pid, before, incarnation) = (
        unit_property(node, "MainPID")?,
        token()?,
        node.status()?.incarnation("lb1")?,
    );
    node.bash(&format!(
        "{command}; test /proc/{pid}/exe -ef /usr/bin/hamesh"
    ))?;
    wait_for("the new process to register", || {
        let status = node.status()?;
        ensure!(
            status.incarnation("lb1")? > incarnation
                && status.vip().is_some_and(|vip| vip.gate == "open")
        );
        Ok(())
    })?;
    ensure_contains(&node.journal("hamesh")?, &["resuming the session"])?;
    ensure!(token()? == before, "the VIP was granted again");
    ensure_property(node, "MainPID", &pid)
}

fn remove(node: &Container, command: &str) -> Result<()> {
    let output = node.bash(&format!(
        "{command} 2>&1; test ! -e /usr/bin/hamesh; test -e /var/lib/hamesh/raft.redb"
    ))?;
    ensure_contains(&output, &["hamesh node remove", "--force"])?;
    ensure_property(node, "ActiveState", "inactive")?;
    ensure!(
        !node.bash("ip address")?.contains(&VIP.to_string()),
        "the VIP is still assigned"
    );
    ensure_no_gate(node)
}

fn ensure_no_gate(node: &Container) -> Result<()> {
    let tables = node.bash("nft list tables")?;
    ensure!(tables.is_empty(), "the gate is still installed:\n{tables}");
    Ok(())
}
