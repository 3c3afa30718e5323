//! The files of the BGP recipe, and the routing daemons that load them.

use crate::cluster::edit;
use crate::frr;
use crate::host::{Host, Process, find_program};
use anyhow::{Context, Result};
use std::fmt;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

/// The addresses of the recipe's routed VIP group `db`.
pub const ROUTED_VIPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 10)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xf, 0, 0, 0, 0, 0x10)),
];
/// The addresses of the recipe's anycast VIP group `web`.
pub const ANYCAST_VIPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 20)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xf, 0, 0, 0, 0, 0x20)),
];

const TRACK_SCRIPTS: [&str; 2] = ["bgp-established", "bgp-upstream"];
/// The subnets and the AS number of rack N.
const RACK_PATTERNS: [&str; 3] = ["10.0.N.", "2001:db8:N:", "6510N"];
/// The subnets between rack N and the spine.
const UPLINK_PATTERNS: [&str; 2] = ["10.255.N.", "2001:db8:ff:N:"];
/// The routing daemons and the tracking script share their CPUs with all other tests, and would
/// time out behind them.
const ROUTING_NICENESS: i32 = -15;

/// The BGP speaker on the directors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RoutingDaemon {
    /// FRRouting.
    Frr,
    /// BIRD 2.
    Bird,
}

impl fmt::Display for RoutingDaemon {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Frr => "frr",
            Self::Bird => "bird",
        })
    }
}

/// The recipe in a source tree. Its files are written for rack 1.
#[derive(Clone, Debug)]
pub struct Recipe {
    dir: PathBuf,
}

impl Recipe {
    /// `repository` is the root of the source tree.
    #[must_use]
    pub fn new(repository: &Path) -> Self {
        Self {
            dir: repository.join("deploy/examples/bgp"),
        }
    }

    /// Installs the tracking scripts in `dir`, and returns a `cluster.toml` that runs them there.
    pub(super) fn install_cluster_toml(&self, dir: &Path) -> Result<String> {
        for script in TRACK_SCRIPTS {
            fs::copy(self.dir.join(script), dir.join(script)).context(script)?;
        }

        let prefix = format!(
            r#"/usr/bin/nice", "-n", "{ROUTING_NICENESS}", "{}"#,
            dir.display()
        );
        let text = self.read("cluster.toml")?;
        Ok(edit(&text, "/usr/local/sbin", &prefix))
    }

    /// Fails unless the director has a BGP session and an upstream route for both families.
    pub(super) fn check_sessions(&self, director: &Host) -> Result<()> {
        for script in TRACK_SCRIPTS {
            director.bash(&format!(
                "sh '{}' ipv4 ipv6",
                self.dir.join(script).display()
            ))?;
        }
        Ok(())
    }

    pub(super) fn apply_sysctls(&self, host: &Host, file: &str) -> Result<()> {
        host.bash(&format!(
            "sysctl --load='{}'",
            self.dir.join(file).display()
        ))
        .map(drop)
    }

    /// `subnet` replaces the 255 in the addresses of the links to the racks.
    pub(super) fn start_spine(&self, host: &Host, subnet: u8) -> Result<Vec<Process>> {
        let text = self.read("spine.conf")?;
        let text = edit(&text, "router-id 198.51.100.1", "router-id 10.255.1.1");
        let text = edit(&text, "10.255.", &format!("10.{subnet}."));
        let configuration = edit(&text, "db8:ff:", &format!("db8:{subnet:x}:"));

        self.apply_sysctls(host, "60-router.conf")?;
        prioritise(|| frr::start_bgp(host, &configuration))
    }

    pub(super) fn start_rack_router(&self, host: &Host, rack: u8) -> Result<Vec<Process>> {
        let text = self.read_for_rack("rack-router.conf", rack)?;
        let configuration = renumber(text, &UPLINK_PATTERNS, rack);
        prioritise(|| frr::start_bgp(host, &configuration))
    }

    pub(super) fn start_director(
        &self,
        host: &Host,
        rack: u8,
        daemon: RoutingDaemon,
    ) -> Result<Vec<Process>> {
        prioritise(|| match daemon {
            RoutingDaemon::Frr => frr::start_bgp(host, &self.read_for_rack("frr.conf", rack)?),
            RoutingDaemon::Bird => Ok(vec![start_bird(
                host,
                &self.read_for_rack("bird.conf", rack)?,
            )?]),
        })
    }

    fn read(&self, file: &str) -> Result<String> {
        let path = self.dir.join(file);
        fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))
    }

    /// Replaces the subnets and the AS number of rack 1.
    fn read_for_rack(&self, file: &str, rack: u8) -> Result<String> {
        Ok(renumber(self.read(file)?, &RACK_PATTERNS, rack))
    }
}

/// Replaces each of `patterns` for rack 1 with that for `rack`. `N` stands for the number.
fn renumber(mut text: String, patterns: &[&str], rack: u8) -> String {
    for pattern in patterns {
        let [old, new] = [1, rack].map(|number| pattern.replace('N', &number.to_string()));
        text = edit(&text, &old, &new);
    }
    text
}

fn start_bird(host: &Host, configuration: &str) -> Result<Process> {
    let program = find_program("bird").context("BIRD is not installed")?;
    let file = host.dir().join("bird.conf");
    fs::create_dir_all(host.dir().join("run/bird"))?;
    fs::write(&file, format!("{configuration}log stderr all;\n"))?;
    host.start(
        "bird",
        &program,
        &["-f".into(), "-c".into(), file.into()],
        &[],
    )
}

/// Runs `start` on a thread whose niceness all new processes inherit.
fn prioritise(start: impl FnOnce() -> Result<Vec<Process>> + Send) -> Result<Vec<Process>> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            // Linux keeps the niceness per thread. Without CAP_SYS_NICE, the daemons run at normal
            // priority.
            rustix::process::setpriority_process(None, ROUTING_NICENESS).ok();
            start()
        });
        thread.join().ok().context("a lab thread panicked")?
    })
}
