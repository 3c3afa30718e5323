//! `hamesh events`: prints the cluster's history, and optionally follows it.

use super::client::{Client, encode};
use super::exit::{ErrorCode, Failure};
use super::options::DaemonOptions;
use hamesh_admin::api::routes::EventList;
use hamesh_config::parse_duration;
use hamesh_model::private_text::remove_marks;
use hamesh_node::cluster::history::{Event, sort_by_time};
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::AmbiguousOffset;
use jiff::{Timestamp, ZonedDateTime};
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub struct EventsArgs {
    /// Keep running and print new events, also across restarts of the daemon.
    #[arg(long, short)]
    follow: bool,
    /// Start this long ago (10m, 2h) or at this local time (14:30, 2026-03-01, "2026-03-01
    /// 14:30:05").
    #[arg(long, value_name = "WHEN", value_parser = |text: &str| parse_since(text, &ZonedDateTime::now()))]
    since: Option<Timestamp>,
    /// Show only the events that concern this VIP group.
    #[arg(long, value_name = "NAME")]
    vip: Option<String>,
    /// Also show elections, changes of voters and logs, the steps of a revision, and fencing tokens.
    #[arg(short, long)]
    verbose: bool,
    /// Print one JSON object per line. Its field names are stable.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    daemon: DaemonOptions,
}

impl EventsArgs {
    pub fn run(self) -> Result<(), Failure> {
        let client = self.daemon.client()?;
        let EventList { mut events } = client.get(&format!("/v1/events?{}", self.query(0)))?;
        let last_sequence = events.last().map_or(0, |event| event.sequence);
        sort_by_time(&mut events, Timestamp::now());

        if let Err(error) = self.print_all(&events) {
            return ignore_closed_pipe(error);
        }
        if self.follow {
            self.follow(&client, last_sequence)?;
        }
        Ok(())
    }

    /// Prints the events with a sequence number above `after` as they arrive.
    ///
    /// Reconnects whenever the daemon is unreachable. Returns when the output cannot be written, or
    /// the daemon rejects the request.
    fn follow(&self, client: &Client, mut after: u64) -> Result<(), Failure> {
        let mut is_connected = true;
        loop {
            let path = format!("/v1/events/stream?{}", self.query(after));
            let result = client.stream(&path, |event: Option<Event>| {
                if !is_connected {
                    is_connected = true;
                    eprintln!("hamesh: reconnected");
                }

                let Some(event) = event else {
                    return ControlFlow::Continue(());
                };
                after = event.sequence;
                match self.print(&event) {
                    Ok(()) => ControlFlow::Continue(()),
                    Err(error) => ControlFlow::Break(error),
                }
            });

            match result {
                Ok(output_error) => return ignore_closed_pipe(output_error),
                Err(failure) if !matches!(failure.code(), ErrorCode::DaemonUnreachable) => {
                    return Err(failure);
                }
                Err(_) if is_connected => {
                    is_connected = false;
                    eprintln!("hamesh: lost the daemon; reconnecting");
                }
                Err(_) => {}
            }

            sleep(RECONNECT_INTERVAL);
        }
    }

    /// Returns the URL query for the selected events with a sequence number above `after`.
    fn query(&self, after: u64) -> String {
        let mut query = format!("after={after}");
        if let Some(since) = self.since {
            query += &format!("&since={since:.3}");
        }
        if let Some(vip) = &self.vip {
            query += &format!("&vip={}", encode(vip));
        }
        if self.verbose {
            query += "&verbose=true";
        }

        query
    }

    fn print_all(&self, events: &[Arc<Event>]) -> io::Result<()> {
        for event in events {
            self.print(event)?;
        }
        Ok(())
    }

    fn print(&self, event: &Event) -> io::Result<()> {
        if self.json {
            return writeln!(io::stdout(), "{}", serde_json::to_string(event)?);
        }

        let line = format_event(event, &ZonedDateTime::now());
        match &event.transfer {
            Some(transfer) if self.verbose => {
                writeln!(io::stdout(), "{line} (token {})", transfer.token)
            }
            Some(_) | None => writeln!(io::stdout(), "{line}"),
        }
    }
}

