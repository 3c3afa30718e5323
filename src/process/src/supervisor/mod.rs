//! The supervisor: the root process of `hamesh run`, whose child is the daemon.
//!
//! It restarts a daemon that dies or hangs. If the lease ends meanwhile, it removes the addresses,
//! routes and rules, and runs the BACKUP notifications. It also performs the daemon's
//! [privileged operations](hamesh_node::host::privsep), which include starting all scripts. It
//! reads from no network socket, but keeps the daemon's `ports` bound, and keeps the netlink socket
//! that protects the gate (`gate_socket`).
//!
//! `monitor` makes the decisions, and the main loop in `lifecycle` carries them out. `requests`
//! serves the daemon within the limits of `policy`, which only root or one of the allowed
//! `revisions` can change. The main loop and the requests share `state`.

mod files;
mod gate_socket;
mod inbox;
mod inherited;
mod lifecycle;
mod monitor;
mod policy;
mod ports;
mod requests;
mod resource_requests;
mod revisions;
mod state;
mod systemd;
mod upgrade;

pub use lifecycle::run;
pub use systemd::report_ready;
