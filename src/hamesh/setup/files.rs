//! Generates `hamesh.toml` and `cluster.toml`, and compares existing files with the command's
//! arguments.
//!
//! An existing file is never replaced. At most, `hamesh.toml` receives the cluster's lease.

use super::client_check::CheckUrl;
use super::host::{Detected, Overrides};
use anyhow::{Context, Result, bail, ensure};
use hamesh_config::sections::has_lease_section;
use hamesh_config::{
    AUTO_INTERFACE, Config, InstanceConfig, LeaseProfile, Loader, TrackTarget, longest_vrrp_gap,
};
use hamesh_kernel::files::{PRIVATE_MODE, PUBLIC_MODE, read_limited, write_atomically};
use hamesh_mesh::join::JoinToken;
use hamesh_trust::trusted_path;
use ipnet::IpNet;
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use toml::Value;
use toml_edit::DocumentMut;

/// The file that the systemd unit reads, and the default of `--config`.
pub const NODE_FILE: &str = "/etc/hamesh/hamesh.toml";
/// The file that a generated [`NODE_FILE`] refers to.
pub const CLUSTER_FILE: &str = "/etc/hamesh/cluster.toml";

/// The source of a node's VIPs.
#[derive(Clone, Copy)]
pub enum VipSource<'a> {
    /// A witness has no VIPs.
    None,
    ClusterFile,
    Keepalived {
        /// The `keepalived.conf`.
        path: &'a Path,
        /// The ID that selects the file's `@` lines.
        id: Option<&'a str>,
    },
}

/// A node's configuration file, which may not have been written yet. Its `cluster.toml` may be
/// missing.
pub struct NodeFile {
    path: PathBuf,
    pub config: Config,
    contents: Contents,
}

/// The text of a [`NodeFile`].
enum Contents {
    /// The file exists, and needs no change.
    Saved,
    /// The file does not exist, and will have this text.
    Draft(String),
    /// The file exists. This text, which has a new lease, will replace it.
    Edited(String),
}

impl NodeFile {
    /// Loads [`NODE_FILE`] if it exists. Fails if it contradicts `overrides`.
    pub fn load(overrides: &Overrides) -> Result<Option<Self>> {
        Self::load_from(NODE_FILE.into(), overrides)
    }

    /// As [`Self::load`], for another file.
    pub fn load_from(path: PathBuf, overrides: &Overrides) -> Result<Option<Self>> {
        if !path.exists() {
            return Ok(None);
        }

        let config = Loader::new(&path).allow_missing_cluster_file().load()?;
        check_overrides(&path, &config, overrides)?;
        Ok(Some(Self::existing(path, config)))
    }

    /// Describes the file at `path`, from which `config` was loaded.
    pub fn existing(path: PathBuf, config: Config) -> Self {
        Self {
            path,
            config,
            contents: Contents::Saved,
        }
    }

    /// Generates and validates [`NODE_FILE`], without writing it.
    pub fn draft(node: &Detected, source: VipSource<'_>) -> Result<Self> {
        Self::from_text(NODE_FILE.into(), node_toml(node, source))
    }

    /// Validates `text` as a draft of the file at `path`.
    pub(super) fn from_text(path: PathBuf, text: String) -> Result<Self> {
        Ok(Self {
            config: Loader::new(&path)
                .draft(&text)
                .allow_missing_cluster_file()
                .load()?,
            path,
            contents: Contents::Draft(text),
        })
    }

    /// Returns the text that [`Self::save`] will create the file with, or `None` if it exists.
    pub fn draft_text(&self) -> Option<&str> {
        match &self.contents {
            Contents::Draft(text) => Some(text),
            Contents::Saved | Contents::Edited(_) => None,
        }
    }

    /// Loads the configuration again, and adds warnings about scripts that would stop working.
    pub fn scan_scripts(&mut self) -> Result<()> {
        let mut loader = Loader::new(&self.path).allow_missing_cluster_file();
        if let Some(text) = self.draft_text() {
            loader = loader.draft(text);
        }

        self.config = loader.scan_scripts().load()?;
        Ok(())
    }