/// Fails with the output error, unless a reader such as `head` has closed the pipe.
fn ignore_closed_pipe(error: io::Error) -> Result<(), Failure> {
    if error.kind() == io::ErrorKind::BrokenPipe {
        Ok(())
    } else {
        Err(error.into())
    }
}

/// Formats `event` as `TIME SUBJECT MESSAGE`, in the time zone of `now`.
///
/// The time includes the date, unless the event is from today.
pub fn format_event(event: &Event, now: &ZonedDateTime) -> String {
    format!(
        "{} {} {}",
        format_time(event.time, now),
        event.subject,
        remove_marks(&event.message)
    )
}

fn format_time(time: Timestamp, now: &ZonedDateTime) -> String {
    let time = now.time_zone().to_datetime(time);
    let format = if time.date() == now.date() {
        "%T"
    } else {
        "%F %T"
    };
    time.strftime(format).to_string()
}

/// Parses the value of `--since`: a duration before `now`, an RFC 3339 time, or a local time.
fn parse_since(text: &str, now: &ZonedDateTime) -> Result<Timestamp, &'static str> {
    const USAGE: &str =
        "use a duration such as 10m, or a time such as 14:30 or \"2026-03-01 14:30\"";

    if let Ok(duration) = parse_duration(text) {
        let start = now.timestamp().checked_sub(duration);
        return Ok(start.unwrap_or_default().max(Timestamp::UNIX_EPOCH));
    }

    if let Ok(time) = text.parse() {
        return Ok(time);
    }

    let local = parse_local_time(text, now).ok_or(USAGE)?;
    let time = now.time_zone().to_ambiguous_timestamp(local);
    if matches!(time.offset(), AmbiguousOffset::Gap { .. }) {
        return Err("the local time zone skips this time");
    }
    time.earlier().map_err(|_| USAGE)
}

/// Parses a date, a time of day, or both.
///
/// A time of day means its latest occurrence, so that `23:50` also works after midnight.
fn parse_local_time(text: &str, now: &ZonedDateTime) -> Option<DateTime> {
    // ISO 8601 would reject `9:30`, and take a duration without its unit for an hour.
    let parse_date = |text| Date::strptime("%F", text).ok();
    let parse_time = |text| {
        Time::strptime("%T%.f", text)
            .or_else(|_| Time::strptime("%R", text))
            .ok()
    };

    if let Some((date, time)) = text.split_once([' ', 'T']) {
        return Some(parse_date(date)?.to_datetime(parse_time(time)?));
    }
    if let Some(date) = parse_date(text) {
        return Some(date.into());
    }

    let time = parse_time(text)?;
    let date = if time <= now.time() {
        now.date()
    } else {
        now.date().yesterday().ok()?
    };
    Some(date.to_datetime(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> ZonedDateTime {
        "2026-03-02T00:30:00+02:00[+02:00]".parse().unwrap()
    }

    #[test]
    fn since_accepts_durations_and_local_times() {
        for (text, expected) in [
            ("10m", "2026-03-01T22:20:00Z"),
            ("500years", "1970-01-01T00:00:00Z"),
            ("00:10", "2026-03-01T22:10:00Z"),
            ("9:30", "2026-03-01T07:30:00Z"),
            ("23:50:05", "2026-03-01T21:50:05Z"),
            ("2026-02-01", "2026-01-31T22:00:00Z"),
            ("2026-02-01 14:30", "2026-02-01T12:30:00Z"),
            ("2026-02-01T14:30:00-01:00", "2026-02-01T15:30:00Z"),
        ] {
            assert_eq!(
                parse_since(text, &now()),
                Ok(expected.parse().unwrap()),
                "{text}"
            );
        }
        for invalid in ["", "10", "soon", "25:00", "2026-02-30"] {
            parse_since(invalid, &now()).unwrap_err();
        }
    }

    #[test]
    fn time_is_local_and_has_a_date_unless_today() {
        let format = |time: &str| format_time(time.parse().unwrap(), &now());
        assert_eq!(format("2026-03-01T22:00:01Z"), "00:00:01");
        assert_eq!(format("2026-03-01T21:59:59Z"), "2026-03-01 23:59:59");
    }
}
