//! The service that several tests observe.

/// A `[service]` section on the VIP, with TCP checks of ports 8001 and 8002 on the peer host.
pub fn two_server_service(name: &str) -> String {
    format!(
        r#"
[service.{name}]
vip = "web"
listen = "10.77.0.100:80"
forwarding = "nat"
server = [{{ address = "10.77.0.15:8001" }}, {{ address = "10.77.0.15:8002" }}]
check = {{ tcp = {{}}, interval = "500ms", timeout = "2s", fall = 2, rise = 1 }}
"#
    )
}
