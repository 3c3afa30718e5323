//! Detects whether the running kernel can do the IPVS part of a benchmark.

use hamesh_kernel::ipvs::Ipvs;
use hamesh_lab::cluster::Cluster;
use hamesh_lab::host::Netns;

/// Whether the kernel has IPVS and this process may use it.
pub fn is_available() -> bool {
    Netns::new()
        .and_then(|netns| netns.run(|| Ok(Ipvs::open()?.services()?)))
        .is_ok()
}

/// Makes the daemons of a configured cluster run with `--no-ipvs`, unless IPVS is available.
pub fn use_if_available(cluster: Cluster) -> Cluster {
    if is_available() {
        cluster
    } else {
        cluster.without_ipvs()
    }
}

/// A remark for the name of a measurement that lacks IPVS or runs under emulation.
pub fn remark() -> &'static str {
    match (hamesh_lab::vm::is_guest(), is_available()) {
        (true, _) => " (VM)",
        (false, true) => "",
        (false, false) => " (no IPVS)",
    }
}
