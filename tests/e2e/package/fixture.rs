//! Builds the Debian package from the binary under test, and installs it in containers.

use crate::harness::{TestCase, hamesh};
use anyhow::{Context, Result, anyhow, ensure};
use hamesh_lab::container::{Container, Lan};
use hamesh_lab::{GROUP, LAN_NIC, PREFIX, VIP, VRID};
use std::fs::{self, File};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

const DEPLOY_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy");

/// A case of the full tier, named `package::NAME`, with an empty LAN.
pub fn case(name: &str, body: impl FnOnce(&Fixture) -> Result<()> + 'static) -> TestCase {
    ci_case(name, body).full()
}

/// Like [`case`], but CI runs it too.
pub fn ci_case(name: &str, body: impl FnOnce(&Fixture) -> Result<()> + 'static) -> TestCase {
    TestCase::new(format!("package::{name}"), |dir| body(&Fixture::new(dir)?))
        .needs_root()
        .needs(&["systemd-nspawn", "dh"])
}

pub struct Fixture {
    lan: Lan,
    deb: PathBuf,
}

impl Deref for Fixture {
    type Target = Lan;

    fn deref(&self) -> &Lan {
        &self.lan
    }
}

impl Fixture {
    pub fn new(dir: &Path) -> Result<Self> {
        Ok(Self {
            deb: cached_deb(dir)?,
            lan: Lan::new(dir)?,
        })
    }

    /// The Debian package, on this machine.
    pub fn deb(&self) -> &Path {
        &self.deb
    }

    /// Boots containers without hamesh.
    pub fn boot<const N: usize>(&self, names: [&str; N]) -> Result<[Container; N]> {
        self.start_all(names, Container::power_on)
    }

    /// Boots containers and installs the package in each.
    pub fn install<const N: usize>(&self, names: [&str; N]) -> Result<[Container; N]> {
        self.start_all(names, |container| {
            container
                .power_on()
                .and_then(|()| self.install_package(container))
        })
    }

    /// Installs the package, or upgrades it to the same version.
    pub fn install_package(&self, container: &Container) -> Result<()> {
        container.copy(self.deb(), "/root/hamesh.deb")?;
        container.bash("dpkg --install /root/hamesh.deb").map(drop)
    }

    fn start_all<const N: usize>(
        &self,
        names: [&str; N],
        start: impl Fn(&mut Container) -> Result<()> + Sync,
    ) -> Result<[Container; N]> {
        let mut containers = names
            .iter()
            .map(|name| self.lan.add(name))
            .collect::<Result<Vec<_>>>()?;
        thread::scope(|scope| {
            let threads = containers
                .iter_mut()
                .map(|container| scope.spawn(|| start(container)))
                .collect::<Vec<_>>();
            threads.into_iter().try_for_each(|thread| {
                thread
                    .join()
                    .map_err(|_| anyhow!("a boot thread panicked"))?
            })
        })?;
        containers
            .try_into()
            .map_err(|_| anyhow!("expected {N} containers"))
    }
}

/// Packages the binary under test in `format`, and returns the only file that this leaves in the
/// new directory `output`.
pub fn build_package(format: &str, output: &Path) -> Result<PathBuf> {
    let cargo_home = tempfile::tempdir()?;
    fetch_locked_crates(cargo_home.path())?;

    let mut build = Command::new(format!("{DEPLOY_DIR}/package/build"));
    build
        .env("CARGO_HOME", cargo_home.path())
        .env("CARGO_NET_OFFLINE", "true");
    build
        .arg("--fast")
        .arg("--binary")
        .arg(hamesh())
        .arg("--output")
        .arg(output)
        .arg(format);
    run(&mut build)?;
    Ok(fs::read_dir(output)?
        .next()
        .context("no package was built")??
        .path())
}

/// Gives the empty `cargo_home` what cargo would download on a new machine: the index, and the
/// archives of the registry crates in Cargo.lock. Tests have no network, so these come from the
/// user's cargo home, which may hold other crates too.
fn fetch_locked_crates(cargo_home: &Path) -> Result<()> {
    let script = r#"
        cd "${CARGO_HOME:-$HOME/.cargo}"
        if [ -e config.toml ]; then cp config.toml "$1"; fi
        cp -R --parents registry/index "$1"
        awk -F '"' '/^name =/ { name = $2 } /^version =/ { version = $2 } /^source =/ { print name "-" version }' "$2" |
            while read -r crate; do find registry/cache -name "$crate.crate"; done |
            xargs cp --parents --target-directory "$1"
    "#;
    let lock_file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.lock");
    run(Command::new("bash")
        .args(["-ec", script, "bash"])
        .arg(cargo_home)
        .arg(lock_file))
    .map(drop)
}

