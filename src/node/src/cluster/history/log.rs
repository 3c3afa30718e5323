//! One node's copy of the history, in memory.
//!
//! An event has two numbers. Its [`Version`] is assigned by the node that recorded it, and
//! identifies it throughout the cluster. Its sequence number is assigned by each log, in the
//! order of arrival.

use super::event::{Event, EventFilter, TransferPhase, TransferPosition};
use super::event_code::{EventCode, EventKind};
use hamesh_state::command::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

/// The number of VIP events that are kept. One failover can move a thousand VIPs.
const VIP_CAPACITY: usize = 5000;
/// The number of events that are kept of each other kind.
const DEFAULT_CAPACITY: usize = 1000;
/// The most transfers that one failover accounts for, which limits the search for it.
const MAX_COVERED_TRANSFERS: usize = 8;

/// Orders the events that one node records, also across its restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Version {
    /// Identifies the process, and grows with each start of the node.
    pub(super) incarnation: u64,
    /// Counts the events and problem reports of that process.
    pub(super) number: u64,
}

/// The version of the newest event that a log has received from each node.
pub(super) type VersionVector = BTreeMap<NodeId, Version>;

/// An event with its cluster-wide identity, as it is stored and sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The node that recorded the event.
    pub(super) origin: NodeId,
    pub(super) version: Version,
    pub(super) event: Arc<Event>,
}

/// Identifies a transfer, regardless of the node that recorded it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TransferKey {
    lease: String,
    position: TransferPosition,
}

/// A bounded set of events without duplicates.
#[derive(Default)]
pub(super) struct EventLog {
    /// The retained records, by [`Event::sequence`].
    records: BTreeMap<u64, Record>,
    /// The sequence numbers of each kind, oldest first.
    by_kind: BTreeMap<EventKind, VecDeque<u64>>,
    /// The retained transfers. Several nodes can record the same one, and only the first is kept.
    transfers: BTreeMap<TransferKey, Arc<Event>>,
    /// The interruptions that their holder has disproved.
    retracted: BTreeSet<TransferKey>,
    /// Covers every record received, including evicted records and duplicate transfers.
    seen: VersionVector,
}

impl EventLog {
    /// Restores a log from its records, which keep their sequence numbers.
    pub(super) fn restore(records: impl IntoIterator<Item = Record>) -> Self {
        let mut log = Self::default();
        for record in records {
            if record.event.sequence > log.last_sequence() && log.admit(&record) {
                log.store(record);
            }
        }

        log
    }

    /// Adds a record under the next sequence number, unless it is known. Each node's records must
    /// arrive in order.
    pub(super) fn insert(&mut self, mut record: Record) {
        if self.admit(&record) {
            Arc::make_mut(&mut record.event).sequence = self.last_sequence() + 1;
            self.store(record);
        }
    }

    /// Marks `record` as seen. Returns false if it was seen before, or another node has recorded
    /// the same transfer.
    fn admit(&mut self, record: &Record) -> bool {
        if has_seen(&self.seen, record) {
            return false;
        }

        self.seen.insert(record.origin, record.version);
        transfer_key(&record.event).is_none_or(|key| !self.transfers.contains_key(&key))
    }

    /// Adds `record` to all indexes, and evicts the oldest event of its kind if that is full.
    fn store(&mut self, record: Record) {
        let Event { kind, sequence, .. } = *record.event;
        if let Some(key) = transfer_key(&record.event) {
            self.transfers.insert(key, record.event.clone());
        }
        self.retracted.extend(retracted_key(&record.event));
        self.records.insert(sequence, record);

        let sequences = self.by_kind.entry(kind).or_default();
        sequences.push_back(sequence);

        let capacity = if kind == EventKind::Vip {
            VIP_CAPACITY
        } else {
            DEFAULT_CAPACITY
        };
        if sequences.len() > capacity {
            self.evict_oldest(kind);
        }
    }

    fn evict_oldest(&mut self, kind: EventKind) {
        let Some(sequence) = self.by_kind.get_mut(&kind).and_then(VecDeque::pop_front) else {
            return;
        };
        let Some(oldest) = self.records.remove(&sequence) else {
            return;
        };

        if let Some(key) = transfer_key(&oldest.event) {
            self.transfers.remove(&key);
        }
        if let Some(key) = retracted_key(&oldest.event) {
            self.retracted.remove(&key);
        }
    }

