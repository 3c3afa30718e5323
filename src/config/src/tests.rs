//! Helpers for the configuration tests, and tests of loading `hamesh.toml` with the files that it
//! refers to.

use super::diagnostic::ParseContext;
use super::format::FileFormat;
use super::*;
use hamesh_state::address::Family;
use hamesh_state::command::{GroupDefinition, Role};
use hamesh_vrrp::checksum::ChecksumMode;
use hamesh_vrrp::hmac::Mode;
use hamesh_vrrp::{Auth, LegacyPeers, Password, Version};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const NODE: &str = r#"[node]
name = "lb1"
listen = "10.0.0.11:7112"
cluster = "cluster.toml"
"#;

const WEB: &str = r#"[vip.web]
interface = "eth0"
vrid = 51
addresses = ["203.0.113.10/24"]
"#;

type Files<'a> = &'a [(&'a str, &'a str)];

/// Writes `files` to a temporary directory. Returns the result of `read`, and the directory with a
/// trailing slash.
fn in_temp_dir<T>(files: Files<'_>, read: impl FnOnce(&Path) -> T) -> (T, String) {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
    }
    (read(dir.path()), format!("{}/", dir.path().display()))
}

fn load_files(files: Files<'_>) -> Config {
    match in_temp_dir(files, |dir| load(&dir.join("hamesh.toml"))) {
        (Ok(config), _) => config,
        (Err(errors), _) => panic!("{errors}"),
    }
}

/// Loads a `cluster.toml` on the node `lb1`.
fn load_cluster(text: &str) -> Config {
    load_files(&[("hamesh.toml", NODE), ("cluster.toml", text)])
}

/// Loads a `keepalived.conf` on the node `lb1`.
fn load_conf(text: &str) -> Config {
    let node = NODE.replace(
        "cluster = \"cluster.toml\"",
        "keepalived_config = \"k.conf\"",
    );
    load_files(&[("hamesh.toml", &node), ("k.conf", text)])
}

/// Checks the first file. Returns one line per diagnostic: `file:line:column: message / help`.
fn diagnostics(files: Files<'_>) -> String {
    let (result, dir) = in_temp_dir(files, |dir| check(&dir.join(files[0].0), None));
    let output = match result {
        Ok(report) => report.config.warnings,
        Err(errors) => errors.iter().cloned().collect(),
    };
    let mut text = String::new();
    for Diagnostic {
        severity,
        span,
        message,
        help,
        ..
    } in &output
    {
        let (line, column) = span.line_column();
        let severity = if *severity == Severity::Warning {
            "warning: "
        } else {
            ""
        };
        let help = help
            .as_ref()
            .map(|help| format!(" / {help}"))
            .unwrap_or_default();
        text += &format!(
            "{}:{line}:{column}: {severity}{message}{help}\n",
            span.file.path.display()
        );
    }
    text.replace(&dir, "")
}

/// An address without options.
fn entry(net: &str) -> VipEntry {
    net.parse::<IpNet>().unwrap().into()
}

#[test]
fn deploy_examples_are_valid() {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy");
    let config = load(&deploy.join("hamesh.toml")).unwrap();
    assert_eq!(config.node.name, "lb1");
    assert_eq!(config.node.role, Role::Director);
    assert_eq!(config.node.data_dir, Path::new("/var/lib/hamesh"));
    assert_eq!(config.admin.socket, Path::new("/run/hamesh/hamesh.sock"));
    assert_eq!(config.admin.listen, Some("127.0.0.1:9746".parse().unwrap()));
    assert_eq!(config.lease, LeaseProfile::default());
    let web = InstanceConfig {
        mode: VipMode::Vrrp,
        withdrawal_delay: Duration::ZERO,
        anycast_group: None,
        localnode: false,
        local_services: [].into(),
        interface: "eth0".into(),
        family: Family::V4,
        vrid: 51,
        virtual_mac: None,
        vmac_xmit_base: false,
        track_primary: true,
        version: Version::V3,
        interval: Duration::from_secs(1),
        addresses: vec![entry("203.0.113.10/24")],
        excluded: Vec::new(),
        advertised_only: Vec::new(),
        priority: Some(200),
        accept: true,
        nopreempt: false,
        auth: Auth::None,
        hmac: None,
        checksum: ChecksumMode::Pseudo,
        legacy_peers: LegacyPeers::Any,
        source: None,
        track_src_ip: true,
        unicast: None,
        multicast: None,
        timing: hamesh_vrrp::timing::Timing::default(),
        garp_group: None,
        track: Vec::new(),
        notify: InstanceNotify::default(),
        routing: hamesh_model::route::Routing::default(),
        sync_group: None,
        resources: Vec::new(),
        client_checks: Vec::new(),
        zoned_addresses: std::collections::BTreeSet::new(),
        serves_without_quorum: false,
        is_from_keepalived: false,
    };
    assert_eq!(config.instances, BTreeMap::from([("web".to_owned(), web)]));
    assert_eq!(config.warnings, []);
    let report = check(&deploy.join("cluster.toml"), None).unwrap();
    assert_eq!(report.config.warnings, []);
}

