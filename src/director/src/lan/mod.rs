//! Probes the LANs of the VRRP instances, and acts on the results.
//!
//! [`hamesh_vrrp::lan`] describes the probes, their results, their timing and their budget. This
//! module applies those rules to the director's instances. A *LAN* is an interface together with an
//! address family. A *port* is a connection to a switch, which the LANs of several VLANs can share.
//!
//! | Module | Responsibility | Output |
//! |---|---|---|
//! | [`probes`] | Selects each port's next probe, within its budget | `Action::AllowSearchProbe` |
//! | [`peers`] | Probes the other directors, and rates each LAN | `Action::Probe`, `Action::Publish` |
//! | [`conflicts`] | Probes a MASTER's own VIPs, and defends them | `Action::Probe`, `Action::VerifyConflict` |
//! | [`peer_links`] | The link states that the directors exchange by gossip | The reports for the grantor |
//! | [`view`] | Answers the queries of the tie-breaker's driver | None |
//!
//! In each round, `peers` and `conflicts` first process their timeouts, and each states the probe
//! that it needs next. `probes` then lets at most one of them send on each port. A reply arrives as
//! `Event::Neighbour`, which both receive.
//!
//! No result moves a VIP directly. `peers` publishes it, and the leader's grantor decides. The only
//! local decisions are that an instance is off its LAN, or that it yields; see [`peers`].
//!
//! The director's caller sends the announcements and the tie-breaker's probes itself, and charges
//! them to the same budgets through [`ProbeScheduler`](probes::ProbeScheduler).

pub(super) mod conflicts;
pub(super) mod peer_links;
pub(super) mod peers;
pub(super) mod probes;
pub(super) mod view;
