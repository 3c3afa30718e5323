//! The root file system of a container.

use crate::host::local_output;
use crate::wait::TIMEOUT;
use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::env;
use std::fs;
use std::path::{Path, PathBuf};

/// The environment variable that names another system's root directory, which the containers then
/// boot instead of this machine's.
pub const ROOT_VARIABLE: &str = "HAMESH_TEST_ROOT";

/// Makes a copy of this machine resemble a new installation. It runs in a chroot, so no link leads
/// outside.
const RESET_SCRIPT: &str = r#"
    echo "$1" >/etc/hostname
    printf '127.0.0.1 localhost\n127.0.1.1 %s\n' "$1" >/etc/hosts
    echo "$2" >/etc/machine-id
    : >/etc/fstab
    rm -rf /etc/systemd/system/*.wants /etc/systemd/system/*.requires /etc/rc?.d/S* /var/log/journal
    mkdir /var/log/journal
    # Container images keep packages from starting services and from installing documentation.
    rm -f /usr/sbin/policy-rc.d /etc/dpkg/dpkg.cfg.d/*
    # These would process all of the machine's manual pages and temporary files.
    rm -f /var/lib/man-db/auto-update
    ln -sf /dev/null /etc/tmpfiles.d/tmp.conf
    for unit in console-getty systemd-logind; do ln -sf /dev/null /etc/systemd/system/$unit.service; done
"#;

/// An overlay of `/` or of [`ROOT_VARIABLE`] whose changes are in a tmpfs. Dropping it discards
/// them.
#[derive(Debug)]
pub struct Disk(PathBuf);

impl Disk {
    /// Mounts the file system below the new directory `dir`.
    pub fn new(dir: &Path, host_name: &str) -> Result<Self> {
        fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
        mount(
            Some("tmpfs"),
            dir,
            Some("tmpfs"),
            MsFlags::empty(),
            Some("mode=755"),
        )
        .context("mounting a tmpfs")?;
        let disk = Self(dir.to_owned());
        for name in ["upper", "work", "root"] {
            fs::create_dir(dir.join(name))?;
        }

        let system = env::var(ROOT_VARIABLE).unwrap_or_else(|_| "/".to_owned());
        let layers = format!(
            "lowerdir={system},upperdir={0}/upper,workdir={0}/work",
            dir.display()
        );
        mount(
            Some("overlay"),
            &disk.root(),
            Some("overlay"),
            MsFlags::empty(),
            Some(layers.as_str()),
        )
        .with_context(|| format!("mounting an overlay of {system}"))?;

        let (root, machine_id) = (
            disk.root().display().to_string(),
            format!("{:032x}", fastrand::u128(1..)),
        );
        let args = [
            &root,
            "sh",
            "-ec",
            RESET_SCRIPT,
            "sh",
            host_name,
            &machine_id,
        ];
        let (status, _, stderr) = local_output(Path::new("/usr/sbin/chroot"), &args, TIMEOUT)?;
        ensure!(
            status.success(),
            "preparing the file system of {host_name}: {stderr}"
        );
        Ok(disk)
    }

    pub fn root(&self) -> PathBuf {
        self.0.join("root")
    }

    pub fn journal(&self) -> PathBuf {
        self.root().join("var/log/journal")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // This detaches the overlay as well.
        if let Err(error) = umount2(&self.0, MntFlags::MNT_DETACH) {
            eprintln!("lab: unmounting {} failed: {error}", self.0.display());
        }
    }
}
