//! Validates BFD sessions.

use crate::config::diagnostic::{ParseContext, Spanned};
use crate::config::raw::RawBfd;
use crate::config::schema::{ANY_HOPS, BfdConfig};
use crate::config::syntax::{is_interface_name, is_ipv6_link_local};
use std::collections::BTreeMap;

pub fn validate(sessions: Vec<RawBfd>, cx: &ParseContext) -> BTreeMap<String, BfdConfig> {
    let mut names_by_endpoints = BTreeMap::new();
    for RawBfd {
        name: Spanned { value: name, span },
        config,
        node_sources,
    } in &sessions
    {
        let error = |problem: &str| cx.error(span, format!("BFD session `{name}`: {problem}"));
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
        match (interface, is_ipv6_link_local(neighbour)) {
            (None, true) => error(&format!(
                "a link-local neighbour needs an interface, as in `{neighbour}%eth0`"
            )),
            (Some(interface), false) => error(&format!(
                "the neighbour is not link-local; remove `%{interface}`"
            )),
            (Some(interface), true) if !is_interface_name(interface) => {
                error(&format!("invalid interface name `{interface}`"));
            }
            (Some(_), true) if multihop => {
                error("`multihop` cannot be used with a link-local neighbour")
            }
            (Some(_), true) | (None, false) => {}
        }
        if interface.is_none() && source.is_some_and(is_ipv6_link_local) {
            error("a link-local source needs a link-local neighbour");
        }
        if max_hops > ttl && max_hops != ANY_HOPS {
            error("`max_hops` exceeds `ttl`");
        }
        // Per-node sources remain if no director was selected. Such sessions cannot be compared
        // yet.
        if node_sources.is_empty()
            && let Some(other) =
                names_by_endpoints.insert((neighbour, interface, source, multihop), name)
        {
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
