//! A member's view of the network, which `hamesh doctor` compares with those of the other members.

use super::timestamp;
use hamesh_state::codec::Since;
use ipnet::IpNet;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use utoipa::ToSchema;

/// One node's view of the network.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct NodeReport {
    /// The node's wall clock.
    #[serde(serialize_with = "timestamp::serialize")]
    pub time: Timestamp,
    /// Its VRRP instances, by name, except those that a failure has put into FAULT.
    pub instances: BTreeMap<String, InstanceReport>,
}

/// A VRRP instance on one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct InstanceReport {
    /// The interface that carries the advertisements.
    pub interface: String,
    /// The subnets of that interface's fixed addresses, in the family of the instance.
    #[schema(value_type = Vec<String>)]
    pub subnets: Vec<IpNet>,
    /// Whether one of `subnets` contains a VIP.
    pub vip_in_subnet: bool,
    /// Whether advertisements are sent by unicast.
    pub unicast: bool,
    /// Whether advertisements have an IPsec Authentication Header.
    pub ah: bool,
    /// The advertisement interval in milliseconds.
    pub interval_ms: u64,
    /// Whether the node is MASTER.
    pub master: bool,
    /// The number of valid advertisements received.
    pub received: u64,
    /// Why advertisements were discarded in the last few seconds.
    pub discarded: Option<String>,
    /// A fixed address of the interface, in the family of the instance.
    #[serde(default, with = "Since::<3>")]
    #[schema(value_type = Option<String>)]
    pub address: Option<IpAddr>,
    /// Whether the host has a default route in that family. Null if the instance installs one.
    #[serde(default, with = "Since::<3>")]
    #[schema(value_type = Option<bool>)]
    pub has_default_route: Option<bool>,
}
