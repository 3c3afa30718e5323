//! Applies [`FenceOp`]s to the gate and the lease record, and keeps the gate intact between them.

use super::fault_injection::kill_point;
use super::gate_config::gate_config;
use hamesh_config::Config;
use hamesh_director::{FenceOp, Hold, HostError};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_gate::{Gate, GateError};
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::record_file::RecordFile;
use hamesh_kernel::socket::register_descriptor;
use hamesh_state::codec::FormatLevel;
use hamesh_state::command::GroupDefinition;
use std::cell::OnceCell;
use std::collections::HashSet;
use std::io;
use std::mem;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep_until};

/// The time between two checks of a gate that other processes can change.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const REPAIR_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The capabilities of a director's gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GateStatus {
    Enabled {
        /// Other processes cannot change it (Linux 6.9).
        persistent: bool,
        /// It also filters gratuitous ARP and neighbour advertisements (Linux 5.16).
        fences_packet_sockets: bool,
    },
    /// Fault injection has disabled the gate.
    Disabled,
}

/// Owns the gate and the lease record on the lease thread.
pub(super) struct GateDriver {
    gate: GateSlot,
    status: GateStatus,
    record: RecordFile,
    /// The deadline of the last successful [`FenceOp::Arm`].
    armed_until: LeaseInstant,
    /// Keeps a lasting failure of [`Gate::adapt`] from being logged at every renewal.
    has_failed_to_adapt: bool,
}

enum GateSlot {
    Monitored(Box<MonitoredGate>),
    /// Fault injection has disabled the gate.
    Disabled,
    /// A clean stop has taken the gate.
    Taken,
}

/// A gate, and the sources of the external changes that can break it.
struct MonitoredGate {
    gate: Gate,
    /// The addresses of [`Gate::held`]. Built on first use, and discarded when the gate changes.
    held_addresses: OnceCell<HashSet<IpAddr>>,
    /// Becomes readable when the wall clock is set, after which the gate must be armed again.
    clock_step: AsyncFd<OwnedFd>,
    /// When to check and repair the gate next. `None` if other processes cannot change it.
    check_at: Option<Instant>,
}

impl GateDriver {
    pub(super) fn new(gate: Option<Gate>, record: RecordFile) -> io::Result<Self> {
        let status = match &gate {
            Some(gate) => GateStatus::Enabled {
                persistent: gate.is_persistent(),
                fences_packet_sockets: gate.fences_packet_sockets(),
            },
            None => GateStatus::Disabled,
        };

        let gate = match gate {
            Some(gate) => GateSlot::Monitored(Box::new(MonitoredGate::new(gate)?)),
            None => GateSlot::Disabled,
        };

        Ok(Self {
            gate,
            status,
            record,
            armed_until: LeaseInstant::default(),
            has_failed_to_adapt: false,
        })
    }

    /// The format level of the files that pass to the next process.
    pub(super) fn format_level(&self) -> FormatLevel {
        self.record.level()
    }

    /// Converts the lease record to `level`. A failure is logged.
    pub(super) fn set_format_level(&mut self, level: FormatLevel) {
        if let Err(error) = self.record.set_level(level) {
            tracing::warn!(%error, level, "cannot convert the lease record");
        }
    }

    pub(super) fn status(&self) -> GateStatus {
        self.status
    }

    /// Performs `op`. Blocks until the kernel has applied it.
    ///
    /// The kill points let tests crash the process between the steps of a sequence.
    pub(super) fn apply(&mut self, op: &FenceOp) -> Result<(), HostError> {
        match op {
            FenceOp::WriteRecord(record) => {
                kill_point("record", 1);
                self.record.write(record.as_ref()).map_err(HostError::new)?;
                kill_point("record", 2);
            }
            FenceOp::Arm(deadline) => self.arm(*deadline)?,
            FenceOp::Open(holds) => {
                kill_point("claim", 2);
                self.update(|gate| gate.hold(&definitions(holds)))?;
                kill_point("claim", 3);
            }
            FenceOp::Close(holds) => {
                kill_point("release", 1);
                self.update(|gate| gate.release(&definitions(holds)))?;
                kill_point("release", 2);
            }
            FenceOp::CloseAll => self.update(Gate::close)?,
            FenceOp::Amend { before, after } => {
                self.update(|gate| gate.amend(before, &after.definitions))?;
            }
            FenceOp::Configure(configs) => {
                let configs: Vec<&Config> = configs.iter().map(AsRef::as_ref).collect();
                let definitions: Vec<_> = configs
                    .iter()
                    .flat_map(|config| config.definitions())
                    .collect();
                self.update(|gate| gate.reconfigure(&definitions, &gate_config(&configs)))?;
            }
            FenceOp::RefreshInterfaces => self.update(Gate::interfaces_changed)?,
            FenceOp::SetNoAccept(addresses) => self.update(|gate| gate.set_no_accept(addresses))?,
            FenceOp::SetDirectorMacs(macs) if macs.is_complete => {
                self.update(|gate| gate.set_director_macs(&macs.known))?;
            }
            FenceOp::SetDirectorMacs(macs) => {
                self.update(|gate| gate.add_director_macs(&macs.known))?;
            }
        }
        Ok(())
    }

