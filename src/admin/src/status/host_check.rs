//! Detects host settings that bypass the gate or conflict with it.

use crate::assessment::assess;
use hamesh_config::finding::{Assessor, Finding};
use hamesh_config::{Config, InstanceConfig};
use hamesh_gate::{TABLE_NAME, find_service_addresses, is_mesh_untracked, unfenced_flowtables};
use hamesh_kernel::address::Addresses;
use hamesh_kernel::timer::Timer;
use hamesh_kernel::{link, thread};
use hamesh_node::host::privsep::{self, Request};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

const KEEPALIVED_CONF: &str = "/etc/keepalived/keepalived.conf";
/// The pause between two checks stays within these limits.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
const MAX_INTERVAL: Duration = Duration::from_secs(30);
/// The pause is this many times the duration of a check, which limits the CPU time on a host
/// with many addresses.
const IDLE_RATIO: u32 = 200;
/// The files that distributions load into nftables at boot.
pub const FIREWALL_FILES: [&str; 3] = [
    "/etc/nftables.conf",
    "/etc/sysconfig/nftables.conf",
    "/etc/nftables.nft",
];

/// A setting that the operator should know about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum HostFinding {
    #[error("connections in the nftables flowtable {name} are not fenced")]
    Flowtable { name: String },
    #[error(
        "{interface} has an XDP program or a tc ingress filter. \
         Packets that it redirects or answers are not fenced"
    )]
    IngressProgram { interface: String },
    #[error(
        "the VIP {vip} is also on {device}, so it is unreachable from this host and its \
         containers while another node holds it"
    )]
    VipOnOtherDevice { vip: IpAddr, device: String },
    #[error(
        "the VIP {vip} is a permanent address on {device}, so the routing daemon announces it \
         even without the lease"
    )]
    PermanentAnnouncement { vip: IpAddr, device: String },
    #[error(
        "the VIP {vip} on {device} was not added by hamesh. \
         The gate blocks it without the lease, but it stays and answers once hamesh stops"
    )]
    ForeignVip { vip: IpAddr, device: String },
    #[error(
        "{file} contains a saved copy of hamesh's nftables tables, which can make loading the \
         firewall fail"
    )]
    SavedGate { file: &'static str },
    #[error("source NAT to a VIP has matched mesh packets, so they now bypass connection tracking")]
    MeshTranslated { port: u16 },
    #[error(
        "a Kubernetes Service has the VIP {vip}, so this host and its pods cannot reach that \
         Service while another node holds it"
    )]
    KubernetesService { vip: IpAddr },
    #[error("{}", .0.message)]
    Configuration(Finding),
    #[error("keepalived runs beside hamesh, so a VIP can have two owners")]
    KeepalivedRunning,
    #[error("cannot check this host for settings that bypass fencing: {cause}")]
    CheckFailed { cause: String },
}

impl HostFinding {
    /// The next step for the operator.
    pub fn advice(&self) -> String {
        match self {
            Self::Flowtable { .. } => {
                "The gate needs Linux 5.16 for flowtables, and cannot fence hardware offload. \
                 Make sure that `flow add` skips connections that are translated from or to a VIP"
                    .to_owned()
            }
            Self::IngressProgram { .. } => {
                "Make sure that it passes VIP traffic to the kernel unchanged".to_owned()
            }
            Self::VipOnOtherDevice { device, .. } => {
                format!("Remove it from {device}, or give local clients another address")
            }
            Self::PermanentAnnouncement { device, .. } => {
                format!("Remove it from {device}; hamesh adds it when needed")
            }
            Self::ForeignVip { device, .. } => {
                format!(
                    "Remove it from {device}. If it is this host's own address, remove it from \
                     the configuration"
                )
            }
            Self::SavedGate { .. } => {
                format!("Delete the tables named {TABLE_NAME} from that file")
            }
            Self::MeshTranslated { port } => format!(
                "If peers are unreachable, accept UDP ports {port}-{} in the firewall, in both \
                 directions and in any state",
                port.saturating_add(1)
            ),
            Self::KubernetesService { .. } => {
                "Remove the VIP from the Service. The manual's page on Kubernetes shows how to \
                 serve an ingress on a VIP"
                    .to_owned()
            }
            Self::Configuration(finding) => {
                let advice = finding.advice.as_deref();
                advice
                    .unwrap_or("Correct the file, and run `hamesh reload`")
                    .to_owned()
            }
            Self::KeepalivedRunning => {
                "Stop that process, and run `hamesh migrate` so that keepalived.service controls \
                 hamesh instead"
                    .to_owned()
            }
            Self::CheckFailed { .. } => "See the manual's page on firewalls".to_owned(),
        }
    }
}