    /// Gives the node that founds a cluster the lease for the timers of its `keepalived.conf`,
    /// without writing the file. A lease that the operator has set is kept.
    pub fn derive_lease(&mut self, is_member: bool) -> Result<()> {
        if !self.config.uses_keepalived_conf || has_lease_section(&self.read_text()?) {
            return Ok(());
        }

        let lease = LeaseProfile::for_vrrp_gap(longest_vrrp_gap(&self.config.instances));
        self.set_lease(lease.ttl, is_member)
    }

    /// Gives a node that joins with `token` the lease of its cluster, without writing the file.
    pub fn adopt_lease(&mut self, token: &JoinToken, is_member: bool) -> Result<()> {
        match token.lease_ttl {
            Some(ttl) => self.set_lease(ttl, is_member),
            None => Ok(()),
        }
    }

    /// Sets `lease.ttl`, unless the node has that duration or takes its lease from `cluster.toml`.
    ///
    /// The existing file of a member is kept, so that repeating a command never changes a lease.
    fn set_lease(&mut self, ttl: Duration, is_member: bool) -> Result<()> {
        let is_set_up = is_member && self.draft_text().is_none();
        let is_in_cluster_file = self.config.cluster_text().is_some_and(has_lease_section);
        if is_set_up || is_in_cluster_file || ttl == self.config.lease.ttl {
            return Ok(());
        }

        let Ok(lease) = LeaseProfile::with_ttl(ttl) else {
            bail!("cannot use a lease of {ttl:?}, which is too short. Create a new token");
        };
        self.config.lease = lease;

        let mut document: DocumentMut = self.read_text()?.parse()?;
        let section = document.entry("lease").or_insert_with(toml_edit::table);
        section["ttl"] = toml_edit::value(humantime::format_duration(ttl).to_string());

        self.contents = match self.contents {
            Contents::Draft(_) => Contents::Draft(document.to_string()),
            Contents::Saved | Contents::Edited(_) => Contents::Edited(document.to_string()),
        };
        Ok(())
    }

    fn read_text(&self) -> Result<String> {
        match &self.contents {
            Contents::Draft(text) | Contents::Edited(text) => Ok(text.clone()),
            Contents::Saved => read(&self.path),
        }
    }

    /// Writes the file if it is a draft, or has received a lease.
    pub fn save(&self) -> Result<()> {
        match &self.contents {
            Contents::Saved => Ok(()),
            Contents::Draft(text) => write(&self.path, text),
            Contents::Edited(text) => self.save_lease(text),
        }
    }

    /// Replaces the existing file with `text`, and reports its new lease.
    fn save_lease(&self, text: &str) -> Result<()> {
        let path = self.path.display();
        let ttl = self.config.lease.ttl;
        rewrite(&self.path, text).with_context(|| {
            format!(
                "set `ttl = \"{ttl:?}\"` under [lease] in {path} and run the command again, \
                 because hamesh cannot write that file"
            )
        })?;
        println!("set the cluster's lease of {ttl:?} in {path}; keep its [lease] section");
        Ok(())
    }
}

/// The `keepalived.conf` from which a node takes its VIPs.
pub struct KeepalivedSource {
    pub path: PathBuf,
    /// The ID that selects the file's `@` lines.
    pub id: Option<String>,
}

/// Returns `keepalived_config` and `keepalived_id` of the existing `node_file`, if it uses a
/// `keepalived.conf`.
pub fn configured_keepalived(node_file: &Path) -> Result<Option<KeepalivedSource>> {
    let file: toml::Table = read(node_file)?.parse()?;
    let value = |key| file.get("node")?.get(key)?.as_str();

    let Some(path) = value("keepalived_config") else {
        return Ok(None);
    };
    let path = node_file.with_file_name("").join(path);
    let id = value("keepalived_id").map(str::to_owned);
    Ok(Some(KeepalivedSource { path, id }))
}

