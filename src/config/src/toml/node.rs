//! Reads `hamesh.toml`.

use super::admin::read_admin;
use super::cluster::custom_lease;
use super::power_fencing::read_power_fencing;
use super::reader::{Section, Value, read_document};
use crate::diagnostic::{Diagnostic, ParseContext, Span, Spanned};
use crate::raw::{RawAdmin, RawNode, RawPowerFencing};
use crate::schema::{DEFAULT_DATA_DIR, DEFAULT_RACK, LeaseProfile, NodeConfig};
use crate::source::SourceFile;
use hamesh_state::address::{DialAddress, LinkAddress, MAX_LINKS, MeshAddress};
use hamesh_state::command::Role;
use std::net::SocketAddr;
use std::sync::Arc;

/// The longest node name, which is that of a DNS label (RFC 1035 section 2.3.4).
const MAX_NAME_LEN: usize = 63;
const ROLES: [(&str, Role); 2] = [("director", Role::Director), ("witness", Role::Witness)];

/// Parses `hamesh.toml`. Returns `None` if the file has syntax errors or no `[node]` section.
pub fn parse_node(file: &Arc<SourceFile>, cx: &ParseContext) -> Option<RawNode> {
    read_document(file, cx, |root| {
        let admin = root.read_section("admin", read_admin).unwrap_or_default();
        let power_fencing = root
            .read_section("power_fencing", read_power_fencing)
            .flatten();
        let lease = root.read_section("lease", read_lease).flatten();

        root.required("node")?;
        root.read_section("node", |node| read_node(node, admin, power_fencing, lease))
    })?
}

/// Reads `[lease]`, which has only the key `ttl` in this file.
fn read_lease(section: &Section<'_>) -> Option<LeaseProfile> {
    let ttl = section.required("ttl")?.duration()?;
    Some(custom_lease(&ttl, section.cx))
}

/// Reads `[node]`, and combines it with the other sections of the file.
fn read_node(
    node: &Section<'_>,
    admin: RawAdmin,
    power_fencing: Option<RawPowerFencing>,
    lease: Option<LeaseProfile>,
) -> RawNode {
    let name = read_name(node);
    let listen = read_listen(node);
    let rack = node
        .free_name("rack")
        .unwrap_or_else(|| DEFAULT_RACK.into());
    let role = node.choice("role", &ROLES).unwrap_or(Role::Director);
    let data_dir = node
        .path("data_dir")
        .unwrap_or_else(|| DEFAULT_DATA_DIR.into());
    let watchdog = node.path("watchdog");
    let interface = node.string("interface");
    let address = read_mesh_address(node, &listen);

    let config = name.zip(address).map(|(name, address)| NodeConfig {
        name,
        rack,
        role,
        address,
        interface,
        data_dir,
        watchdog,
    });

    let cluster = node.get("cluster").and_then(Value::path);
    let keepalived_config = node.get("keepalived_config").and_then(Value::path);
    let keepalived_id = node.string("keepalived_id");

    RawNode {
        span: node.span.clone(),
        config,
        role,
        listen,
        cluster,
        keepalived_config,
        keepalived_id,
        admin,
        power_fencing,
        lease,
    }
}

/// Reads the node name, and reports an error unless it is a lower-case DNS label.
fn read_name(section: &Section<'_>) -> Option<String> {
    let Spanned { value: name, span } = section.required("name")?.string()?;
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let is_dns_label = (1..=MAX_NAME_LEN).contains(&name.len())
        && name.chars().all(allowed)
        && name.trim_matches('-') == name;

    if !is_dns_label {
        let help = format!(
            "use a DNS label: up to {MAX_NAME_LEN} of a-z, 0-9 and `-`, with no `-` at either end"
        );
        section
            .cx
            .report(Diagnostic::error(&span, format!("invalid node name `{name}`")).help(help));
    }

    Some(name)
}

/// Reads `listen`: the local addresses of the mesh, one for each redundant link.
fn read_listen(section: &Section<'_>) -> Vec<Spanned<SocketAddr>> {
    let values = section
        .required("listen")
        .map(Value::one_or_more)
        .unwrap_or_default();
    let parse =
        |value: Value<'_>| value.parse::<SocketAddr>("an address and port", "10.0.0.11:7112");
    let listen: Vec<_> = values.into_iter().filter_map(parse).collect();

    for (index, entry) in listen.iter().enumerate() {
        let address = entry.value;
        let span = &entry.span;
        check_reachable("listen", &DialAddress::Ip(address), span, section.cx);

        let is_duplicate = listen[..index]
            .iter()
            .any(|earlier| earlier.value.ip() == address.ip());
        if is_duplicate {
            let error =
                Diagnostic::error(span, format!("`node.listen` has `{}` twice", address.ip()));
            section
                .cx
                .report(error.help("use one address on each network"));
        }
    }

    if let Some(excess) = listen.get(MAX_LINKS) {
        section.cx.error(
            &excess.span,
            format!("`node.listen` has more than {MAX_LINKS} addresses"),
        );
    }

    listen
}

/// Pairs each address of `listen` with its entry in `advertise`.
fn read_mesh_address(section: &Section<'_>, listen: &[Spanned<SocketAddr>]) -> Option<MeshAddress> {
    let mut links: Vec<_> = listen
        .iter()
        .map(|listen| LinkAddress::direct(listen.value))
        .collect();

    let values = section
        .get("advertise")
        .map(Value::one_or_more)
        .unwrap_or_default();
    let parse = |value: Value<'_>| {
        value.parse::<DialAddress>(
            "an address or host name with a port",
            "lb1.example.com:7112",
        )
    };
    let advertise = values.into_iter().map(parse).collect::<Option<Vec<_>>>()?;

    if let Some(last) = advertise.last()
        && !links.is_empty()
        && advertise.len() != links.len()
    {
        let error = Diagnostic::error(
            &last.span,
            "`node.advertise` and `node.listen` differ in length",
        );
        section
            .cx
            .report(error.help("give one entry for each address of `listen`, in the same order"));
    }

    for (link, Spanned { value, span }) in links.iter_mut().zip(advertise) {
        check_reachable("advertise", &value, &span, section.cx);
        link.advertise = value;
    }

    links.try_into().ok()
}

/// Reports an error if other nodes could not connect to `address`, the value of `node.KEY`.
fn check_reachable(key: &str, address: &DialAddress, span: &Span, cx: &ParseContext) {
    let ip = address.socket_address().map(|address| address.ip());
    if let Some(ip) = ip
        && (ip.is_unspecified() || ip.is_multicast())
    {
        let error = Diagnostic::error(span, format!("other nodes cannot reach `{ip}`"));
        cx.report(error.help("use the address that they should connect to"));
    }

    if let port @ (0 | u16::MAX) = address.port() {
        let error = Diagnostic::error(span, format!("`node.{key}` cannot have port {port}"));
        cx.report(error.help("lease traffic uses the next port: use 1 to 65534"));
    }
}
