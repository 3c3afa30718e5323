//! Limits the ports that the supervisor keeps bound to those that the node still uses.

use hamesh_config::Config;
use hamesh_mesh::transport::{BindMode, lease_address};
use hamesh_node::checks::bfd;
use hamesh_node::host::privsep::{self, Port, Protocol, Request};

/// Makes the supervisor close every port that `config` does not have. A failure is only logged.
pub async fn release_unused(config: &Config) {
    let request = |reply| Request::RetainPorts(list_ports(config), reply);
    if let Err(error) = privsep::call(request).await {
        tracing::warn!(%error, "cannot release the ports of the previous configuration");
    }
}

fn list_ports(config: &Config) -> Vec<Port> {
    let mut ports = Vec::new();
    let mut add = |protocol, address| ports.push(Port { protocol, address });

    for mesh in config.node.address.listen() {
        add(Protocol::Quic(BindMode::Assigned), mesh);
        add(Protocol::Quic(BindMode::Assigned), lease_address(mesh));
    }
    for session in config.bfd.values() {
        add(Protocol::Bfd, bfd::listen_address(session));
    }
    if let Some(address) = config.admin.listen {
        add(Protocol::Http, address);
    }

    ports
}
