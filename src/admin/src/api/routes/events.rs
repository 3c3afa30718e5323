//! The routes of the event history.

#![expect(
    unused_qualifications,
    reason = "in the code that utoipa generates for query parameters"
)]

use super::context::Api;
use crate::api::error::ApiError;
use crate::api::http::Connection;
use axum::Extension;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::sse::{self, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, StreamExt, stream};
use hamesh_node::cluster::history::{Event, EventFilter, EventKind, History};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use utoipa::{IntoParams, ToSchema};

/// How often an idle stream sends a comment, so that clients and proxies know that it is alive.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The response to `GET /v1/events`.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct EventList {
    /// In order of arrival at this node. Sort by `time` to display them.
    pub events: Vec<Arc<Event>>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct EventParameters {
    /// Only events at or after this time.
    since: Option<Timestamp>,
    /// Only events with a greater `sequence`.
    after: Option<u64>,
    /// Only events that concern this VIP or sync group.
    #[param(example = "web")]
    vip: Option<String>,
    /// Only events of this kind.
    kind: Option<EventKind>,
    /// Only this many of the past events, those that arrived last.
    limit: Option<usize>,
    /// Also the internal events, and the interruptions that a failover's event describes too.
    verbose: Option<bool>,
}

impl EventParameters {
    /// Converts the parameters to a filter.
    ///
    /// Fails if `vip` names no VIP, no sync group, and no removed VIP that is still in the history.
    fn into_filter(self, api: &Api) -> Result<EventFilter, ApiError> {
        let Self {
            since,
            after,
            vip,
            kind,
            limit,
            verbose,
        } = self;

        if let Some(name) = &vip
            && !api.config().sync_groups.contains_key(name)
            && let Err(unknown) = api.ensure_vip_exists(name)
        {
            let last_event = EventFilter {
                vip: vip.clone(),
                limit: Some(1),
                ..EventFilter::default()
            };
            if api.history().query(&last_event).is_empty() {
                return Err(unknown.into());
            }
        }

        Ok(EventFilter {
            since,
            after,
            vip,
            kind,
            limit,
            verbose: verbose.unwrap_or(false),
        })
    }
}

/// Returns past events of the whole cluster.
#[utoipa::path(
    get,
    path = "/v1/events",
    params(EventParameters),
    responses((status = OK, description = "The matching events", body = EventList))
)]
pub(super) async fn list_events(
    State(api): State<Api>,
    Query(parameters): Query<EventParameters>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let filter = parameters.into_filter(&api)?;

    let renderer = api.summaries.clone();
    let collect = async move {
        let events = api.history().query(&filter);
        Ok(EventList { events })
    };
    renderer.json(uri.to_string(), collect).await
}

/// Sends events as they arrive, until the daemon stops or restarts.
///
/// Each server-sent event has the `sequence` as its ID and an `Event` as its data. Past events are
/// sent first if the request has `since`, `after` or `Last-Event-ID`.
#[utoipa::path(
    get,
    path = "/v1/events/stream",
    params(
        EventParameters,
        ("Last-Event-ID" = Option<u64>, Header, nullable = false, description = "Overrides `after`")
    ),
    responses((
        status = OK,
        description = "Server-sent events",
        body = String,
        content_type = "text/event-stream"
    ))
)]
pub(super) async fn stream_events(
    State(api): State<Api>,
    Query(parameters): Query<EventParameters>,
    Extension(connection): Extension<Connection>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let mut filter = parameters.into_filter(&api)?;
    if let Some(id) = headers.get("last-event-id") {
        let invalid = || {
            ApiError::new(
                StatusCode::BAD_REQUEST,
                "Last-Event-ID must be the sequence of an event",
            )
        };
        let sequence = id.to_str().ok().and_then(|id| id.parse().ok());
        filter.after = Some(sequence.ok_or_else(invalid)?);
        filter.limit = None;
    }

    let permit = api.streams.clone().try_acquire_owned().map_err(|_| {
        ApiError::new(
            StatusCode::TOO_MANY_REQUESTS,
            "too many event streams are open; close one or poll /v1/events",
        )
    })?;
    // The stream owns both guards, so they last until the client disconnects.
    let reservation = (permit, connection.exempt());

    let (start, events) = follow(api.history().clone(), filter);
    let events = events.map(move |event| {
        let _held_by_stream = &reservation;
        sse::Event::default()
            .id(event.sequence.to_string())
            .json_data(&*event)
    });

    // Send an ID first, so that a client that reconnects before its first event misses nothing.
    let messages = stream::iter([Ok(sse::Event::default().id(start.to_string()))]).chain(events);
    let messages = messages.take_until(connection.wait_for_shutdown());
    let response = Sse::new(messages).keep_alive(KeepAlive::new().interval(KEEP_ALIVE_INTERVAL));

    // By default, nginx holds a response back until its buffer is full.
    Ok(([("x-accel-buffering", "no")], response).into_response())
}

