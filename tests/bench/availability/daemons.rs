//! The processes of one program on the nodes of a site.

use super::config::{Arbiter, Config, LAN_ADDRESSES, Mesh, Storage, TIE_BREAKER};
use crate::HAMESH;
use crate::program::Program;
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::Cluster;
use hamesh_lab::disk::{LoopDisk, SmallDisk, build_flush_library};
use hamesh_lab::guest::Guest;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::keepalived;
use hamesh_lab::status::Status;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use nix::sys::signal::Signal;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

const DIRECTORS: [usize; 2] = [0, 1];
const FENCE_DUMMY: &str = "/usr/sbin/fence_dummy";
/// A takeover is 0.4 s slower for this long after the tie-breaker was chosen.
const FIRST_MANDATE: Duration = Duration::from_millis(2300);
const SMALL_DISK_MIB: u32 = 64;

/// Nodes are numbered as in [`super::site`].
pub enum Daemons {
    Hamesh {
        cluster: Cluster,
        /// Empty without [`Storage::Faulty`].
        disks: Vec<SmallDisk>,
        /// Empty without [`Storage::Ext4`].
        loop_disks: Vec<LoopDisk>,
    },
    /// The two directors. keepalived has no witness.
    Keepalived(Vec<(Host, Option<Process>)>),
}

impl Daemons {
    /// Starts the program on `hosts`, each of which has its mesh address.
    pub fn launch(
        program: Program,
        hosts: &[(Host, Ipv4Addr)],
        config: Config,
        dir: &Path,
    ) -> Result<Self> {
        match program {
            Program::Hamesh => Self::launch_hamesh(hosts, config, dir),
            Program::Keepalived => Self::launch_keepalived(hosts, config),
        }
    }

    fn launch_hamesh(hosts: &[(Host, Ipv4Addr)], config: Config, dir: &Path) -> Result<Self> {
        let hosts = if config.arbiter == Arbiter::Witness {
            hosts
        } else {
            &hosts[..2]
        };
        let mut cluster =
            Cluster::configure_hosts(hosts, Path::new(HAMESH), &config.to_cluster_toml())?
                .without_ipvs();

        if config.mesh == Mesh::Both {
            for (node, (_, first)) in hosts.iter().enumerate() {
                cluster.add_link(node, *first, LAN_ADDRESSES[node])?;
            }
        }

        let mut disks = Vec::new();
        let mut loop_disks = Vec::new();
        for node in 0..cluster.size() {
            let data_dir = cluster.data_dir(node);
            match config.storage {
                Storage::Shared => {}
                Storage::Faulty => disks.push(SmallDisk::mount(&data_dir, SMALL_DISK_MIB)?),
                Storage::Ext4 => loop_disks.push(LoopDisk::mount(&data_dir)?),
            }
        }
        if config.storage == Storage::Faulty {
            cluster.set_environment("LD_PRELOAD", build_flush_library(dir)?);
        }

        cluster.init_and_join(&mut |_| {})?;
        set_up_arbiter(&cluster, config.arbiter)?;
        Ok(Self::Hamesh {
            cluster,
            disks,
            loop_disks,
        })
    }

    fn launch_keepalived(hosts: &[(Host, Ipv4Addr)], config: Config) -> Result<Self> {
        let mut directors = Vec::new();
        for (director, (host, _)) in hosts.iter().take(2).enumerate() {
            write_keepalived_conf(host, director, config)?;
            directors.push((
                host.clone(),
                Some(keepalived::run_vrrp_only(host, &keepalived::program()?)?),
            ));
        }
        Ok(Self::Keepalived(directors))
    }

    pub fn start(&mut self, node: usize) -> Result<()> {
        match self {
            Self::Hamesh { cluster, .. } if node >= cluster.size() => Ok(()),
            Self::Hamesh { cluster, .. } => cluster.start(node, &[]),
            Self::Keepalived(directors) => {
                if let Some((host, process)) = directors.get_mut(node) {
                    *process = Some(keepalived::run_vrrp_only(host, &keepalived::program()?)?);
                }
                Ok(())
            }
        }
    }

