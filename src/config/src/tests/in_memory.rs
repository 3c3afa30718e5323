//! Parsing from memory, and resolving one `ClusterConfig` for several nodes.

use super::*;

const PER_NODE: &str = r#"priority = { lb1 = 200, lb2 = 150 }
rack_weight = { r2 = 60 }
source = { lb1 = "10.0.0.1", lb2 = "10.0.0.2" }
[bfd.router]
neighbour = "10.0.0.254"
source = { lb2 = "10.0.0.2" }
[static.lb1]
addresses = ["10.5.0.1/24 dev eth1 no_track"]
"#;

fn director(name: &str, rack: &str) -> NodeConfig {
    NodeConfig {
        rack: rack.into(),
        ..NodeConfig::new(name, "10.0.0.11:7112".parse().unwrap())
    }
}

fn cluster() -> ClusterConfig {
    ClusterConfig::from_toml(&format!("{WEB}{PER_NODE}")).unwrap()
}

#[test]
fn each_node_resolves_its_own_values() {
    let cluster = cluster();
    let resolve = |node| {
        let config = cluster.resolve(&node).unwrap();
        let web = &config.instances["web"];
        (
            web.priority,
            web.source,
            config.bfd["router"].source,
            config.statics.addresses.len(),
        )
    };
    let ip = |host| Some(IpAddr::from([10, 0, 0, host]));
    assert_eq!(resolve(director("lb1", "r1")), (Some(200), ip(1), None, 1));
    assert_eq!(resolve(director("lb2", "r2")), (Some(210), ip(2), ip(2), 0));
    assert_eq!(resolve(director("lb3", "r2")), (None, None, None, 0));
    assert_eq!(
        resolve(NodeConfig {
            role: Role::Witness,
            ..director("lb1", "r1")
        }),
        (None, None, None, 0)
    );
}

#[test]
fn auto_interface_needs_the_nodes_interface_or_a_matching_subnet() {
    let cluster = ClusterConfig::from_toml(&WEB.replace("eth0", "auto")).unwrap();
    let node = NodeConfig {
        interface: Some("ens5".into()),
        ..director("lb1", "r1")
    };
    assert_eq!(
        cluster.resolve(&node).unwrap().instances["web"].interface,
        "ens5"
    );
    let error = cluster
        .resolve(&director("lb1", "r1"))
        .unwrap_err()
        .to_string();
    assert!(error.contains("set `interface` in [node]"), "{error}");
}

#[test]
fn resolve_matches_load_including_warnings() {
    let files = MemoryFiles::from_iter([
        ("hamesh.toml", NODE),
        ("cluster.toml", &format!("{WEB}{PER_NODE}")),
    ]);
    let loaded = Loader::new(Path::new("hamesh.toml"))
        .files(files)
        .load()
        .unwrap();
    assert_eq!(loaded.warnings.len(), 1);
    assert_eq!(cluster().resolve(&director("lb1", "default")), Ok(loaded));
}

#[test]
fn parse_reports_errors_that_affect_every_node() {
    let errors =
        ClusterConfig::from_toml(&format!("{WEB}{}", WEB.replace("web", "mail"))).unwrap_err();
    assert!(
        errors.to_string().contains("VRID 51 is used twice"),
        "{errors}"
    );
}

#[test]
fn resolve_reports_errors_that_affect_one_node() {
    let errors = |node| cluster().resolve(&node).unwrap_err().to_string();
    assert!(errors(director("lb1", "r2")).contains("priority to 260"));
    assert!(
        errors(NodeConfig::new("lb1", "203.0.113.10:7112".parse().unwrap()))
            .contains("mesh address")
    );
}

#[test]
fn passwords_and_tls_material_are_read_from_the_source() {
    let text = format!(
        r#"{WEB}version = 2
authentication.pass_file = "../secrets/web.pass"
[service.web]
vip = "web"
listen = "203.0.113.10:443"
forwarding = "nat"
server = [{{ address = "10.0.5.11:443" }}]
check.https = {{ path = "/", ca = "cert.pem", certificate = "cert.pem", key = "key.pem" }}
"#
    );
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = rcgen::CertificateParams::default()
        .self_signed(&key)
        .unwrap();
    let parse = |key: &rcgen::KeyPair| {
        let files = MemoryFiles::from_iter([
            ("etc/cluster.toml", text.clone()),
            ("secrets/web.pass", "hunter22\n".into()),
            ("etc/cert.pem", certificate.pem()),
            ("etc/key.pem", key.serialize_pem()),
        ]);
        ClusterConfig::parse(files, Path::new("etc/cluster.toml"))
    };
    let config = parse(&key)
        .unwrap()
        .resolve(&director("lb1", "r1"))
        .unwrap();
    assert_eq!(
        config.instances["web"].auth,
        Auth::Pass(Password::truncated("hunter22"))
    );
    let CheckMethod::Http(HttpCheck { tls: Some(tls), .. }) =
        &config.services["web"].servers[0].checks[0].method
    else {
        panic!("expected an HTTPS check")
    };
    assert_eq!(tls.material.roots, Some(vec![certificate.der().clone()]));
    assert_eq!(
        tls.material.client.as_ref().unwrap().1.secret_der(),
        key.serialized_der()
    );

    let errors = parse(&rcgen::KeyPair::generate().unwrap()).unwrap_err();
    assert!(
        errors
            .to_string()
            .contains("cannot use certificate etc/cert.pem with key etc/key.pem"),
        "{errors}"
    );
}
