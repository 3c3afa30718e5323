//! Finds out whether the lease of a holder has lapsed, for a session that is its heir.
//!
//! The heir's renewals list the holders, and the acknowledgements report on them. An idle cluster
//! thus sends no further messages. This is case 6 in the [crate documentation](crate).

use crate::clock::{LeaseInstant, promise_duration};
use crate::message::{Ack, LapseReport};
use hamesh_state::command::{NodeId, SessionId};
use hamesh_state::membership::Membership;
use hamesh_state::state::{Grant, State};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Delays the renewal that is to find a lapse, so that a slower reply does not just miss it.
const QUERY_MARGIN: Duration = Duration::from_millis(2);

/// The holders that one session watches, and the lapses that it has found.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Lapses {
    /// The promise duration of each holder that is not known to have lapsed.
    watched: BTreeMap<SessionId, Duration>,
    /// For each lapsed holder, the log index up to which its heirs were named before the lapse.
    lapsed: BTreeMap<SessionId, u64>,
    /// The recent renewals that requested reports, by sequence number.
    queries: BTreeMap<u64, Query>,
    /// When the promise of one more voter will have elapsed, unless the holder renews.
    next_query: Option<LeaseInstant>,
}

/// One transmission of a renewal. All values are those at that time, because a later entry may name
/// another heir.
#[derive(Clone, Debug, Hash)]
struct Query {
    sent_at: LeaseInstant,
    applied: u64,
    elapsed: Vec<ElapsedPromise>,
}

/// A voter whose last promise to `holder` had elapsed when a query was sent.
#[derive(Clone, Debug, Hash)]
struct ElapsedPromise {
    holder: SessionId,
    voter: NodeId,
    membership: Membership,
}

impl Query {
    /// Whether no quorum of `membership` can have renewed the lease of `holder` in time.
    fn excludes_renewal(&self, holder: SessionId, membership: &Membership) -> bool {
        let voters = self
            .elapsed
            .iter()
            .filter(|elapsed| elapsed.holder == holder && elapsed.membership == *membership)
            .map(|elapsed| elapsed.voter);
        membership.intersects_every_majority(&voters.collect())
    }
}

impl Lapses {
    /// Watches the holders whose heir is `sid` in `state`, and forgets all others.
    pub(super) fn update(&mut self, sid: SessionId, state: &State) {
        self.watched.clear();
        let mut holders = BTreeSet::new();
        for inheritance in state.inheritances(sid) {
            let holder = inheritance.holder.sid;
            holders.insert(holder);

            if !self.has_lapsed_since_naming(inheritance.holder, inheritance.heir)
                && let Some(session) = state.sessions.get(&holder)
            {
                self.watched.insert(holder, session.promise);
            }
        }

        self.lapsed.retain(|holder, _| holders.contains(holder));
        if self.watched.is_empty() {
            self.next_query = None;
        }
    }

    /// Whether the lease of `holder` has lapsed since `heir` was named.
    ///
    /// An earlier lapse proves nothing, because the session may have been a standby then.
    pub(super) fn has_lapsed_since_naming(&self, holder: &Grant, heir: &Grant) -> bool {
        self.lapsed
            .get(&holder.sid)
            .is_some_and(|applied| heir.required_index <= *applied)
    }

    /// The value of [`crate::message::Renew::lapsed`].
    pub(super) fn lapsed(&self) -> BTreeSet<SessionId> {
        self.lapsed.keys().copied().collect()
    }

    /// When a renewal may find a lapse.
    pub(super) fn next_query(&self) -> Option<LeaseInstant> {
        self.next_query
    }

    /// Notes that renewal `seq` is about to be sent, and returns its
    /// [`crate::message::Renew::watched`]. `applied` is the index of the last [`Self::update`].
    pub(super) fn start_query(
        &mut self,
        now: LeaseInstant,
        seq: u64,
        applied: u64,
        ttl: Duration,
    ) -> BTreeSet<SessionId> {
        self.next_query = None;
        self.queries
            .retain(|_, query| !now.reached(query.sent_at + ttl));

        if !self.watched.is_empty() {
            let query = Query {
                sent_at: now,
                applied,
                elapsed: Vec::new(),
            };
            self.queries.insert(seq, query);
        }
        self.watched.keys().copied().collect()
    }

    /// Counts the reports in `ack`, and returns whether they have proved a lapse. Call
    /// [`Self::update`] if so.
    pub(super) fn handle_ack(&mut self, now: LeaseInstant, voter: NodeId, ack: &Ack) -> bool {
        let Some(query) = self.queries.get_mut(&ack.seq) else {
            return false;
        };

        // The voters reply at different times, so the idle times must reach back to one instant.
        let round_trip = query.sent_at.wait_time(now);
        let reply_delay = promise_duration(round_trip, Duration::ZERO);

        let mut has_found_lapse = false;
        for (&holder, &report) in &ack.reports {
            let Some(&promise) = self.watched.get(&holder) else {
                continue;
            };

            let has_lapsed = match report {
                LapseReport::Ended => true,
                LapseReport::Idle(idle_time) if idle_time >= promise + reply_delay => {
                    query.elapsed.push(ElapsedPromise {
                        holder,
                        voter,
                        membership: ack.membership.clone(),
                    });
                    query.excludes_renewal(holder, &ack.membership)
                }
                LapseReport::Idle(idle_time) => {
                    let due = now + (promise + reply_delay - idle_time) + QUERY_MARGIN;
                    self.next_query = Some(self.next_query.map_or(due, |next| next.earlier(due)));
                    false
                }
            };

            if has_lapsed && self.lapsed.get(&holder) < Some(&query.applied) {
                self.lapsed.insert(holder, query.applied);
                has_found_lapse = true;
            }
        }

        has_found_lapse
    }
}
