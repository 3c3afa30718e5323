//! Helpers shared by the unit tests of several crates.

mod config;
pub mod golden;
pub mod ipvs;
mod property;
pub mod status;
pub mod veth;
mod wait;

pub use config::resolve_config;
pub use property::proptest_config;
pub use wait::{TIMEOUT, wait_until};

/// Runs the ignored test `name` of this executable with only the capabilities that the systemd unit
/// grants. Panics unless it passes.
pub fn run_with_unit_capabilities(name: &str) {
    let unit = include_str!("../../../deploy/sandbox.conf");
    let capabilities: Vec<_> = unit
        .lines()
        .find_map(|line| line.strip_prefix("CapabilityBoundingSet="))
        .expect("the unit limits its capabilities")
        .split(' ')
        .map(|name| name.replace("CAP_", "+").to_lowercase())
        .collect();

    let output = std::process::Command::new("setpriv")
        .arg(format!("--bounding-set=-all,{}", capabilities.join(",")))
        .arg(std::env::current_exe().expect("/proc is mounted"))
        .args(["--ignored", "--exact", name])
        .output()
        .expect("setpriv is in util-linux");

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && stdout.contains("1 passed"),
        "{stdout}"
    );
}
