//! The sources of a node's lease.

use super::*;

const SLOW_CONF: &str = "vrrp_instance web {\ninterface eth0\nvirtual_router_id 1\nadvert_int 3\n\
                         virtual_ipaddress {\n10.0.0.1\n}\n}\n";

#[test]
fn lease_of_node_file_applies_unless_cluster_file_has_one() {
    let node = format!("{NODE}[lease]\nttl = '4s'\n");
    let ttl = |cluster: &str| {
        let config = load_files(&[("hamesh.toml", &node), ("cluster.toml", cluster)]);
        config.lease.ttl
    };

    assert_eq!(ttl(WEB), Duration::from_secs(4));
    assert_eq!(ttl("[lease]\nprofile = 'vm'"), Duration::from_secs(2));
}

#[test]
fn timers_of_keepalived_conf_do_not_change_the_loaded_lease() {
    assert_eq!(load_conf(SLOW_CONF).lease, LeaseProfile::default());
}
