//! The daemon process: starts and connects all components, and handles reloads, restarts and
//! shutdown.
//!
//! `lifecycle` is the entry point. It first lets `new_log` complete a pending `recovery`, and then
//! starts the cluster through `cluster_setup`. While the node runs, `reload` applies new
//! configurations, and `takeover` lets a director of a pair continue alone. `restart`, `rejoin` and
//! `listen_address` can each end the process, so that the supervisor starts another.
//!
//! # Threads
//!
//! | Thread | Work |
//! |---|---|
//! | The main thread | Parses configurations, and returns the freed memory to the kernel |
//! | `lifecycle` | Startup, signals and shutdown |
//! | `lease` (real-time) | Director, voter, grantor, lease port, gate, VRRP sockets |
//! | `netlink` (real-time) | Addresses, routes and devices; link monitoring |
//! | One tokio worker | Raft, the mesh, gossip, membership |
//! | `raft-store` | Writes the Raft log, repeats failed writes, and tests the disk |
//! | `checks`, `ipvs` | The health checks of real servers; the IPVS reconciler |
//! | `track`, `bfd` | The modules of these names |
//! | `ipvs-resync`, `ipvs-replay` | Replay IPVS connections to the sync daemon and to peers |
//! | `pools` | Resolves real servers, and ends their drains; starts with the first service |
//! | `mail` | Sends notifications by SMTP |
//! | `admin`, `http` | Requests on the admin socket and on TCP; reloads and rollouts; address changes |
//! | `render-*` | Build the expensive responses, each with at most a quarter of a CPU |
//! | `history` | Records, stores and replicates events; samples this node's problems |
//! | `host-check` | Detects host settings that bypass the gate |
//! | `resolve` | Looks up a member's host name, and exits |
//! | `log` | Writes queued log lines |
//!
//! The lease thread only blocks to change the gate and to write small files in `/run`. It has its
//! own allocator arena, which another thread locks only to free an object or to trim it.
//!
//! # Memory
//!
//! If `RLIMIT_MEMLOCK` is unlimited, as in `hamesh.service`, the daemon locks each page on first
//! use. The kernel does not discard locked pages, so [`hamesh_kernel::memory`] unlocks the main
//! thread's heap while it trims it. The other heaps keep their free pages. Give work that needs a
//! lot of temporary memory to [`hamesh_kernel::main_thread`].
//!
//! The supervisor locks the whole program, so that no failover waits for a disk to read it.
//!
//! The daemon uses no transparent huge pages, which would fill the trimmed heap and the stacks.

pub mod backup;
mod candidate;
mod cluster_setup;
pub mod data_dir;
mod error;
mod exit;
pub mod format_check;
mod lifecycle;
pub mod listen_address;
pub mod logging;
mod new_log;
mod ports;
mod readiness;
pub(crate) mod recovery;
mod rejoin;
mod reload;
pub(crate) mod restart;
pub(crate) mod signals;
mod takeover;

pub use error::{DaemonError, TRANSIENT_EXIT_CODE};
pub use lifecycle::run;