/// Streams the events that match `filter`, and also returns the sequence number after which
/// the stream starts.
///
/// A slow client needs no queue, because the stream reads the history when it is polled.
fn follow(history: History, mut filter: EventFilter) -> (u64, impl Stream<Item = Arc<Event>>) {
    let mut sequences = history.subscribe();
    let newest = *sequences.borrow();

    // The client can be ahead if this node has lost the end of its history.
    let start = match filter.after {
        Some(after) => after.min(newest),
        None if filter.since.is_some() => 0,
        None => newest,
    };
    filter.after = Some(start);
    // The limit applies only to past events, and there are none to send.
    if start == newest {
        filter.limit = None;
    }

    // The first batch must not wait for a new event.
    sequences.mark_changed();
    let cursor = Cursor {
        history,
        sequences,
        filter,
    };
    let batches = stream::unfold(cursor, |mut cursor| async move {
        let events = cursor.next_batch().await?;
        Some((stream::iter(events), cursor))
    });

    (start, batches.flatten())
}

/// The position of one stream in the history.
struct Cursor {
    history: History,
    /// The sequence number of the newest event.
    sequences: watch::Receiver<u64>,
    /// Its `after` advances with each batch.
    filter: EventFilter,
}

impl Cursor {
    /// Waits for the history to grow, and returns the new events that match.
    async fn next_batch(&mut self) -> Option<Vec<Arc<Event>>> {
        self.sequences.changed().await.ok()?;
        let examined = *self.sequences.borrow_and_update();
        let events = self.history.query(&self.filter);

        // The query may also have returned events that arrived after `examined` was read.
        let after = events
            .last()
            .map_or(examined, |event| event.sequence.max(examined));
        self.filter.after = Some(after);
        // The limit applies only to past events.
        self.filter.limit = None;
        Some(events)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use hamesh_node::cluster::history::{EventCode, NewEvent, Severity};
    use hamesh_state::command::NodeId;

    #[tokio::test]
    async fn stream_sends_each_matching_event_once() {
        let all = || EventFilter {
            kind: Some(EventKind::Node),
            ..EventFilter::default()
        };
        for (filter, past) in [
            (all(), vec![]),
            (
                EventFilter {
                    after: Some(1),
                    ..all()
                },
                vec![3],
            ),
            (
                EventFilter {
                    after: Some(99),
                    ..all()
                },
                vec![],
            ),
            (
                EventFilter {
                    since: Some(Timestamp::UNIX_EPOCH),
                    ..all()
                },
                vec![1, 3],
            ),
            (
                EventFilter {
                    after: Some(0),
                    limit: Some(1),
                    ..all()
                },
                vec![3],
            ),
        ] {
            let history = History::detached(NodeId(1), "lb1");
            let record = || {
                for code in [
                    EventCode::NodeJoined,
                    EventCode::ServerUp,
                    EventCode::NodeJoined,
                ] {
                    history.record(NewEvent::new(code, Severity::Info, "lb1", "message"));
                }
            };
            record();
            let mut events = Box::pin(follow(history.clone(), filter).1);
            let mut receive = || {
                std::iter::from_fn(|| Some(events.next().now_or_never()??.sequence))
                    .collect::<Vec<_>>()
            };
            assert_eq!(receive(), past);
            record();
            assert_eq!(receive(), [4, 6]);
        }
    }
}
