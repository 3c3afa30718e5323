//! The keywords that start a block.
//!
//! In keepalived the keyword decides whether a block follows, not the brace. A `{` after any other
//! keyword is ignored, so its `}` ends the enclosing block.

/// The blocks without which addresses, services or servers are missing.
pub const ESSENTIAL_BLOCKS: [&str; 3] = ["vrrp_instance", "virtual_server", "real_server"];

/// The contents of a block.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Block {
    /// Statements, which may have blocks themselves.
    Statements,
    /// Addresses, routes or names, up to the first `}`.
    List,
}

/// One of keepalived's processes.
///
/// Each process reads the whole file, and skips the top-level blocks of the others by counting
/// braces. With misplaced braces, they can therefore disagree about where a block ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Process {
    Parent,
    Vrrp,
    Checker,
}

/// Returns the process that reads a top-level block, and the block's contents.
pub(super) fn top_level_block(keyword: &str) -> Option<(Process, Block)> {
    Some(match keyword {
        "global_defs" => (Process::Parent, Block::Statements),
        "vrrp_instance" | "vrrp_sync_group" | "vrrp_script" | "vrrp_track_process"
        | "track_file" | "vrrp_track_file" | "bfd_instance" | "track_group" | "garp_group" => {
            (Process::Vrrp, Block::Statements)
        }
        "static_ipaddress"
        | "static_routes"
        | "static_rules"
        | "linkbeat_interfaces"
        | "interface_up_down_delays" => (Process::Vrrp, Block::List),
        "virtual_server" | "SSL" => (Process::Checker, Block::Statements),
        "virtual_server_group" => (Process::Checker, Block::List),
        _ => return None,
    })
}

/// Whether `keyword` starts a top-level block.
pub fn is_top_level_block(keyword: &str) -> bool {
    top_level_block(keyword).is_some()
}

/// Returns the contents of the block that `keyword` starts within a `parent` block.
pub(super) fn nested_block(parent: &str, keyword: &str) -> Option<Block> {
    match (parent, keyword) {
        ("global_defs", "notification_email")
        | ("vrrp_sync_group" | "track_group", "group")
        | ("garp_group", "interfaces")
        | (
            "vrrp_instance",
            "virtual_ipaddress"
            | "virtual_ipaddress_excluded"
            | "virtual_routes"
            | "virtual_rules"
            | "unicast_peer",
        )
        | (
            "vrrp_instance" | "vrrp_sync_group",
            "track_interface" | "track_script" | "track_file" | "track_process" | "track_bfd",
        ) => Some(Block::List),
        ("vrrp_instance", "authentication" | "auth_hmac")
        | ("virtual_server", "real_server")
        | (
            "real_server",
            "TCP_CHECK" | "HTTP_GET" | "SSL_GET" | "SMTP_CHECK" | "DNS_CHECK" | "MISC_CHECK"
            | "UDP_CHECK" | "PING_CHECK" | "FILE_CHECK" | "BFD_CHECK",
        )
        | ("HTTP_GET" | "SSL_GET", "url")
        | ("SMTP_CHECK", "host") => Some(Block::Statements),
        _ => None,
    }
}