    /// The sequence number of the newest event, or 0 if the log is empty.
    pub(super) fn last_sequence(&self) -> u64 {
        self.records
            .last_key_value()
            .map_or(0, |(sequence, _)| *sequence)
    }

    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    pub(super) fn seen(&self) -> &VersionVector {
        &self.seen
    }

    /// The records with a sequence number above `sequence`, in order.
    pub(super) fn after(&self, sequence: u64) -> impl DoubleEndedIterator<Item = &Record> {
        self.records
            .range((Excluded(sequence), Unbounded))
            .map(|(_, record)| record)
    }

    /// The records that a log with the vector `seen` lacks, in an order that it can insert.
    pub(super) fn missing_from<'a>(
        &'a self,
        seen: &'a VersionVector,
    ) -> impl Iterator<Item = &'a Record> {
        self.records
            .values()
            .filter(|record| !has_seen(seen, record))
    }

    /// The matching events, in order of arrival.
    pub(super) fn query(&self, filter: &EventFilter) -> Vec<Arc<Event>> {
        let newest_first = self
            .after(filter.after.unwrap_or(0))
            .rev()
            .map(|record| &record.event);
        let matching = newest_first
            .filter(|event| filter.matches(event) && (filter.verbose || !self.is_detail(event)))
            .take(filter.limit.unwrap_or(usize::MAX));

        let mut events: Vec<_> = matching.cloned().collect();
        events.reverse();
        events
    }

    /// Whether only [`EventFilter::verbose`] selects `event`.
    fn is_detail(&self, event: &Event) -> bool {
        let Some(key) = transfer_key(event) else {
            return event.internal;
        };

        if self.is_disproved(&key, event) {
            return true;
        }

        let later = self.transfers.range((Excluded(&key), Unbounded));
        later
            .take_while(|(later, _)| later.lease == key.lease)
            .take(MAX_COVERED_TRANSFERS)
            .any(|(_, later)| event.is_covered_by(later) || event.is_explained_by(later))
    }

    /// Whether `event`, which has `key`, begins or ends an outage that the holder has disproved.
    fn is_disproved(&self, key: &TransferKey, event: &Event) -> bool {
        if event.code != EventCode::VipResumed || !event.is_from_observer() {
            return self.retracted.contains(key);
        }

        let mut earlier = self.transfers.range(..key).rev();
        let start = earlier.find(|(_, earlier)| earlier.code != EventCode::VipResumed);
        start.is_some_and(|(start, _)| start.lease == key.lease && self.retracted.contains(start))
    }

    /// The interruptions of `group` under `token` that observers have recorded, and that stand.
    pub(super) fn observed_interruptions(&self, group: &str, token: u64) -> Vec<Arc<Event>> {
        self.transfers_in(group, token, token)
            .filter(|event| event.code == EventCode::VipInterrupted && event.is_from_observer())
            .cloned()
            .collect()
    }

    /// The latest known change of the holder of `group`, whenever it arrived.
    pub(super) fn last_transfer(&self, group: &str) -> Option<&Arc<Event>> {
        self.transfers_of(group).next()
    }

    /// The interruptions of `group` that no holder has ended, newest first.
    pub(super) fn open_interruptions(&self, group: &str) -> impl Iterator<Item = &Arc<Event>> {
        self.transfers_of(group)
            .skip_while(|event| event.code == EventCode::VipLost)
            .take_while(|event| event.code == EventCode::VipInterrupted)
    }

    /// The transfers of `group`, newest first.
    fn transfers_of(&self, group: &str) -> impl Iterator<Item = &Arc<Event>> + use<'_> {
        self.transfers_in(group, 0, u64::MAX)
    }

    /// The transfers of `group` from the token `first` to `last`, newest first. Disproved ones are
    /// omitted.
    fn transfers_in(
        &self,
        group: &str,
        first: u64,
        last: u64,
    ) -> impl Iterator<Item = &Arc<Event>> + use<'_> {
        let key = |position| TransferKey {
            lease: group.to_owned(),
            position,
        };
        let all = key((first, TransferPhase::Granted))..=key((last, TransferPhase::Ended));
        self.transfers
            .range(all)
            .rev()
            .filter(|(key, event)| !self.is_disproved(key, event))
            .map(|(_, event)| event)
    }
}

