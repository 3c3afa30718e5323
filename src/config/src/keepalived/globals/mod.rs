//! The `global_defs` block.
//!
//! It has the node-wide settings, and the defaults for instances, scripts and virtual servers.
//! [`ipvs`] and [`notify`] each parse one group of its keywords.

mod ipvs;
mod notify;

use super::command::Scripts;
use super::dumps;
use super::keywords::{KeywordSet, report_unexpected};
use super::lexer::{Statement, with_keyword};
use super::timing::{self, TimingOptions};
use super::value;
use crate::diagnostic::{ParseContext, Spanned};
use hamesh_state::address::Family;
use hamesh_vrrp::Version;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The keywords that this module handles itself, for spelling suggestions.
const KEYWORDS: KeywordSet = KeywordSet(
    "vrrp_strict vrrp_owner_ignore_adverts vrrp_mcast_group4 vrrp_mcast_group6 vmac_prefix
     vmac_addr_prefix default_interface dynamic_interfaces vrrp_check_unicast_src vrrp_version
     v3_checksum_as_v2 vrrp_skip_check_adv_addr enable_script_security script_user
     set_supplementary_groups umask",
);

/// The merged contents of all `global_defs` blocks. Fields are named after their keywords.
#[derive(Default)]
pub(super) struct Globals {
    pub vrrp_version: Option<Version>,
    pub v3_checksum_as_v2: bool,
    pub default_interface: Option<String>,
    pub dynamic_interfaces: bool,
    pub vmac_prefix: Option<String>,
    pub vmac_addr_prefix: Option<String>,
    pub check_unicast_src: bool,
    pub strict: bool,
    pub owner_ignore_adverts: bool,
    pub mcast_groups: BTreeMap<Family, Spanned<IpAddr>>,
    pub timing: TimingOptions,
    pub notify: notify::NotifyOptions,
    pub ipvs: ipvs::IpvsOptions,
    pub scripts: Scripts,
}

impl Globals {
    /// Reads all `global_defs` blocks among the top-level `statements`, and the deprecated sync
    /// daemon setting of the instances.
    pub fn parse(statements: &[Statement], cx: &ParseContext) -> Self {
        let mut globals = Self {
            scripts: Scripts::new(statements, cx),
            ..Self::default()
        };

        for line in with_keyword(statements, "global_defs").flat_map(|block| block.children()) {
            globals.parse_line(line, cx);
        }
        for instance in with_keyword(statements, "vrrp_instance") {
            globals.ipvs.parse_instance(instance, cx);
        }

        globals
    }

    fn parse_line(&mut self, line: &Statement, cx: &ParseContext) {
        match line.keyword() {
            "vrrp_version" => self.vrrp_version = value::vrrp_version(line, cx),
            "v3_checksum_as_v2" => self.v3_checksum_as_v2 = value::flag(line, cx),
            "default_interface" => self.default_interface = value::string(line, cx),
            "vmac_prefix" => self.vmac_prefix = value::string(line, cx),
            "vmac_addr_prefix" => self.vmac_addr_prefix = value::string(line, cx),
            // `Scripts` has read these.
            "script_user" | "enable_script_security" | "set_supplementary_groups" => {}
            "vrrp_mcast_group4" => self.parse_mcast_group(line, Family::V4, cx),
            "vrrp_mcast_group6" => self.parse_mcast_group(line, Family::V6, cx),
            "vrrp_strict" => self.strict = value::switch(line, cx),
            "vrrp_owner_ignore_adverts" => self.owner_ignore_adverts = value::flag(line, cx),
            "vrrp_check_unicast_src" => self.check_unicast_src = value::flag(line, cx),
            "dynamic_interfaces" => self.dynamic_interfaces = true,
            // hamesh always behaves as if this were set.
            "vrrp_skip_check_adv_addr" => {}
            "umask" => cx.warn(line.span(), "`umask` applies only to the dump files"),
            keyword if dumps::KEYWORDS.contains(keyword) => {}
            keyword if ipvs::KEYWORDS.contains(keyword) => self.ipvs.parse_line(line, cx),
            keyword if timing::GLOBAL_KEYWORDS.contains(keyword) => {
                self.timing.parse_line(line, cx);
            }
            keyword if notify::KEYWORDS.contains(keyword) => {
                self.notify.parse_line(line, &self.scripts, cx);
            }
            _ => {
                let expected = [
                    KEYWORDS,
                    timing::GLOBAL_KEYWORDS,
                    ipvs::KEYWORDS,
                    notify::KEYWORDS,
                    dumps::KEYWORDS,
                ];
                report_unexpected(&line.head, &expected, cx);
            }
        }
    }

    /// Parses `vrrp_mcast_group4` or `vrrp_mcast_group6`, whose address must be of `family`.
    fn parse_mcast_group(&mut self, line: &Statement, family: Family, cx: &ParseContext) {
        let Some(group) = value::multicast_group(line, cx) else {
            return;
        };
        if Family::of(group.value) != family {
            let message = format!(
                "`{}` has the wrong address family for `{}`",
                group.value,
                line.keyword()
            );
            cx.error(&group.span, message);
            return;
        }

        self.mcast_groups.insert(family, group);
    }
}
