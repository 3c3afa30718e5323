//! Assertions about the state that hamesh leaves on a host, for namespaces and containers alike.

use anyhow::{Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::host::Host;
use hamesh_lab::wait::wait_for;
use similar::TextDiff;
use std::net::SocketAddr;

/// Lists the network configuration, without the entries that the kernel or BGP maintain.
const LIST_STATE: &str = r"
    ip -oneline link | awk '{ print $2 }' | cut -d @ -f 1
    ip -oneline address | awk '$4 !~ /^fe80::.*ff:fe/ { print $2, $4 }' | sort
    ip route show table all | sed -E '/proto (kernel|bgp|bird)|^\s/d; s/ linkdown//' | sort
    ip -4 rule
    ip -6 rule
    nft --stateless list ruleset
    if [ -e /proc/net/ip_vs ]; then ipvsadm --save --numeric; ipvsadm --list --daemon; fi";

/// A machine that runs shell scripts.
pub trait Machine {
    fn name(&self) -> &str;
    fn bash(&self, script: &str) -> Result<String>;
}

impl Machine for Host {
    fn name(&self) -> &str {
        self.name()
    }

    fn bash(&self, script: &str) -> Result<String> {
        self.bash(script)
    }
}

impl Machine for Container {
    fn name(&self) -> &str {
        self.name()
    }

    fn bash(&self, script: &str) -> Result<String> {
        self.bash(script)
    }
}

/// A machine's devices, addresses, routes, rules, nftables and IPVS before hamesh has run.
pub struct NetworkState(String);

impl NetworkState {
    pub fn record(machine: &impl Machine) -> Result<Self> {
        machine.bash(LIST_STATE).map(Self)
    }

    /// Fails with the differences, unless `machine` has this state again.
    pub fn ensure_restored(&self, machine: &impl Machine) -> Result<()> {
        let present = Self::record(machine)?;
        ensure!(
            present.0 == self.0,
            "hamesh has left changes on {}:\n{}",
            machine.name(),
            TextDiff::from_lines(&self.0, &present.0).unified_diff()
        );
        Ok(())
    }
}

/// Fails if any of `directors` except `holder` answers at `service`: to a director's own programs,
/// or to a `client` with a stale ARP entry. ARP probes show neither.
///
/// Each director must run a server that sends its name, which begins with `lb`.
pub fn ensure_sole_owner<M: Machine>(
    client: &Host,
    directors: &[&M],
    holder: &str,
    service: SocketAddr,
) -> Result<()> {
    wait_for(&format!("an answer from {holder}"), || {
        let server = request(client, service)?;
        ensure!(
            server.as_deref() == Some(holder),
            "the server is {server:?}"
        );
        Ok(())
    })?;

    for &director in directors {
        let answers = [
            (director.name(), request(director, service)?),
            ("a stale client", request_at(client, director, service)?),
        ];
        for (origin, server) in answers {
            ensure!(
                server.as_ref().is_none_or(|server| server == holder),
                "{server:?} answers {origin} at {service}, while {holder} holds the VIP"
            );
        }
    }
    Ok(())
}

/// Connects to `service`, and returns the name of the director that answers.
pub fn request(client: &impl Machine, service: SocketAddr) -> Result<Option<String>> {
    let output = client.bash(&format!(
        r#"timeout 2 bash -c 'exec 3<>/dev/tcp/{}/{} && printf "GET / HTTP/1.0\r\n\r\n" >&3 &&
           grep -m 1 -o "lb[0-9]" <&3' 2>/dev/null || true"#,
        service.ip(),
        service.port()
    ))?;
    Ok(output.lines().next().map(str::to_owned))
}

/// As [`request`], but sends the packets to the MAC address of `director`.
pub fn request_at(
    client: &Host,
    director: &impl Machine,
    service: SocketAddr,
) -> Result<Option<String>> {
    let mac = director.bash("ip -brief link show eth0 | awk '{ print $3 }'")?;
    let entry = format!("{} dev eth0", service.ip());

    client.bash(&format!("ip neigh replace {entry} lladdr {mac}"))?;
    let server = request(client, service)?;
    client.bash(&format!("ip neigh del {entry}"))?;
    Ok(server)
}