fn has_seen(seen: &VersionVector, record: &Record) -> bool {
    seen.get(&record.origin)
        .is_some_and(|version| *version >= record.version)
}

fn transfer_key(event: &Event) -> Option<TransferKey> {
    let position = event.transfer_position()?;
    Some(TransferKey {
        lease: event.lease().to_owned(),
        position,
    })
}

/// The key of the interruption that `event` disproves, if it is a retraction.
fn retracted_key(event: &Event) -> Option<TransferKey> {
    let transfer = event.transfer.as_ref()?;
    (event.code == EventCode::VipInterruptionRetracted).then(|| TransferKey {
        lease: event.lease().to_owned(),
        position: (transfer.token, TransferPhase::Held(event.time)),
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::cluster::history::event::{NewEvent, Transfer, TransferCause};
    use crate::problem::Severity;
    use hamesh_config::VipMode;
    use jiff::{SignedDuration, Timestamp};

    pub(in crate::cluster::history) fn record(origin: u64, number: u64, kind: EventKind) -> Record {
        let code = EventCode::KNOWN.iter().find(|code| code.kind() == kind);
        let event = NewEvent::new(
            code.unwrap().clone(),
            Severity::Info,
            "web",
            format!("{origin}.{number}"),
        )
        .0;
        Record {
            origin: NodeId(origin),
            version: Version {
                incarnation: 1,
                number,
            },
            event: Arc::new(event),
        }
    }

    fn transfer(origin: u64, number: u64, token: u64, to: Option<&str>) -> Record {
        let mut record = record(origin, number, EventKind::Vip);
        let to = to.map(str::to_owned);
        let cause = TransferCause::Released;
        Arc::make_mut(&mut record.event).transfer =
            Some(Transfer::new(None, to, token, cause, String::new()));
        record
    }

    fn log_of(records: impl IntoIterator<Item = Record>) -> EventLog {
        let mut log = EventLog::default();
        records.into_iter().for_each(|record| log.insert(record));
        log
    }

    #[test]
    fn transfers_within_a_failover_and_internal_events_are_details() {
        let transfer = |code, to: Option<&str>, token, seconds, outage_ms| {
            let from = Some("lb1".to_owned());
            let cause = TransferCause::LeaseExpired;
            let transfer = Transfer {
                outage_ms,
                ..Transfer::new(from, to.map(str::to_owned), token, cause, String::new())
            };
            let time = Timestamp::UNIX_EPOCH + SignedDuration::from_secs(seconds);
            NewEvent::transfer(code, Severity::Info, "web", VipMode::Vrrp, transfer).at(time)
        };

        // lb1 records all events. It fails at second 8, just after its last grant.
        let events = [
            transfer(EventCode::VipInterrupted, None, 1, 1, None),
            transfer(EventCode::VipMoved, Some("lb1"), 2, 8, None),
            transfer(EventCode::VipMoved, Some("lb2"), 100, 10, Some(2000)),
            transfer(EventCode::VipInterrupted, None, 2, 9, None),
            transfer(EventCode::VipMoved, Some("lb2"), 3, 9, None),
            transfer(EventCode::VipLost, None, 3, 60, None),
            // The first outage precedes the release, and the second is noticed after it.
            transfer(EventCode::VipInterrupted, None, 200, 70, None),
            transfer(EventCode::VipLost, None, 200, 80, None),
            transfer(EventCode::VipInterrupted, None, 200, 90, None),
            NewEvent::new(EventCode::NodeJoined, Severity::Info, "lb1", "").internal(),
            // A lasting outage stays listed, although its failover accounts for it.
            transfer(EventCode::VipInterrupted, None, 300, 100, None),
            transfer(EventCode::VipMoved, Some("lb1"), 301, 142, Some(42_000)),
        ];

        let mut log = EventLog::default();
        for (number, NewEvent(event)) in (1..).zip(events) {
            let node = "lb1".to_owned();
            log.insert(Record {
                event: Arc::new(Event { node, ..event }),
                ..record(1, number, EventKind::Vip)
            });
        }

        let sequences = |verbose| {
            let events = log.query(&EventFilter {
                verbose,
                ..EventFilter::default()
            });
            events
                .iter()
                .map(|event| event.sequence)
                .collect::<Vec<_>>()
        };
        assert_eq!(sequences(false), [1, 2, 3, 7, 8, 11, 12]);
        assert_eq!(sequences(true), Vec::from_iter(1..=12));
    }

    fn messages(log: &EventLog, filter: EventFilter) -> Vec<String> {
        log.query(&filter)
            .iter()
            .map(|event| event.message.clone())
            .collect()
    }

    #[test]
    fn flapping_server_does_not_displace_other_kinds() {
        let flaps = (2..5000).map(|number| record(1, number, EventKind::Server));
        let log = log_of([record(1, 1, EventKind::Node)].into_iter().chain(flaps));
        assert_eq!(log.len(), DEFAULT_CAPACITY + 1);
        assert_eq!(
            messages(
                &log,
                EventFilter {
                    kind: Some(EventKind::Node),
                    ..EventFilter::default()
                }
            ),
            ["1.1"]
        );
        assert_eq!(
            messages(
                &log,
                EventFilter {
                    limit: Some(2),
                    ..EventFilter::default()
                }
            ),
            ["1.4998", "1.4999"]
        );
        assert_eq!(
            messages(
                &log,
                EventFilter {
                    after: Some(4998),
                    ..EventFilter::default()
                }
            ),
            ["1.4999"]
        );
        assert!(
            messages(
                &log,
                EventFilter {
                    after: Some(u64::MAX),
                    ..EventFilter::default()
                }
            )
            .is_empty()
        );
    }

    #[test]
    fn evicted_transfers_leave_the_index() {
        let log = log_of((1..7000).map(|number| transfer(1, number, number, Some("lb1"))));
        assert_eq!(
            (log.len(), log.transfers.len()),
            (VIP_CAPACITY, VIP_CAPACITY)
        );
    }

    #[test]
    fn transfer_recorded_by_two_nodes_appears_once() {
        let first = transfer(1, 1, 7, Some("lb1"));
        let second = transfer(2, 1, 7, Some("lb1"));
        let mut log = log_of([first.clone()]);
        let other = log_of([second.clone()]);
        log.insert(second);
        log.insert(first);
        assert_eq!(messages(&log, EventFilter::default()), ["1.1"]);
        assert_eq!(
            other.missing_from(log.seen()).count(),
            0,
            "the duplicate would be sent again"
        );
    }

    #[test]
    fn anycast_leases_with_the_same_token_are_distinct() {
        let granted = |number, lease: &str| {
            let mut record = transfer(1, number, 7, Some("lb1"));
            Arc::make_mut(&mut record.event)
                .transfer
                .as_mut()
                .unwrap()
                .lease = Some(lease.to_owned());
            record
        };
        let log = log_of([
            granted(1, "web@lb1"),
            granted(2, "dns@lb1"),
            granted(3, "web@lb1"),
        ]);
        assert_eq!(messages(&log, EventFilter::default()), ["1.1", "1.2"]);
        assert_eq!(log.last_transfer("dns@lb1").unwrap().message, "1.2");
    }

    #[test]
    fn last_transfer_follows_tokens_instead_of_arrival() {
        let log = log_of([
            transfer(1, 1, 9, None),
            transfer(2, 1, 9, Some("lb2")),
            transfer(3, 1, 7, Some("lb1")),
        ]);
        assert_eq!(log.last_transfer("web").unwrap().message, "1.1");
        assert!(log.last_transfer("we").is_none() && log.last_transfer("web2").is_none());
    }

    #[test]
    fn restored_log_keeps_sequence_numbers_and_versions() {
        let log = log_of((1..1500).map(|number| record(1, number, EventKind::Server)));
        let mut restored = EventLog::restore(log.after(0).cloned());
        assert_eq!(
            restored.query(&EventFilter::default()),
            log.query(&EventFilter::default())
        );
        restored.insert(record(1, 3, EventKind::Server));
        assert_eq!(restored.last_sequence(), 1499);
    }
}
