//! Named network namespaces, as created by `ip netns add` (`ip-netns(8)`).

use hamesh_model::text::quote;
use nix::sched::{CloneFlags, setns};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;

/// A network namespace cannot be entered.
#[derive(Debug, thiserror::Error)]
pub enum NamespaceError {
    /// `/run/netns` has no such entry.
    #[error(
        "the network namespace `{0}` does not exist. Create it with `ip netns add {name}`, or remove \
         `net_namespace`",
        name = quote(.0)
    )]
    Missing(String),
    /// The process lacks `CAP_SYS_ADMIN`, or a sandbox forbids `setns(2)`.
    #[error(
        "cannot enter the network namespace `{0}`: permission denied. Run hamesh as root, or \
         start it in that namespace with `NetworkNamespacePath=/run/netns/{0}` in its unit"
    )]
    NotPermitted(String),
    /// Any other cause, for example an entry that is not a namespace.
    #[error(
        "cannot enter the network namespace `{0}`: {1}. Check it with `ip netns exec {name} true`",
        name = quote(.0)
    )]
    Other(String, io::Error),
}

/// Moves the calling thread into the namespace `name`. Threads and processes that it starts later
/// inherit it.
///
/// Does nothing, and needs no privileges, if there is no name or the thread is already in that
/// namespace.
pub fn enter(name: Option<&str>) -> Result<(), NamespaceError> {
    let Some(name) = name else {
        return Ok(());
    };
    if is_current(name) {
        return Ok(());
    }

    let result = File::open(path(name)).and_then(|file| Ok(setns(file, CloneFlags::CLONE_NEWNET)?));
    result.map_err(|error| match error.raw_os_error() {
        Some(libc::ENOENT) => NamespaceError::Missing(name.to_owned()),
        Some(libc::EPERM | libc::EACCES) => NamespaceError::NotPermitted(name.to_owned()),
        _ => NamespaceError::Other(name.to_owned(), error),
    })
}

/// Returns true if `name` exists and the calling thread is in that namespace.
pub fn is_current(name: &str) -> bool {
    let Ok(named) = fs::metadata(path(name)) else {
        return false;
    };
    let Ok(current) = fs::metadata("/proc/thread-self/ns/net") else {
        return false;
    };

    // The device and inode numbers identify a namespace (`namespaces(7)`).
    named.dev() == current.dev() && named.ino() == current.ino()
}

fn path(name: &str) -> String {
    format!("/run/netns/{name}")
}
