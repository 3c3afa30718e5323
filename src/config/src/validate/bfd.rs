//! Validates BFD sessions.

use crate::diagnostic::{ParseContext, Spanned};
use crate::raw::RawBfd;
use crate::schema::{ANY_HOPS, BfdConfig};
use crate::syntax::is_interface_name;
use hamesh_model::address::is_ipv6_link_local;
use std::collections::BTreeMap;

/// Checks each session, rejects sessions with the same endpoints, and returns them by name.
pub fn validate(sessions: Vec<RawBfd>, cx: &ParseContext) -> BTreeMap<String, BfdConfig> {
    let mut names_by_endpoints = BTreeMap::new();
    for session in &sessions {
        let Spanned { value: name, span } = &session.name;
        let config = &session.config;
        let error = |problem: &str| cx.error(span, format!("BFD session `{name}`: {problem}"));
        check_session(config, error);

        // If the file is not read for a particular director, a source that differs by node is still
        // unresolved. The session's endpoints are then unknown.
        if !session.node_sources.is_empty() {
            continue;
        }

        if let Some(other) = names_by_endpoints.insert(config.endpoints(), name) {
            error(&format!(
                "`{other}` has the same endpoints; use one session for both"
            ));
        }
    }

    sessions
        .into_iter()
        .map(|session| (session.name.value, session.config))
        .collect()
}

/// Calls `error` with a description of each conflict between a session's settings.
fn check_session(config: &BfdConfig, error: impl Fn(&str)) {
    let BfdConfig {
        neighbour,
        ref interface,
        source,
        multihop,
        ttl,
        max_hops,
        ..
    } = *config;

    if source.is_some_and(|source| source.is_ipv4() != neighbour.is_ipv4()) {
        error("the source and the neighbour have different address families");
    }

    if is_ipv6_link_local(neighbour) {
        match interface {
            None => error(&format!(
                "a link-local neighbour needs an interface, as in `{neighbour}%eth0`"
            )),
            Some(interface) if !is_interface_name(interface) => {
                error(&format!("invalid interface name `{interface}`"));
            }
            Some(_) if multihop => error("`multihop` cannot be used with a link-local neighbour"),
            Some(_) => {}
        }
    } else if let Some(interface) = interface {
        error(&format!(
            "the neighbour is not link-local; remove `%{interface}`"
        ));
    }

    if interface.is_none() && source.is_some_and(is_ipv6_link_local) {
        error("a link-local source needs a link-local neighbour");
    }

    if max_hops > ttl && max_hops != ANY_HOPS {
        error("`max_hops` exceeds `ttl`");
    }
}
