//! Static addresses, routes and rules, in both formats.

use super::*;

#[test]
fn node_uses_only_its_own_section() {
    let text = format!(
        "{WEB}[static.lb2]\naddresses = [\"10.5.0.2/24 dev eth1\"]\n[static.lb1]\naddresses = [\"10.5.0.1/24 dev eth1\", \"10.5.1.1 dev eth1\"]\n\
         routes = [\"10.6.0.0/16 via 10.5.0.254\"]\nrules = [\"from 10.5.0.0/24 lookup 100 priority 500\"]\n"
    );
    let config = load_cluster(&text);
    let addresses: Vec<String> = config.statics.addresses["eth1"]
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(addresses, ["10.5.0.1/24", "10.5.1.1/32"]);
    assert_eq!(
        (
            config.statics.routing.routes.len(),
            config.statics.routing.rules.len()
        ),
        (1, 1)
    );
}

#[test]
fn invalid_static_entries_are_reported() {
    let cases = [
        (
            "addresses = [\"10.5.0.1/24\"]",
            "`10.5.0.1/24` needs an interface / for example `10.0.5.1/24 dev eth1`",
        ),
        ("addresses = [\"10.5.0.1/24 dev\"]", "`dev` needs a value"),
        (
            "addresses = [\"10.5.0.1/24 dev eth1 mtu 9\"]",
            "unsupported address option `mtu`",
        ),
        (
            "addresses = [\"10.5.0.1/24 dev a@eth1\"]",
            "a static address cannot have a virtual MAC / use `dev eth1`",
        ),
        (
            "addresses = [\"10.5.0/24 dev eth1\"]",
            "`10.5.0/24` is not an address",
        ),
        ("adresses = []", "unknown key `static.lb1.adresses`"),
        (
            "addresses = [\"10.5.0.1/24 dev eth1 no_track\"]",
            "warning: `no_track` has no effect on static entries",
        ),
        (
            "routes = [\"10.6.0.0/16 dev eth1 no_track\"]",
            "warning: `no_track` has no effect on static entries",
        ),
    ];
    for (line, expected) in cases {
        let output = diagnostics(&[("cluster.toml", &format!("{WEB}[static.lb1]\n{line}\n"))]);
        assert!(output.contains(expected), "{line}: {output}");
    }
    let node = format!("{WEB}[static.lb1]\naddresses = [\"203.0.113.10/24 dev eth1\"]\n");
    let output = diagnostics(&[("hamesh.toml", NODE), ("cluster.toml", &node)]);
    assert!(
        output.contains("`203.0.113.10` is a static address, and cannot be a VIP as well"),
        "{output}"
    );
    let text = "static_ipaddress {\n10.0.0.1/24 brd +\n}\nstatic_ipaddress {\n10.0.0.2 dev eth1\n}\n\
                vrrp_instance v {\ninterface eth0\nvirtual_router_id 1\nvirtual_ipaddress {\n10.0.0.2/24\n}\n}\n";
    let output = diagnostics(&[("k.conf", text)]);
    assert!(
        output.contains("k.conf:11:1: warning: `10.0.0.2` is also in `static_ipaddress`"),
        "{output}"
    );
}
