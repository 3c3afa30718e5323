//! The errors of gate operations.

use std::io;
use std::net::IpAddr;

/// The NFLOG group that serves as the lock of a network namespace.
pub(super) const LOCK_GROUP: u16 = 7112;

/// The most devices that Linux attaches to one chain, which is one less than `NFT_NETDEVICE_MAX`.
pub const MAX_CHAIN_DEVICES: usize = 255;

/// Why a gate operation failed. The gate is unchanged unless the variant states otherwise.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum GateError {
    /// Another process holds the lock.
    #[error(
        "another hamesh director runs in this network namespace: \
         NFLOG group {LOCK_GROUP} is in use"
    )]
    Locked,
    /// The kernel does not provide the lock.
    #[error("cannot lock this network namespace: {0}. Run `modprobe nfnetlink_log`")]
    LockUnavailable(io::Error),
    /// The kernel has no nf_tables, and could not load it as a module.
    #[error(
        "cannot fence VIPs: this kernel has no nf_tables, which every director needs. \
         Run `modprobe nf_tables`, or boot a kernel built with CONFIG_NF_TABLES"
    )]
    NoNfTables,
    /// A process that does not hold the lock owns the tables.
    #[error(
        "the nftables table `hamesh` belongs to another process (netlink port {0}). \
         If hamesh is running or restarting, stop it first: `systemctl stop hamesh`"
    )]
    Owned(u32),
    /// The deadline is too near, or arming took too long. In the second case the gate is disarmed.
    #[error("cannot arm the gate: the lease is about to expire or the update took too long")]
    Late,
    /// There is no intact gate to adopt.
    #[error("cannot adopt the gate of the previous process: its tables are missing or damaged")]
    NotFound,
    /// Only guarded addresses can be held.
    #[error("cannot open the gate for {0}: it is not a configured VIP")]
    Unguarded(IpAddr),
    /// A chain would have more than [`MAX_CHAIN_DEVICES`].
    #[error(
        "Linux attaches the gate to at most {MAX_CHAIN_DEVICES} interfaces and virtual MAC \
         devices. Use fewer interfaces, or `virtual_mac` in fewer VIP groups"
    )]
    TooManyDevices,
    /// The kernel rejected a transaction. `request` describes the first rejected part.
    #[error("the kernel rejected {request}: {cause}")]
    Rejected { request: String, cause: io::Error },
    /// A system call failed. A change may or may not have been committed.
    #[error("cannot {operation}: {cause}")]
    Io {
        operation: &'static str,
        cause: io::Error,
    },
}
