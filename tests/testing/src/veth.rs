//! A pair of network namespaces for tests against the running kernel.

use crate::wait::{TIMEOUT, wait_until};
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::process::Command;
use std::thread;
use std::time::Duration;
use tokio::time::timeout;

/// Two network namespaces connected through `eth0`: the local one at 10.9.0.1/24 and its peer at
/// 10.9.0.2/24.
pub struct VethPair {
    local: File,
    peer: File,
}

impl VethPair {
    /// Runs `action` in the peer namespace. Sockets that it opens stay in that namespace.
    pub fn on_peer<T>(&self, action: impl FnOnce() -> T) -> T {
        setns(&self.peer, CloneFlags::CLONE_NEWNET).unwrap();
        let result = action();
        setns(&self.local, CloneFlags::CLONE_NEWNET).unwrap();
        result
    }
}

/// Runs `test` in the local namespace, on a new thread and runtime. The namespaces are anonymous
/// and need no cleanup.
pub fn with_veth_pair(test: impl AsyncFnOnce(VethPair) + Send + 'static) {
    let namespace = || {
        unshare(CloneFlags::CLONE_NEWNET)
            .expect("cannot create a network namespace: run as root or in `unshare -Urnm`");
        ip("link set lo up");
        File::open("/proc/thread-self/ns/net").unwrap()
    };
    let run = move || {
        let (peer, local) = (namespace(), namespace());
        let veth = VethPair { local, peer };
        let (process, descriptor) = (std::process::id(), veth.peer.as_raw_fd());
        ip(&format!(
            "link add eth0 type veth peer name eth0 netns /proc/{process}/fd/{descriptor}"
        ));
        let configure = |last: u8| {
            ip("link set eth0 up");
            ip(&format!("addr add 10.9.0.{last}/24 dev eth0"));
        };
        configure(1);
        veth.on_peer(|| configure(2));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let is_up = || ip_output("link show eth0").contains("state UP");
            wait_until("both ends have carrier", async || {
                is_up() && veth.on_peer(is_up)
            })
            .await;
            timeout(TIMEOUT * 2, test(veth)).await.unwrap();
        });
    };
    if let Err(panic) = thread::spawn(run).join() {
        std::panic::resume_unwind(panic);
    }
}

/// Runs `ip` with the space-separated `arguments`. Panics if it fails.
pub fn ip(arguments: &str) {
    let output = Command::new("ip")
        .args(arguments.split(' '))
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "ip {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Adds an address with a /64 prefix to `eth0`, and waits until packets to it are delivered. Even
/// with `nodad`, the kernel adds the local route later, from a work queue.
pub async fn add_ipv6_address(address: &str) {
    ip(&format!("addr add {address}/64 dev eth0 nodad"));
    let has_route = async || !ip_output(&format!("-6 route show table local {address}")).is_empty();
    wait_until("the address has its local route", has_route).await;
}

/// An address lifetime that outlasts every test.
pub const LONG_LIFETIME: Duration = Duration::from_mins(10);

/// Runs `ip`, and returns its output without padding.
pub fn ip_output(arguments: &str) -> String {
    let output = Command::new("ip")
        .args(arguments.split(' '))
        .output()
        .unwrap();
    String::from_utf8(output.stdout)
        .unwrap()
        .trim()
        .replace("  ", " ")
}