/// Starts a thread that checks the host periodically and logs each new finding.
pub fn start(
    config: watch::Receiver<Arc<Config>>,
    output: watch::Sender<BTreeSet<HostFinding>>,
) -> io::Result<()> {
    thread::spawn("host-check", move || run(config, output)).map(drop)
}

async fn run(
    mut config: watch::Receiver<Arc<Config>>,
    output: watch::Sender<BTreeSet<HostFinding>>,
) {
    let mut timer = Timer::default();
    while !output.is_closed() {
        let start = Instant::now();
        let current = config.borrow_and_update().clone();
        let assessed = assess(&current, Assessor::Status).into_iter();
        let mut findings = assessed.map(HostFinding::Configuration).collect();
        if let Err(error) = check(&current, &mut findings).await {
            findings.insert(HostFinding::CheckFailed {
                cause: error.to_string(),
            });
        }
        if would_keepalived_compete(&current) && is_keepalived_running().await {
            findings.insert(HostFinding::KeepalivedRunning);
        }
        // A reload must be able to free the configuration during the sleep.
        drop(current);

        let previous = output.send_replace(findings.clone());
        for finding in findings.difference(&previous) {
            tracing::warn!(%finding, advice = %finding.advice(), "a setting needs attention");
        }

        let pause = (start.elapsed() * IDLE_RATIO).clamp(MIN_INTERVAL, MAX_INTERVAL);
        tokio::select! {
            () = timer.sleep(pause) => {}
            // An operator runs `hamesh status` right after a reload.
            Ok(()) = config.changed() => {}
        }
    }
}