#[test]
fn deploy_examples_are_valid_when_uncommented() {
    let uncomment = |text: &str| {
        let uncommented = text.lines().map(|line| match line.strip_prefix("# ") {
            Some(code) if code.starts_with('[') || code.contains(" = ") => code,
            Some(_) | None => line,
        });
        uncommented.collect::<Vec<_>>().join("\n")
    };
    let cluster = uncomment(include_str!("../../../deploy/cluster.toml"))
        .replace("version = 3", "version = 2");
    let cluster = cluster.replace("checksum = \"plain\"", "");
    let config = load_files(&[
        ("hamesh.toml", NODE),
        ("cluster.toml", &cluster),
        ("web.pass", "hunter22\n"),
    ]);
    let web = &config.instances["web"];
    assert!(web.nopreempt);
    assert_eq!(web.auth, Auth::Pass(Password::truncated("hunter22")));
    assert_eq!(
        web.legacy_peers,
        LegacyPeers::Only(vec![IpAddr::from([10, 0, 0, 21])])
    );
    let service = &config.services["web"];
    assert_eq!((service.servers.len(), service.scheduler), (2, "wrr"));
    assert_eq!(service.servers[1].checks[0].fall, 3);
    assert_eq!(
        config.health,
        HealthConfig {
            observers: 3,
            min_agreement: 2
        }
    );
    assert_eq!(config.warnings, []);
}

#[test]
fn errors_of_all_files_are_rendered_together() {
    let node = r#"[node]
name = "LB_1"
listn = "10.0.0.11:7112"
listen = "203.0.113.10:7112"
cluster = "cluster.toml"
[admin]
listen = 9746
"#;
    let cluster = r#"[vip.web]
interface = "eth0"
vrid = 300
addresses = ["203.0.113.10/24", "2001:db8::1/64"]
priority = { lb1 = 200 }
[vip.mail]
interface = "eth0"
vrid = 51
addresses = ["203.0.113.10/24"]
[lease]
profile = "defualt"
"#;
    let files = [("hamesh.toml", node), ("cluster.toml", cluster)];
    let (result, dir) = in_temp_dir(&files, |dir| load(&dir.join("hamesh.toml")));
    let rendered = result.unwrap_err().to_string().replace(&dir, "");
    let expected = r#"error: invalid node name `LB_1`
 --> hamesh.toml:2:8
  |
2 | name = "LB_1"
  |        ^^^^^^
  |
  = help: use a DNS label: up to 63 of a-z, 0-9 and `-`, with no `-` at either end

error: unknown key `node.listn`
 --> hamesh.toml:3:1
  |
3 | listn = "10.0.0.11:7112"
  | ^^^^^
  |
  = help: did you mean `listen`?

error: `admin.listen` must be an address and port such as "127.0.0.1:9746"
 --> hamesh.toml:7:10
  |
7 | listen = 9746
  |          ^^^^ this is an integer

error: `vip.web.vrid` must be between 1 and 255
 --> cluster.toml:3:8
  |
3 | vrid = 300
  |        ^^^

error: `203.0.113.10` is both a VIP and this node's mesh address
 --> cluster.toml:4:14
  |
4 | addresses = ["203.0.113.10/24", "2001:db8::1/64"]
  |              ^^^^^^^^^^^^^^^^^
  |
 ::: hamesh.toml:4:10
  |
4 | listen = "203.0.113.10:7112"
  |          ------------------- the mesh address
  |
  = help: set `node.listen` to an address that does not fail over

error: `2001:db8::1` has a different address family than the group
 --> cluster.toml:4:33
  |
4 | addresses = ["203.0.113.10/24", "2001:db8::1/64"]
  |              -----------------  ^^^^^^^^^^^^^^^^
  |              |
  |              sets the family
  |
  = help: use a separate group for each family; both may have the same vrid

error: `203.0.113.10` is in two VIP groups
 --> cluster.toml:9:14
  |
4 | addresses = ["203.0.113.10/24", "2001:db8::1/64"]
  |              ----------------- first used by `web`
...
9 | addresses = ["203.0.113.10/24"]
  |              ^^^^^^^^^^^^^^^^^
  |
  = help: only one lease can cover an address: remove it from one group

error: `203.0.113.10` is both a VIP and this node's mesh address
 --> cluster.toml:9:14
  |
9 | addresses = ["203.0.113.10/24"]
  |              ^^^^^^^^^^^^^^^^^
  |
 ::: hamesh.toml:4:10
  |
4 | listen = "203.0.113.10:7112"
  |          ------------------- the mesh address
  |
  = help: set `node.listen` to an address that does not fail over

error: `lease.profile` cannot be "defualt"
  --> cluster.toml:11:11
   |
11 | profile = "defualt"
   |           ^^^^^^^^^ one of "fast", "dedicated", "default", "wan"
   |
   = help: did you mean `default`?"#;
    assert_eq!(rendered, expected);
}

