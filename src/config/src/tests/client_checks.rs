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
fn only_a_client_check_has_the_defaults_of_a_front_page() {
    let check = "{ https = { path = '/' }, port = 443 }";
    let text = group(&format!(
        "client_check = [{check}]\ntrack = [{{ check = {check} }}]"
    ));
    let node = NodeConfig::new("lb1", ([10, 0, 0, 11], 7112).into());
    let config = ClusterConfig::from_toml(&text).unwrap().resolve(&node);

    let instance = &config.unwrap().instances["web"];
    let TrackTarget::Check(tracked) = &instance.track[0].target else {
        panic!("the tracker is no check");
    };
    for (check, seconds, status, checks_dates) in [
        (&instance.client_checks[0].check, 5, 200..=399, true),
        (&tracked.check, 1, 200..=299, false),
    ] {
        let CheckMethod::Http(http) = &check.method else {
            panic!("the check does not use HTTP");
        };
        assert_eq!(check.timeout.as_secs(), seconds);
        assert_eq!(check.connect.timeout, None);
        assert_eq!(http.status, [status]);
        assert_eq!(http.tls.as_ref().unwrap().checks_dates, checks_dates);
    }
}

#[test]
fn dns_check_needs_no_port() {
    let text = group("client_check = [{ dns = {} }, { dns = {}, port = 5353 }]");
    let node = NodeConfig::new("lb1", ([10, 0, 0, 11], 7112).into());
    let config = ClusterConfig::from_toml(&text).unwrap().resolve(&node);

    let checks = &config.unwrap().instances["web"].client_checks;
    let ports: Vec<_> = checks.iter().map(|check| check.address.port()).collect();
    assert_eq!(ports, [53, 5353]);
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