/// Whether a keepalived on this host would probably run the same instances as hamesh.
fn would_keepalived_compete(config: &Config) -> bool {
    if config.uses_keepalived_conf {
        return true;
    }

    // The former file of a merged node is usually still there.
    match hamesh_kernel::files::read_limited(KEEPALIVED_CONF.as_ref()) {
        Ok(text) => !mentioned_vips(&text, &config.vips()).is_empty(),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Selects the `vips` that the `text` of a keepalived.conf mentions outside its comments.
pub fn mentioned_vips(text: &str, vips: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
    let mut mentioned = BTreeSet::new();
    for line in text.lines() {
        // Both `#` and `!` start a comment.
        let code = line.split(['#', '!']).next().unwrap_or_default();
        for word in code.split([' ', '\t', '/', '{', '}']) {
            if let Ok(address) = word.parse::<IpAddr>()
                && vips.contains(&address)
            {
                mentioned.insert(address);
            }
        }
    }

    mentioned
}

async fn is_keepalived_running() -> bool {
    let reply = privsep::call(Request::FindKeepalived).await;
    reply.unwrap_or(false)
}

/// Inspects the firewall, the interfaces and the addresses, and adds the results to `findings`.
///
/// Needs `CAP_NET_ADMIN`. The findings that precede an error are kept.
pub async fn check(
    config: &Config,
    findings: &mut BTreeSet<HostFinding>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (links, addresses) = link::connect()?;

    let is_saved = |file: &&str| {
        privsep::open_file(file.as_ref())
            .and_then(io::read_to_string)
            .is_ok_and(|text| defines_gate(&text))
    };
    for file in FIREWALL_FILES.into_iter().filter(is_saved) {
        findings.insert(HostFinding::SavedGate { file });
    }

    for name in unfenced_flowtables()? {
        findings.insert(HostFinding::Flowtable { name });
    }

    for vip in find_service_addresses(&config.vips())? {
        findings.insert(HostFinding::KubernetesService { vip });
    }

    if is_mesh_untracked()? {
        let port = config.node.address.first().listen.port();
        findings.insert(HostFinding::MeshTranslated { port });
    }

    let interfaces: BTreeSet<&str> = config
        .instances
        .values()
        .flat_map(InstanceConfig::required_interfaces)
        .collect();
    for interface in interfaces {
        if links.has_ingress_program(interface).await? {
            findings.insert(HostFinding::IngressProgram {
                interface: interface.to_owned(),
            });
        }
    }

    check_vip_copies(config, &addresses, findings).await
}

/// Where hamesh itself would add a VIP.
struct Placement<'a> {
    uses_vrrp: bool,
    /// Whether this host is a real server, which may accept the VIP on `lo`.
    is_server: bool,
    devices: Vec<&'a str>,
}

/// Adds a finding for each VIP that is on this host, but that hamesh has not added.
async fn check_vip_copies(
    config: &Config,
    addresses: &Addresses,
    findings: &mut BTreeSet<HostFinding>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let mut placements = BTreeMap::new();
    for instance in config.instances.values() {
        let macvlans = instance.macvlans();
        for entry in instance.entries() {
            let placement = placements.entry(entry.addr()).or_insert(Placement {
                uses_vrrp: instance.uses_vrrp(),
                is_server: instance
                    .local_services
                    .iter()
                    .any(|it| it.vip == entry.addr()),
                devices: Vec::new(),
            });

            placement
                .devices
                .extend(macvlans.iter().map(|device| device.name));
            placement.devices.push(instance.interface_of(entry));
        }
    }

    let vips: Vec<_> = placements.keys().copied().collect();
    let copies = addresses.find_everywhere(&vips).await?;
    for (index, assigned) in copies {
        if assigned.origin.is_own_vip() {
            continue;
        }

        let vip = assigned.vip.address;
        // An error means that the device has just been deleted.
        let Ok(device) = nix::net::if_::if_indextoname(index) else {
            continue;
        };
        let device = device.to_string_lossy().into_owned();

        let placement = &placements[&vip];
        if !placement.uses_vrrp && assigned.lifetime.is_none() {
            findings.insert(HostFinding::PermanentAnnouncement { vip, device });
        } else if placement.devices.contains(&device.as_str()) {
            findings.insert(HostFinding::ForeignVip { vip, device });
        } else if !placement.is_server {
            findings.insert(HostFinding::VipOnOtherDevice { vip, device });
        }
    }

    Ok(())
}

/// Whether the text of an nftables `ruleset` defines a table with the gate's name.
fn defines_gate(ruleset: &str) -> bool {
    ruleset.lines().any(|line| {
        let words: Vec<_> = line.split_whitespace().collect();
        matches!(words[..], ["table", _, TABLE_NAME, "{", ..])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vip_in_a_comment_is_not_mentioned() {
        let vip = |host| IpAddr::from([192, 0, 2, host]);
        let text = "192.0.2.1/24 # 192.0.2.2\n! 192.0.2.3\n{192.0.2.4}\n192.0.2.50";

        let mentioned = mentioned_vips(text, &(1..=5).map(vip).collect());
        assert_eq!(mentioned, [vip(1), vip(4)].into());
    }

    #[test]
    fn only_a_definition_of_the_gate_counts_as_a_saved_copy() {
        assert!(defines_gate(
            "flush ruleset\ntable inet hamesh { # progname hamesh\n}"
        ));
        assert!(!defines_gate(
            "# table inet hamesh {\ntable inet hamesh_ports {\n}"
        ));
    }
}