#[test]
fn unreadable_file_is_named_in_error() {
    let error = load(Path::new("/nonexistent/hamesh.toml"))
        .unwrap_err()
        .to_string();
    let expected = "error: cannot read the file: No such file or directory (os error 2)\n--> /nonexistent/hamesh.toml";
    assert_eq!(error, expected);
    let (result, dir) = in_temp_dir(&[("hamesh.toml", NODE)], |dir| {
        load(&dir.join("hamesh.toml"))
    });
    let text = result.unwrap_err().to_string().replace(&dir, "");
    assert!(
        text.starts_with("error: cannot read cluster.toml: No such file"),
        "{text}"
    );
    assert!(text.contains("--> hamesh.toml:4:11"), "{text}");
}

#[test]
fn joining_node_accepts_missing_cluster_file() {
    let (config, dir) = in_temp_dir(&[("hamesh.toml", NODE)], |dir| {
        Loader::new(&dir.join("hamesh.toml"))
            .allow_missing_cluster_file()
            .load()
    });
    let config = config.unwrap();
    let file = ClusterFile {
        path: Path::new(&dir).join("cluster.toml"),
        text: None,
    };
    assert_eq!(config.cluster_file, Some(file));
    assert!(config.instances.is_empty());
    let files = [("hamesh.toml", NODE), ("cluster.toml", "[vip.web]\n")];
    let (result, _) = in_temp_dir(&files, |dir| {
        Loader::new(&dir.join("hamesh.toml"))
            .allow_missing_cluster_file()
            .load()
    });
    assert!(result.is_err(), "an existing file must be validated");
}

#[test]
fn node_settings_load_despite_invalid_cluster_file() {
    let files = [("hamesh.toml", NODE), ("cluster.toml", "[vip.web\n")];
    let (settings, _) = in_temp_dir(&files, |dir| {
        load_node_settings(&dir.join("hamesh.toml")).unwrap()
    });
    assert_eq!(
        (settings.0.name.as_str(), settings.1.socket.as_path()),
        ("lb1", Path::new("/run/hamesh/hamesh.sock"))
    );
}

#[test]
fn syntax_errors_have_locations() {
    assert_eq!(
        diagnostics(&[("hamesh.toml", "[node\nname = \"a\"\n")]),
        "hamesh.toml:1:6: unclosed table, expected `]`\n"
    );
    assert_eq!(
        diagnostics(&[
            ("hamesh.toml", NODE),
            ("cluster.toml", "[lease]\nprofile = vm\n")
        ]),
        "cluster.toml:2:11: string values must be quoted, expected literal string\n"
    );
    assert_eq!(
        diagnostics(&[("hamesh.toml", "")]),
        "hamesh.toml:1:1: the file is empty, or has only comments\n"
    );
}

