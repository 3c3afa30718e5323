//! The `client_check` key.

use super::*;

fn group(keys: &str) -> String {
    format!(
        "[vip.web]\ninterface = 'eth0'\nvrid = 1\naddresses = ['10.0.0.1/24', '10.0.0.2/24']\n{keys}\n"
    )
}

fn error_of(text: &str) -> String {
    ClusterConfig::from_toml(text).unwrap_err().summary()
}

#[test]
fn check_connects_to_the_first_vip_by_default() {
    let text = group(
        "client_check = [{ tcp = {}, port = 80 }, { ping = {} }, \
         { http = { path = '/up' }, address = '10.0.0.2', port = 81 }]",
    );
    let node = NodeConfig::new("lb1", ([10, 0, 0, 11], 7112).into());
    let config = ClusterConfig::from_toml(&text).unwrap().resolve(&node);

    let checks = &config.unwrap().instances["web"].client_checks;
    assert_eq!(
        checks.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["tcp 10.0.0.1:80", "ping 10.0.0.1", "http 10.0.0.2:81/up"]
    );
}

#[test]
fn check_of_anything_but_a_vip_is_rejected() {
    for (check, error) in [
        ("tcp = {}, port = 80, address = '10.0.0.3'", "is no VIP"),
        ("process = { name = 'haproxy' }", "a network protocol"),
        ("tcp = {}", "needs `port`"),
    ] {
        let found = error_of(&group(&format!("client_check = [{{ {check} }}]")));
        assert!(found.contains(error), "{found}");
    }
}

#[test]
fn check_of_a_persistent_service_is_rejected() {
    let text = |port: u16| {
        group(&format!("client_check = [{{ tcp = {{}}, port = {port} }}]"))
            + "[service.shop]\nvip = 'web'\nlisten = '10.0.0.1:80'\npersistence = '5m'\n\
               forwarding = 'nat'\ncheck = []\nserver = [{ address = '10.0.1.1:80' }]\n"
    };

    let found = error_of(&text(80));
    assert!(found.contains("persistent service `shop`"), "{found}");
    ClusterConfig::from_toml(&text(81)).unwrap();
}