/// Copies the Debian package into `dir`. It is built again only if the binary or a file in deploy/
/// has changed.
pub fn cached_deb(dir: &Path) -> Result<PathBuf> {
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).join("package");
    fs::create_dir_all(&cache)?;
    let lock = File::create(cache.join("lock"))?;
    lock.lock().context("locking the package cache")?;
    let inputs = run(Command::new("find").arg(hamesh()).args([
        DEPLOY_DIR,
        "-type",
        "f",
        "-printf",
        "%p %s %T@\n",
    ]))?;
    let (stamp, cached) = (cache.join("inputs"), cache.join("hamesh.deb"));
    if !fs::read_to_string(&stamp).is_ok_and(|previous| previous == inputs) {
        fs::write(&stamp, "")?;
        fs::copy(build_package("deb", &dir.join("build"))?, &cached)?;
        fs::write(&stamp, inputs)?;
    }
    let deb = dir.join("hamesh.deb");
    fs::copy(&cached, &deb)?;
    Ok(deb)
}

/// Runs a command on this machine and returns its standard output. Packaging tools can outlast the
/// lab's timeout.
pub fn run(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("starting {command:?}"))?;
    let (stdout, stderr) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    ensure!(
        output.status.success(),
        "{command:?}: {}\n{stdout}{stderr}",
        output.status
    );
    Ok(stdout.into_owned())
}

/// Writes a configuration in which the first of `lb1`, `lb2` and `lb3` that runs holds the VIP.
/// `extra` is appended to the VIP's section of cluster.toml.
pub fn configure(node: &Container, role: &str, extra: &str) -> Result<()> {
    let (name, address) = (node.name(), node.address());
    let settings = format!(
        "name = '{name}'\nrole = '{role}'\nlisten = '{address}:7112'\ncluster = 'cluster.toml'"
    );
    node.write("/etc/hamesh/hamesh.toml", format!("[node]\n{settings}\n"))?;
    let vip = format!("interface = '{LAN_NIC}'\nvrid = {VRID}\naddresses = ['{VIP}/{PREFIX}']");
    let priority = "priority = { lb1 = 200, lb2 = 150, lb3 = 100 }";
    node.write(
        "/etc/hamesh/cluster.toml",
        format!("[vip.{GROUP}]\n{vip}\n{priority}\n{extra}\n"),
    )
}

/// Creates a cluster on a configured node, and starts and enables its daemon.
pub fn init_cluster(node: &Container) -> Result<()> {
    node.bash("hamesh init --config /etc/hamesh/hamesh.toml; systemctl enable --now hamesh")
        .map(drop)
}

/// Joins a configured node to the cluster of `member`, and starts and enables its daemon.
pub fn join_cluster(node: &Container, member: &Container, role: &str) -> Result<()> {
    let output = member.bash(&format!("hamesh token --role {role}"))?;
    let token = output
        .split_whitespace()
        .last()
        .context("no token was printed")?;
    node.bash(&format!(
        "hamesh join --config /etc/hamesh/hamesh.toml {token}; systemctl enable --now hamesh"
    ))
    .map(drop)
}

/// A property of hamesh.service, as `systemctl show` prints it.
pub fn unit_property(node: &Container, name: &str) -> Result<String> {
    Ok(node
        .bash(&format!("systemctl show hamesh --value --property={name}"))?
        .trim()
        .to_owned())
}

pub fn ensure_property(node: &Container, name: &str, expected: &str) -> Result<()> {
    let value = unit_property(node, name)?;
    ensure!(
        value == expected,
        "{name} of hamesh.service on {} is {value}, expected {expected}",
        node.name()
    );
    Ok(())
}

/// Starts and enables an HAProxy that responds on port 80 with the name of its host.
pub fn serve_host_name(node: &Container) -> Result<()> {
    let frontend = format!(
        "frontend name\n mode http\n timeout client 5s\n bind :::80 v4v6\n \
         http-request return status 200 content-type text/plain string {}\n",
        node.name()
    );
    node.write("/etc/haproxy/haproxy.cfg", frontend)?;
    node.bash("SYSTEMCTL_SKIP_SYSV=1 systemctl enable --now haproxy")
        .map(drop)
}

/// Unpacks a Debian `package` that `tests/run` has downloaded, without running its scripts.
pub fn unpack(node: &Container, package: &str) -> Result<()> {
    node.copy(Path::new(package), "/root/unpacked.deb")?;
    // `dpkg-deb --extract` would replace the link /lib with a directory.
    node.bash("dpkg-deb --fsys-tarfile /root/unpacked.deb | tar -C / --keep-directory-symlink -x")
        .map(drop)
}