#[test]
fn invalid_node_settings_are_rejected() {
    let node =
        |lines: &str| diagnostics(&[("hamesh.toml", &format!("[node]\n{lines}\n")), ("c", WEB)]);
    let valid = "name = \"w\"\nlisten = \"[fd00::1]:7112\"\nrole = \"witness\"\n";
    assert_eq!(node(valid), "");
    assert_eq!(
        node("role = \"witness\""),
        "hamesh.toml:1:2: `node` needs `name`\nhamesh.toml:1:2: `node` needs `listen`\n"
    );
    assert_eq!(
        node("name = \"a\"\nlisten = \"10.0.0.1:1\""),
        "hamesh.toml:1:2: a director needs `cluster`, `keepalived_config` or both / \
         for example cluster = \"/etc/hamesh/cluster.toml\"\n"
    );
    let role = "name = \"a\"\nlisten = \"10.0.0.1:1\"\nrole = \"witnes\"\ncluster = \"c\"";
    assert_eq!(
        node(role),
        "hamesh.toml:4:8: `node.role` cannot be \"witnes\" / did you mean `witness`?\n"
    );
    let listen = |address: &str| {
        node(&format!(
            "name = \"a\"\nrole = \"witness\"\nlisten = \"{address}\""
        ))
    };
    assert_eq!(
        listen("10.0.0.1"),
        "hamesh.toml:4:10: `node.listen` is not an address and port / for example \"10.0.0.11:7112\"\n"
    );
    assert_eq!(
        listen("0.0.0.0:7112"),
        "hamesh.toml:4:10: other nodes cannot reach `0.0.0.0` / use the address that they should connect to\n"
    );
    assert_eq!(
        listen("10.0.0.1:65535"),
        "hamesh.toml:4:10: `node.listen` cannot have port 65535 / lease traffic uses the next port: use 1 to 65534\n"
    );
    let links = |lines: &str| {
        node(&format!(
            "name = \"a\"\nrole = \"witness\"\nlisten = {lines}"
        ))
    };
    for (lines, expected) in [
        ("[]", "a value or a non-empty list"),
        ("['10.0.0.1:1', '10.0.0.1:3']", "has `10.0.0.1` twice"),
        (
            "['10.0.0.1:1', '10.1.0.1:1', '10.2.0.1:1', '10.3.0.1:1', '10.4.0.1:1']",
            "more than 4 addresses",
        ),
        (
            "['10.0.0.1:1', '10.1.0.1:1']\nadvertise = 'a.example:1'",
            "differ in length",
        ),
        (
            "'10.0.0.1:1'\nadvertise = 'a.example'",
            "is not an address or host name with a port",
        ),
        (
            "'10.0.0.1:1'\nadvertise = 'a.example:0'",
            "`node.advertise` cannot have port 0",
        ),
    ] {
        assert!(links(lines).contains(expected), "{}", links(lines));
    }
    let socket = format!(
        "{valid}[admin]\nsocket = \"/{}\"\nlisten = \"localhost\"",
        "x".repeat(107)
    );
    assert_eq!(
        node(&socket),
        "hamesh.toml:6:10: the socket path must have 1 to 107 bytes, but has 108\n\
         hamesh.toml:7:10: `admin.listen` is not an address and port / for example \"127.0.0.1:9746\"\n"
    );
}

#[test]
fn format_is_detected_from_contents() {
    for (text, expected) in [
        ("# x\n[node]\nname = \"a\"\n", FileFormat::Node),
        ("node.name = \"a\"\n", FileFormat::Node),
        ("", FileFormat::Node),
        ("[lease]\n", FileFormat::Cluster),
        ("vip.web.vrid = 5\n", FileFormat::Cluster),
        ("! keepalived\nglobal_defs {\n}\n", FileFormat::Keepalived),
        ("vrrp_instance a { state MASTER }\n", FileFormat::Keepalived),
        ("$X=5\n", FileFormat::Keepalived),
    ] {
        let file = SourceFile::decode(Path::new("file"), text.as_bytes());
        assert_eq!(FileFormat::detect(&file), expected, "{text}");
    }
}

mod admin;
mod bfd;
mod client_checks;
mod cluster;
mod convert;
mod in_memory;
mod input;
mod keepalived;
mod lease;
mod modes;
mod notify;
mod power_fencing;
mod route;
mod service;
mod statics;
mod sync;
mod track;
mod warnings;
