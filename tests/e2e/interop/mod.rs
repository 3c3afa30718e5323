//! hamesh on one LAN with routers outside the cluster: keepalived, FRR, and a sender of forged
//! advertisements.
//!
//! The outside router, called the peer, runs on the host `legacy`. No lease fences it, so it may
//! briefly own the VIP together with a director. Two directors never may, and every case checks
//! that.

mod differential;
mod election;
mod files;
mod fixture;
mod handover;
mod hostile;
mod incompatible;
mod inside_lan;
mod lists;
mod namespace;
mod options;
mod start;
mod sync;
mod vmac_addr;

use crate::harness::TestCase;

pub fn cases() -> Vec<TestCase> {
    [
        election::cases(),
        handover::cases(),
        options::cases(),
        incompatible::cases(),
        files::cases(),
        lists::cases(),
        start::cases(),
        sync::cases(),
        vmac_addr::cases(),
        hostile::cases(),
        namespace::cases(),
        differential::cases(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