    /// Stops the program on `node`, and starts it in a virtual machine that replaces the host.
    pub fn move_into_guest(&mut self, node: usize) -> Result<Guest> {
        match self {
            Self::Hamesh { cluster, .. } => cluster.move_into_guest(node),
            Self::Keepalived(directors) => {
                let (host, process) = &mut directors[node];
                let mut process = process.take().context("keepalived is not running")?;
                process.signal(Signal::SIGTERM)?;
                process.wait(TIMEOUT)?;

                keepalived::run_in_guest(host, &keepalived::program()?)
            }
        }
    }

    /// The main process that was last started on `node`. It may have exited.
    pub fn process(&mut self, node: usize) -> Option<&mut Process> {
        match self {
            Self::Hamesh { cluster, .. } if node >= cluster.size() => None,
            Self::Hamesh { cluster, .. } => cluster.process_mut(node).ok(),
            Self::Keepalived(directors) => directors.get_mut(node)?.1.as_mut(),
        }
    }

    /// Like [`Daemons::process`], unless the process has exited.
    pub fn running_process(&mut self, node: usize) -> Result<Option<&mut Process>> {
        let Some(process) = self.process(node) else {
            return Ok(None);
        };
        let has_exited = process.wait(Duration::ZERO)?.is_some();
        Ok((!has_exited).then_some(process))
    }
}

/// The site's directory cannot be removed while a disk is mounted in it.
impl Drop for Daemons {
    fn drop(&mut self) {
        let Self::Hamesh { loop_disks, .. } = self else {
            return;
        };

        for disk in loop_disks {
            if let Err(error) = disk.unmount() {
                println!("{error:#}");
            }
        }
    }
}

/// The file in which `fence_dummy` keeps the power state of `host`.
pub fn power_file(host: &Host) -> PathBuf {
    host.dir().join("power")
}

fn set_up_arbiter(cluster: &Cluster, arbiter: Arbiter) -> Result<()> {
    match arbiter {
        Arbiter::Witness => {
            let is_leading = |status: &Status| status.cluster.leader.as_deref() == Some("witness");
            return cluster.wait(0, "the witness to lead", is_leading).map(drop);
        }
        Arbiter::TieBreaker => {
            cluster.command(0, &["pair", "tie-breaker", &TIE_BREAKER.to_string()])?;
            sleep(FIRST_MANDATE);
        }
        Arbiter::PowerFencing => {
            for node in DIRECTORS {
                let file = power_file(cluster.host(1 - node));
                fs::write(&file, "on")?;
                let option = format!("status_file={}", file.display());
                cluster.command(
                    node,
                    &[
                        "pair",
                        "power-fencing",
                        "--agent",
                        FENCE_DUMMY,
                        "--option",
                        &option,
                    ],
                )?;
            }
        }
    }

    for node in DIRECTORS {
        cluster.status_text(node, &["--wait=30s", "--check"])?;
    }
    Ok(())
}

/// Edits keepalived's configuration and reloads it. Returns false if keepalived's own check rejects
/// the file.
pub fn reload_keepalived(
    host: &Host,
    process: &Process,
    director: usize,
    config: Config,
) -> Result<bool> {
    let log = host.dir().join("keepalived.log");
    let offset = fs::read_to_string(&log)?.len();
    write_keepalived_conf(host, director, config)?;
    process.signal(Signal::SIGHUP)?;

    wait_for("keepalived to check its configuration", || {
        let new_lines = fs::read_to_string(&log)?.split_off(offset);
        if new_lines.contains("New config failed validation") {
            return Ok(false);
        }
        ensure!(
            new_lines.contains("Reloading"),
            "it has logged: {new_lines}"
        );
        Ok(true)
    })
}

fn write_keepalived_conf(host: &Host, director: usize, config: Config) -> Result<()> {
    let file = keepalived::config_path(host);
    fs::write(&file, config.to_keepalived_conf(director))
        .with_context(|| file.display().to_string())
}
