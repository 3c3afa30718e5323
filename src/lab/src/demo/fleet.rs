//! The daemons on the directors: hamesh with a keepalived peer, or keepalived alone.

use crate::cluster::Cluster;
use crate::host::{Host, Process};
use crate::keepalived;
use crate::topology::Topology;
use crate::variant::VrrpVariant;
use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use std::path::PathBuf;
use std::time::Duration;

/// The priority of the keepalived peer, below that of all directors.
const PEER_PRIORITY: u8 = 50;

pub(super) enum Fleet {
    Hamesh {
        cluster: Cluster,
        keepalived: Option<PathBuf>,
        peer: Option<Process>,
    },
    Keepalived {
        program: PathBuf,
        members: Vec<Member>,
    },
}

/// A director that runs keepalived.
pub(super) struct Member {
    host: Host,
    priority: u8,
    process: Option<Process>,
}

impl Fleet {
    pub(super) fn hamesh(cluster: Cluster, keepalived: Option<PathBuf>) -> Self {
        Self::Hamesh {
            cluster,
            keepalived,
            peer: None,
        }
    }

    pub(super) fn keepalived(topology: &Topology, program: PathBuf) -> Result<Self> {
        let mut members = Vec::new();
        for director in &topology.directors {
            let process =
                keepalived::start(&director.host, &program, VrrpVariant::V3, director.priority)?;
            members.push(Member {
                host: director.host.clone(),
                priority: director.priority,
                process: Some(process),
            });
        }
        Ok(Self::Keepalived { program, members })
    }

    /// The cluster, if the directors run hamesh.
    pub(super) fn cluster(&self) -> Option<&Cluster> {
        match self {
            Self::Hamesh { cluster, .. } => Some(cluster),
            Self::Keepalived { .. } => None,
        }
    }

    /// Starts or stops the keepalived peer, if there is one. Returns whether it is now running.
    pub(super) fn set_peer_running(&mut self, topology: &Topology, running: bool) -> Result<bool> {
        let Self::Hamesh {
            keepalived: Some(program),
            peer,
            ..
        } = self
        else {
            return Ok(false);
        };
        match (running, peer.is_some()) {
            (true, false) => {
                *peer = Some(keepalived::start(
                    &topology.peer,
                    program,
                    VrrpVariant::V3,
                    PEER_PRIORITY,
                )?);
            }
            (false, true) => terminate(peer)?,
            (true, true) | (false, false) => {}
        }
        Ok(running)
    }

    pub(super) fn stop(&mut self, node: usize) -> Result<()> {
        match self {
            Self::Hamesh { cluster, .. } => cluster.stop(node),
            Self::Keepalived { members, .. } => terminate(&mut members[node].process),
        }
    }

    pub(super) fn start(&mut self, node: usize) -> Result<()> {
        match self {
            Self::Hamesh { cluster, .. } => cluster.start(node, &[]),
            Self::Keepalived { program, members } => {
                let Member {
                    host,
                    priority,
                    process,
                } = &mut members[node];
                *process = Some(keepalived::start(
                    host,
                    program,
                    VrrpVariant::V3,
                    *priority,
                )?);
                Ok(())
            }
        }
    }

    pub(super) fn kill(&mut self, node: usize) -> Result<()> {
        match self {
            Self::Hamesh { cluster, .. } => cluster.kill(node),
            Self::Keepalived { members, .. } => {
                let process = &mut members[node].process;
                process
                    .as_mut()
                    .context("keepalived is not running")?
                    .kill()?;
                *process = None;
                Ok(())
            }
        }
    }

    pub(super) fn freeze(&mut self, node: usize) -> Result<()> {
        match self {
            Self::Hamesh { cluster, .. } => cluster.freeze(node),
            Self::Keepalived { members, .. } => signal(&members[node].process, Signal::SIGSTOP),
        }
    }

    pub(super) fn thaw(&mut self, node: usize) -> Result<()> {
        match self {
            Self::Hamesh { cluster, .. } => cluster.thaw(node),
            Self::Keepalived { members, .. } => signal(&members[node].process, Signal::SIGCONT),
        }
    }
}

fn signal(process: &Option<Process>, signal: Signal) -> Result<()> {
    process
        .as_ref()
        .context("keepalived is not running")?
        .signal_all(signal)
}

fn terminate(process: &mut Option<Process>) -> Result<()> {
    let mut running = process.take().context("keepalived is not running")?;
    running.signal(Signal::SIGTERM)?;
    if running.wait(Duration::from_secs(5))?.is_none() {
        bail!("keepalived did not exit within 5 s of SIGTERM");
    }
    Ok(())
}