/// Writes a generated file atomically, and creates its directory. Every user can read it, because
/// an unprivileged witness must.
pub fn write(path: &Path, text: &str) -> Result<()> {
    write_with_mode(path, text, PUBLIC_MODE)
}

/// Like [`write()`], for a `cluster.toml`. Only its owner can read it, because it can hold
/// passwords.
pub fn write_cluster_file(path: &Path, text: &str) -> Result<()> {
    write_with_mode(path, text, PRIVATE_MODE)
}

/// Like [`write()`], for a copy of a file that had the permission bits `mode`.
pub fn write_with_mode(path: &Path, text: &str, mode: u32) -> Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
    }

    let path = trusted_path::resolve_new(path)
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(write_atomically(&path, text.as_bytes(), mode)?)
}

/// Reads a configuration file. An error names its path.
pub fn read(path: &Path) -> Result<String> {
    read_limited(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Replaces the contents of the file at `path`, and keeps its mode.
pub fn rewrite(path: &Path, text: &str) -> Result<()> {
    write_with_mode(path, text, fs::metadata(path)?.permissions().mode())
}

/// Generates a `hamesh.toml`.
pub fn node_toml(node: &Detected, source: VipSource<'_>) -> String {
    let listen = match node.second_link {
        Some(second) => Value::from(vec![node.listen.to_string(), second.to_string()]),
        None => Value::from(node.listen.to_string()),
    };
    let mut keys = vec![
        ("name", Value::from(node.name.as_str())),
        ("listen", listen),
    ];
    if let Some(rack) = &node.rack {
        keys.push(("rack", rack.as_str().into()));
    }

    match source {
        VipSource::None => keys.push(("role", "witness".into())),
        VipSource::ClusterFile => {
            keys.extend([
                ("interface", node.interface.as_str().into()),
                ("cluster", "cluster.toml".into()),
            ]);
        }
        VipSource::Keepalived { path, id } => {
            keys.push(("keepalived_config", path.display().to_string().into()));
            if let Some(id) = id {
                keys.push(("keepalived_id", id.into()));
            }
        }
    }

    let mut text = schema_line("hamesh") + "# The settings of this node.\n[node]\n";
    for (key, value) in keys {
        text += &format!("{key} = {value}\n");
    }
    text
}

/// Generates a `cluster.toml` in which every director can hold `vips`.
///
/// A virtual router has one address family, so a mixed list becomes the two groups `main` and
/// `main6`. With `kubernetes_port`, each prefers the nodes whose API server is ready. A node
/// that lacks one of the `processes` is in FAULT.
pub fn cluster_toml(
    vips: &[IpNet],
    vrid: Option<u8>,
    kubernetes_port: Option<u16>,
    processes: &[String],
    client_checks: &[CheckUrl],
) -> String {
    let mut trackers = Vec::new();
    for process in processes {
        trackers.push(format!("{{ process = {} }}", Value::from(process.as_str())));
    }
    // A weight instead of FAULT, because kubeadm needs the VIP before any API server is ready.
    if let Some(port) = kubernetes_port {
        trackers.push(format!(
            "{{ check = {{ https = {{ path = \"/readyz\" }}, port = {port}, \
             interval = \"1s\", fall = 2 }}, weight = -60 }}"
        ));
    }

    let (v4, v6): (Vec<&IpNet>, Vec<_>) = vips.iter().partition(|vip| vip.addr().is_ipv4());
    let families = [v4, v6]
        .into_iter()
        .filter(|addresses| !addresses.is_empty());

    let mut text = schema_line("cluster");
    text += "# VIPs and services. Change it on all nodes with `hamesh config edit`.\n";
    for (name, addresses) in ["main", "main6"].into_iter().zip(families) {
        let vrid = vrid.unwrap_or_else(|| default_vrid(addresses[0].addr()));
        let hosts: Vec<_> = addresses.iter().map(|net| net.addr()).collect();
        let checks = client_checks.iter().filter_map(|url| url.to_toml(&hosts));
        let checks: Vec<_> = checks.collect();

        let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
        let addresses = Value::from(addresses);
        text += &format!(
            "\n[vip.{name}]\n\
             interface = \"{AUTO_INTERFACE}\"\n\
             vrid = {vrid}\n\
             addresses = {addresses}\n"
        );
        if !trackers.is_empty() {
            text += &format!("track = [{}]\n", trackers.join(", "));
        }
        if !checks.is_empty() {
            text += &format!("client_check = [{}]\n", checks.join(", "));
        }
    }

    text
}

/// Derives a VRID from the last byte of `vip`, so that clusters in one /24 have different VRIDs. 0
/// is not a valid VRID, and becomes 255.
fn default_vrid(vip: IpAddr) -> u8 {
    let last = match vip {
        IpAddr::V4(v4) => v4.octets()[3],
        IpAddr::V6(v6) => v6.octets()[15],
    };
    if last == 0 { u8::MAX } else { last }
}

/// Fails if an option on the command line contradicts `config`, which was loaded from `path`.
fn check_overrides(path: &Path, config: &Config, overrides: &Overrides) -> Result<()> {
    let node = &config.node;
    let uses_interface = |name: &String| {
        node.interface.as_ref() == Some(name)
            || config
                .instances
                .values()
                .any(|group| group.interface == *name)
    };

    let listen = node.address.first().listen;
    let conflict = if let Some(name) = &overrides.node_name
        && *name != node.name
    {
        format!("names this node {}, not {name}", node.name)
    } else if let Some(address) = overrides.address
        && address != listen
    {
        format!("has the address {listen}, not {address}")
    } else if let Some(interface) = &overrides.interface
        && !uses_interface(interface)
    {
        format!("does not use the interface {interface}")
    } else if let Some(rack) = &overrides.rack
        && *rack != node.rack
    {
        format!("has the rack {}, not {rack}", node.rack)
    } else {
        return Ok(());
    };

    bail!(
        "{} {conflict}. Omit the option, or edit the file. Nothing was changed",
        path.display()
    )
}

/// Fails unless `config` has each of `vips`, in a group with `vrid` if that is given, which tracks
/// the `processes`.
pub fn check_vips(
    config: &Config,
    vips: &[IpNet],
    vrid: Option<u8>,
    processes: &[String],
) -> Result<()> {
    let advice =
        "Omit the option, or edit the configuration and run `hamesh reload`. Nothing was changed";

    for vip in vips {
        let has_vip =
            |group: &&InstanceConfig| group.all_addresses().any(|address| address == *vip);
        let group = config.instances.values().find(has_vip);
        let group = group.with_context(|| {
            format!("the existing configuration does not have the VIP {vip}. {advice}")
        })?;

        ensure!(
            vrid.is_none_or(|vrid| vrid == group.vrid),
            "{vip} is configured with VRID {}. {advice}",
            group.vrid
        );

        for name in processes {
            let is_tracked = group.track.iter().any(|track| {
                matches!(&track.target, TrackTarget::Process(process) if process.command[0] == *name)
            });
            ensure!(
                is_tracked,
                "{vip} does not track the process {name}. {advice}"
            );
        }
    }

    Ok(())
}

/// The comment with which an editor finds the JSON Schema of the file `name`.toml.
fn schema_line(name: &str) -> String {
    format!("#:schema /usr/share/hamesh/schema/{name}.schema.json\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_config::{ClusterConfig, MemoryFiles, NodeConfig};
    use hamesh_director::InstanceChange;
    use hamesh_state::command::{ClusterId, Role};

    fn nets(texts: &[&str]) -> Vec<IpNet> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn generate(vips: &[&str], vrid: Option<u8>) -> Config {
        let node = Detected {
            name: "lb1".into(),
            listen: "10.0.0.11:7112".parse().unwrap(),
            second_link: None,
            interface: "ens5".into(),
            rack: Some("r1".into()),
        };
        let files = [
            (NODE_FILE, node_toml(&node, VipSource::ClusterFile)),
            (
                CLUSTER_FILE,
                cluster_toml(&nets(vips), vrid, Some(6443), &["haproxy".into()], &[]),
            ),
        ];
        Loader::new(Path::new(NODE_FILE))
            .files(MemoryFiles::from_iter(files))
            .load()
            .unwrap()
    }

    #[test]
    fn generated_files_let_the_node_hold_each_family_on_its_own_interface() {
        let config = generate(
            &["2001:db8::100/64", "10.0.0.100/24", "10.0.0.101/24"],
            None,
        );
        let groups = config.instances.iter().map(|(name, group)| {
            (
                name.as_str(),
                group.interface.as_str(),
                group.vrid,
                group.addresses.len(),
                group.priority,
            )
        });
        let expected = [
            ("main", "ens5", 100, 2, Some(100)),
            ("main6", "ens5", 255, 1, Some(100)),
        ];
        assert_eq!(groups.collect::<Vec<_>>(), expected);
        assert_eq!(config.warnings, []);
    }

    const SLOW_TTL: Duration = Duration::from_millis(6400);

    /// A director's files in a temporary directory.
    struct Director(tempfile::TempDir);

    impl Director {
        /// `node` is appended to `hamesh.toml`. The keepalived.conf has `advert_int 3`.
        fn new(node: &str, cluster: &str) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let node = format!(
                "# A comment.\n[node]\nname = 'lb1'\nlisten = '10.0.0.11:7112'\n\
                 cluster = 'cluster.toml'\nkeepalived_config = 'k.conf'\n{node}"
            );
            let conf = "vrrp_instance web {\ninterface eth0\nvirtual_router_id 1\nadvert_int 3\n\
                        virtual_ipaddress {\n10.0.0.1\n}\n}\n";

            fs::write(dir.path().join("hamesh.toml"), node).unwrap();
            fs::write(dir.path().join("cluster.toml"), cluster).unwrap();
            fs::write(dir.path().join("k.conf"), conf).unwrap();
            Self(dir)
        }

        fn load(&self) -> NodeFile {
            let path = self.0.path().join("hamesh.toml");
            let config = hamesh_config::load(&path).unwrap();
            NodeFile::existing(path, config)
        }

        /// Applies `change` and saves the file. Returns the lease with which the daemon would start.
        fn ttl_after(&self, change: impl FnOnce(&mut NodeFile) -> Result<()>) -> Duration {
            let mut file = self.load();
            change(&mut file).unwrap();
            file.save().unwrap();

            let saved = self.load();
            assert_eq!(saved.config.lease, file.config.lease);
            assert!(saved.read_text().unwrap().starts_with("# A comment."));
            saved.config.lease.ttl
        }
    }

    fn token_with_lease(ttl: Duration) -> JoinToken {
        let token = JoinToken::generate(Role::Director, ClusterId(1), Vec::new(), Vec::new());
        JoinToken {
            lease_ttl: Some(ttl),
            ..token.unwrap()
        }
    }

    #[test]
    fn slow_timers_lengthen_the_lease_only_at_the_founding() {
        let director = Director::new("", "");
        let ttl = director.ttl_after(|file| file.derive_lease(true));
        assert_eq!(ttl, LeaseProfile::default().ttl);

        let ttl = director.ttl_after(|file| file.derive_lease(false));
        assert_eq!(ttl, SLOW_TTL);
    }

    #[test]
    fn founding_keeps_a_lease_that_the_operator_has_set() {
        let lease = "[lease]\nttl = '1s'\n";
        for (node, cluster) in [(lease, ""), ("", lease)] {
            let ttl = Director::new(node, cluster).ttl_after(|file| file.derive_lease(false));
            assert_eq!(ttl, Duration::from_secs(1));
        }
    }

    #[test]
    fn joining_node_adopts_the_lease_of_the_token() {
        for node in ["", "[lease]\nttl = '5s'\n"] {
            for ttl in [1000, 1400, 8000].map(Duration::from_millis) {
                let token = token_with_lease(ttl);
                let director = Director::new(node, "");
                assert_eq!(
                    director.ttl_after(|file| file.adopt_lease(&token, false)),
                    ttl
                );
            }
        }
    }

    #[test]
    fn token_changes_no_lease_of_a_member_or_a_cluster_file() {
        let token = token_with_lease(SLOW_TTL);

        let member = Director::new("", "");
        let ttl = member.ttl_after(|file| file.adopt_lease(&token, true));
        assert_eq!(ttl, LeaseProfile::default().ttl);

        let joiner = Director::new("", "[lease]\nprofile = 'dedicated'\n");
        let ttl = joiner.ttl_after(|file| file.adopt_lease(&token, false));
        assert_eq!(ttl, Duration::from_secs(1));
    }

    #[test]
    fn draft_of_a_witness_adopts_the_lease_after_an_interrupted_join() {
        let text = "[node]\nname = 'w'\nlisten = '10.0.0.13:7112'\nrole = 'witness'\n";
        let mut file = NodeFile::from_text(NODE_FILE.into(), text.to_owned()).unwrap();
        file.adopt_lease(&token_with_lease(SLOW_TTL), true).unwrap();

        let draft = file.draft_text().unwrap().to_owned();
        let saved = NodeFile::from_text(NODE_FILE.into(), draft).unwrap();
        assert_eq!(saved.config.lease.ttl, SLOW_TTL);
    }

    #[test]
    fn recipes_keep_the_group_of_the_quick_start() {
        let node = NodeConfig::new("lb1", "10.0.0.11:7112".parse().unwrap());
        let generated = InstanceConfig {
            interface: "eth0".into(),
            ..generate(&["10.0.0.100/24"], None).instances["main"].clone()
        };
        for recipe in [
            "ansible",
            "haproxy",
            "lvs-direct-routing",
            "mariadb",
            "nginx",
        ] {
            let file = format!(
                "{}/deploy/examples/{recipe}/cluster.toml",
                env!("CARGO_MANIFEST_DIR")
            );
            let config = ClusterConfig::from_toml(&fs::read_to_string(file).unwrap())
                .unwrap()
                .resolve(&node)
                .unwrap();
            let change = config
                .instances
                .get("main")
                .map(|main| InstanceChange::between(&generated, main));
            assert_eq!(change, Some(InstanceChange::InPlace), "{recipe}");
        }
    }

    #[test]
    fn arguments_that_differ_from_the_files_are_refused() {
        let config = generate(&["10.0.0.100/24"], Some(7));
        let same = Overrides {
            node_name: Some("lb1".into()),
            address: Some(config.node.address.first().listen),
            interface: Some("ens5".into()),
            rack: Some("r1".into()),
        };
        check_overrides(Path::new(NODE_FILE), &config, &same).unwrap();
        for (overrides, message) in [
            (
                Overrides {
                    node_name: Some("lb2".into()),
                    ..same.clone()
                },
                "lb1, not lb2",
            ),
            (
                Overrides {
                    rack: Some("r2".into()),
                    ..same.clone()
                },
                "r1, not r2",
            ),
            (
                Overrides {
                    address: "10.0.0.11:8000".parse().ok(),
                    ..same.clone()
                },
                "not 10.0.0.11:8000",
            ),
            (
                Overrides {
                    interface: Some("eth0".into()),
                    ..same
                },
                "interface eth0",
            ),
        ] {
            assert!(
                check_overrides(Path::new(NODE_FILE), &config, &overrides)
                    .unwrap_err()
                    .to_string()
                    .contains(message),
                "{message}"
            );
        }
        check_vips(&config, &nets(&["10.0.0.100/24"]), Some(7), &[]).unwrap();
        for (vip, vrid) in [
            ("10.0.0.101/24", None),
            ("10.0.0.100/32", None),
            ("10.0.0.100/24", Some(8)),
        ] {
            assert!(
                check_vips(&config, &nets(&[vip]), vrid, &[]).is_err(),
                "{vip} {vrid:?}"
            );
        }
    }
}