    /// Lets the gate pass the held addresses until `deadline`.
    fn arm(&mut self, deadline: LeaseInstant) -> Result<(), HostError> {
        self.update(|gate| match gate.arm(deadline) {
            // A stall during the update has closed the gate, but the lease may still be valid.
            // Waiting for the next renewal would turn that stall into an outage.
            Err(GateError::Late) => gate.arm(deadline),
            result => result,
        })?;
        self.armed_until = deadline;
        // Arming has checked the gate.
        if let GateSlot::Monitored(monitored) = &mut self.gate
            && let Some(check_at) = &mut monitored.check_at
        {
            *check_at = Instant::now() + CHECK_INTERVAL;
        }

        // A standby has no record. Any other failure only makes a restart cause a failover.
        self.record.write_deadline(deadline).ok();

        self.adapt();
        Ok(())
    }

    /// Adapts the rules to the held groups and to the host's flowtables. After a failure the
    /// previous rules stay in effect.
    fn adapt(&mut self) {
        let result = self.update(Gate::adapt);
        if let Err(error) = &result
            && !self.has_failed_to_adapt
        {
            tracing::warn!(%error, "cannot adapt the gate's rules");
        }
        self.has_failed_to_adapt = result.is_err();
    }

    /// Applies `change` to the gate. Succeeds without effect if there is no gate.
    fn update(
        &mut self,
        change: impl FnOnce(&mut Gate) -> Result<(), GateError>,
    ) -> Result<(), HostError> {
        let GateSlot::Monitored(monitored) = &mut self.gate else {
            return Ok(());
        };

        monitored.held_addresses.take();
        change(&mut monitored.gate).map_err(HostError::new)
    }

    /// Whether a gratuitous ARP or neighbour advertisement for `address` may be sent now.
    ///
    /// The gate alone does not suffice. It cannot filter these packets before Linux 5.16, and it
    /// passes a delayed one for an address that has left the configuration meanwhile.
    pub(super) fn may_announce(&self, address: IpAddr) -> bool {
        match &self.gate {
            GateSlot::Monitored(monitored) => {
                let held = monitored.held_addresses();
                is_open(held, self.armed_until, lease_now(), address)
            }
            GateSlot::Disabled => true,
            GateSlot::Taken => false,
        }
    }

    pub(super) fn take_gate(&mut self) -> Option<Gate> {
        match mem::replace(&mut self.gate, GateSlot::Taken) {
            GateSlot::Monitored(monitored) => Some(monitored.gate),
            GateSlot::Disabled | GateSlot::Taken => None,
        }
    }

    /// Waits for a step of the wall clock or the next check of the gate, and handles it. Cancel safe.
    pub(super) async fn maintain(&mut self) {
        let GateSlot::Monitored(monitored) = &mut self.gate else {
            return std::future::pending().await;
        };
        let MonitoredGate {
            gate,
            clock_step,
            check_at,
            ..
        } = &mut **monitored;

        tokio::select! {
            Ok(mut ready) = clock_step.readable() => {
                ready.clear_ready();
                if let Err(error) = gate.rearm_wall_clock() {
                    tracing::warn!(%error, "cannot rearm the gate after a wall clock step");
                }
            }
            () = sleep_until(check_at.unwrap_or_else(Instant::now)), if check_at.is_some() => {
                let delay = repair(gate);
                *check_at = Some(Instant::now() + delay);
            }
        }
    }
}

impl MonitoredGate {
    fn new(gate: Gate) -> io::Result<Self> {
        Ok(Self {
            clock_step: register_descriptor(gate.wall_clock().try_clone_to_owned()?)?,
            check_at: (!gate.is_persistent()).then(Instant::now),
            gate,
            held_addresses: OnceCell::new(),
        })
    }

    fn held_addresses(&self) -> &HashSet<IpAddr> {
        self.held_addresses.get_or_init(|| {
            let groups = self.gate.held().iter();
            groups.flat_map(|group| &group.addresses).copied().collect()
        })
    }
}

/// Rewrites the gate if another process has changed it. Returns the time until the next check.
fn repair(gate: &mut Gate) -> Duration {
    let result = match gate.is_intact() {
        Ok(true) => Ok(()),
        Ok(false) => gate.repair(),
        Err(error) => Err(error),
    };

    match result {
        Ok(()) => {}
        Err(GateError::Late) => tracing::warn!("the gate stays closed until the next renewal"),
        Err(error) => {
            tracing::error!(%error, "cannot restore the gate; retrying");
            return REPAIR_RETRY_INTERVAL;
        }
    }
    CHECK_INTERVAL
}

/// Whether `address` is `held`, and the lease that ends at `deadline` is valid.
fn is_open(
    held: &HashSet<IpAddr>,
    deadline: LeaseInstant,
    now: LeaseInstant,
    address: IpAddr,
) -> bool {
    !now.reached(deadline) && held.contains(&address)
}

fn definitions(holds: &[Hold]) -> Vec<GroupDefinition> {
    holds
        .iter()
        .flat_map(|hold| hold.definitions.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_held_addresses_are_announced_and_only_until_the_deadline() {
        let [vip, released] = [10, 11].map(|host| IpAddr::from([10, 9, 0, host]));
        let held = HashSet::from([vip]);
        let now = LeaseInstant::default();
        let deadline = now + Duration::from_secs(1);
        assert!(is_open(&held, deadline, now, vip));
        assert!(!is_open(&HashSet::new(), deadline, now, vip));
        assert!(!is_open(&held, deadline, now, released));
        assert!(!is_open(&held, deadline, deadline, vip));
    }
}
