//! Reads `hamesh.toml`.

use super::admin::read_admin;
use super::reader::{Section, read_document};
use crate::config::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::config::raw::{RawAdmin, RawNode};
use crate::config::schema::{DEFAULT_DATA_DIR, DEFAULT_RACK, NodeConfig};
use crate::config::source::SourceFile;
use hamesh_raft::command::Role;
use std::net::SocketAddr;
use std::sync::Arc;

/// The maximum length of a DNS label (RFC 1035 section 2.3.4).
const MAX_NAME_LEN: usize = 63;
const ROLES: [(&str, Role); 2] = [("director", Role::Director), ("witness", Role::Witness)];

/// Returns `None` if the file has syntax errors or no `[node]` section.
pub fn parse_node(file: &Arc<SourceFile>, cx: &ParseContext) -> Option<RawNode> {
    read_document(file, cx, |root| {
        let admin = root.read_section("admin", read_admin).unwrap_or_default();
        root.required("node")?;
        root.read_section("node", |node| read_node(node, admin))
    })?
}

fn read_node(node: &Section<'_>, admin: RawAdmin) -> RawNode {
    let (name, listen) = (read_name(node), read_listen(node));
    let rack = node.string("rack").unwrap_or_else(|| DEFAULT_RACK.into());
    let role = node.choice("role", &ROLES).unwrap_or(Role::Director);
    let data_dir = node.path("data_dir").unwrap_or_else(|| DEFAULT_DATA_DIR.into());
    let (guard, watchdog) = (node.flag("guard"), node.path("watchdog"));
    let interface = node.string("interface");
    let required = name.zip(listen.as_ref().map(|listen| listen.value));
    let config =
        required.map(|(name, listen)| NodeConfig { name, rack, role, listen, interface, data_dir, guard, watchdog });
    let [cluster, keepalived_config] = ["cluster", "keepalived_config"].map(|key| node.get(key)?.path());
    let keepalived_id = node.string("keepalived_id");
    RawNode { span: node.span.clone(), config, role, listen, cluster, keepalived_config, keepalived_id, guard, admin }
}

fn read_name(section: &Section<'_>) -> Option<String> {
    let Spanned { value: name, span } = section.required("name")?.string()?;
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if !(1..=MAX_NAME_LEN).contains(&name.len()) || !name.chars().all(allowed) || name.trim_matches('-') != name {
        let help = format!("use a DNS label: up to {MAX_NAME_LEN} of a-z, 0-9 and `-`, with no `-` at either end");
        section.cx.report(Diagnostic::error(&span, format!("invalid node name `{name}`")).help(help));
    }
    Some(name)
}

fn read_listen(section: &Section<'_>) -> Option<Spanned<SocketAddr>> {
    let listen = section.required("listen")?.parse::<SocketAddr>("an address and port", "10.0.0.11:7112")?;
    let ip = listen.value.ip();
    if ip.is_unspecified() || ip.is_multicast() {
        let error = Diagnostic::error(&listen.span, format!("other nodes cannot reach `{ip}`"));
        section.cx.report(error.help("use the address that they should connect to"));
    }
    if let port @ (0 | u16::MAX) = listen.value.port() {
        let error = Diagnostic::error(&listen.span, format!("`node.listen` cannot have port {port}"));
        section.cx.report(error.help("lease traffic uses the next port: use 1 to 65534"));
    }
    Some(listen)
}
