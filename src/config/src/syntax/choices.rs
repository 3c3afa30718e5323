//! The names of enumerated values, as `(name, value)` tables.

use crate::schema::{ArgumentMatch, DnsRecordType, FifoTopic, HttpVersion, NotifyTrigger};
use hamesh_model::ipvs::{Checksum, Forwarding, SchedulerFlags, Tunnel};
use hamesh_state::address::Family;
use hamesh_vrrp::hmac::Mode;

/// Address families, as `ip` names them.
pub const FAMILIES: [(&str, Family); 2] = [("inet", Family::V4), ("inet6", Family::V6)];

/// The modes of HMAC authentication for VRRP advertisements.
pub const HMAC_MODES: [(&str, Mode); 3] = [
    ("enforce", Mode::Enforce),
    ("permissive", Mode::Permissive),
    ("receive-only", Mode::ReceiveOnly),
];

/// The record types that a DNS check can query.
pub const DNS_RECORD_TYPES: [(&str, DnsRecordType); 9] = [
    ("A", DnsRecordType::A),
    ("NS", DnsRecordType::Ns),
    ("CNAME", DnsRecordType::Cname),
    ("SOA", DnsRecordType::Soa),
    ("MX", DnsRecordType::Mx),
    ("TXT", DnsRecordType::Txt),
    ("AAAA", DnsRecordType::Aaaa),
    ("RRSIG", DnsRecordType::Rrsig),
    ("DNSKEY", DnsRecordType::Dnskey),
];

/// The protocol versions of an HTTP check. `1.0C` is HTTP/1.0 with `Connection: close`.
pub const HTTP_VERSIONS: [(&str, HttpVersion); 3] = [
    ("1.0", HttpVersion::Http10),
    ("1.0C", HttpVersion::Http10Close),
    ("1.1", HttpVersion::Http11),
];

/// The ways to compare a tracked process's arguments with the configured ones.
pub const ARGUMENT_MATCHES: [(&str, ArgumentMatch); 4] = [
    ("any", ArgumentMatch::Any),
    ("exact", ArgumentMatch::Exact),
    ("initial", ArgumentMatch::Initial),
    ("partial", ArgumentMatch::Partial),
];

/// The events that can run a notify script.
pub const NOTIFY_TRIGGERS: [(&str, NotifyTrigger); 7] = [
    ("master", NotifyTrigger::Master),
    ("backup", NotifyTrigger::Backup),
    ("fault", NotifyTrigger::Fault),
    ("stop", NotifyTrigger::Stop),
    ("deleted", NotifyTrigger::Deleted),
    ("master_rx_lower_pri", NotifyTrigger::MasterRxLowerPri),
    ("any", NotifyTrigger::Any),
];

/// The kinds of events to which a notify FIFO can be limited.
pub const FIFO_TOPICS: [(&str, FifoTopic); 2] =
    [("vips", FifoTopic::Vips), ("services", FifoTopic::Services)];

/// The IPVS forwarding methods that take no parameters.
pub const FORWARDING_METHODS: [(&str, Forwarding); 3] = [
    ("nat", Forwarding::Nat),
    ("direct", Forwarding::Direct),
    ("tunnel", Forwarding::Tunnel(Tunnel::Ipip)),
];

/// The checksum modes of a tunnel. GUE supports all three, and GRE the first two.
pub const TUNNEL_CHECKSUMS: [(&str, Checksum); 3] = [
    ("none", Checksum::None),
    ("full", Checksum::Full),
    ("remote", Checksum::Remote),
];

/// The IPVS persistence engines, with their names in the kernel.
pub const PERSISTENCE_ENGINES: [(&str, &str); 1] = [("sip", "sip")];

/// A function that sets one scheduler flag.
type SetFlag = fn(&mut SchedulerFlags);

/// The flags of IPVS schedulers, as ipvsadm names them. Several names set the same flag.
pub const SCHEDULER_FLAGS: [(&str, SetFlag); 7] = [
    ("flag-1", |flags| flags.first = true),
    ("flag-2", |flags| flags.second = true),
    ("flag-3", |flags| flags.third = true),
    ("sh-fallback", |flags| flags.first = true),
    ("sh-port", |flags| flags.second = true),
    ("mh-fallback", |flags| flags.first = true),
    ("mh-port", |flags| flags.second = true),
];
