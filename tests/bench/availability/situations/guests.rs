//! The holder is a virtual machine, whose clocks stop while it is paused.

use super::super::config::{Arbiter, Config, Mesh};
use super::super::site::Site;
use super::{FAULT_DURATION, Situation};
use anyhow::Result;

const STALE_LEASE: &str = "The guest's lease is still valid by its own clock, so it answers until \
                           it has reached another node. The guest is emulated, which prolongs that.";

const GUEST: Config = Config {
    holder_is_guest: true,
    mesh: Mesh::Lan,
    ..Config::DEFAULT
};

pub const SITUATIONS: &[Situation] = &[
    Situation::new(
        "vm-pause",
        "one network; the holder is a QEMU guest, and is paused with its clocks",
        pause_guest,
    )
    .config(GUEST)
    .cpu_bound()
    .cause_of_two_owners(STALE_LEASE),
    Situation::new(
        "tie-vm-pause",
        "tie-breaker, one network; the holder is a QEMU guest, and is paused with its clocks",
        pause_guest,
    )
    .config(Config {
        arbiter: Arbiter::TieBreaker,
        ..GUEST
    })
    .cpu_bound()
    .cause_of_two_owners(STALE_LEASE),
];

fn pause_guest(site: &mut Site) -> Result<()> {
    site.guest()?.pause()?;
    site.keep_fault(FAULT_DURATION)?;
    site.guest()?.resume()
}
