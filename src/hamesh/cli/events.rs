//! `hamesh events`: prints the cluster's history, and optionally follows it.

use super::client::{Client, encode};
use super::exit::{ErrorCode, Failure};
use super::options::DaemonOptions;
use chrono::{
    DateTime, Local, NaiveDate, NaiveDateTime, NaiveTime, SecondsFormat, TimeDelta, TimeZone, Utc,
};
use hamesh_config::parse_duration;
use hamesh_node::admin::api::routes::EventList;
use hamesh_node::cluster::history::{Event, sort_by_time};
use std::fmt::Display;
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
    #[arg(long, value_name = "WHEN", value_parser = |text: &str| parse_since(text, &Local::now()))]
    since: Option<DateTime<Utc>>,
    /// Show only the events that concern this VIP group.
    #[arg(long, value_name = "NAME")]
    vip: Option<String>,
    /// Also show elections, changes of voters and logs, and fencing tokens.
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
        sort_by_time(&mut events, Utc::now());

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
            let since = since.to_rfc3339_opts(SecondsFormat::Millis, true);
            query += &format!("&since={since}");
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

        let line = format_event(event, &Local::now());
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
pub fn format_event<Z: TimeZone<Offset: Display>>(event: &Event, now: &DateTime<Z>) -> String {
    format!(
        "{} {} {}",
        format_time(event.time, now),
        event.subject,
        event.message
    )
}

fn format_time<Z: TimeZone<Offset: Display>>(time: DateTime<Utc>, now: &DateTime<Z>) -> String {
    let time = time.with_timezone(&now.timezone());
    let format = if time.date_naive() == now.date_naive() {
        "%H:%M:%S"
    } else {
        "%Y-%m-%d %H:%M:%S"
    };
    time.format(format).to_string()
}

/// Parses the value of `--since`: a duration before `now`, an RFC 3339 time, or a local time.
fn parse_since<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Result<DateTime<Utc>, &'static str> {
    if let Ok(duration) = parse_duration(text) {
        let start = TimeDelta::from_std(duration)
            .ok()
            .and_then(|duration| now.to_utc().checked_sub_signed(duration));
        return Ok(start.unwrap_or_default().max(DateTime::UNIX_EPOCH));
    }

    if let Ok(time) = DateTime::parse_from_rfc3339(text) {
        return Ok(time.to_utc());
    }

    let local = parse_local_time(text, now)
        .ok_or("use a duration such as 10m, or a time such as 14:30 or \"2026-03-01 14:30\"")?;
    let time = now.timezone().from_local_datetime(&local).earliest();
    Ok(time.ok_or("the local time zone skips this time")?.to_utc())
}

/// Parses a date, a time of day, or both.
///
/// A time of day means its latest occurrence, so that `23:50` also works after midnight.
fn parse_local_time<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Option<NaiveDateTime> {
    if let Some((date, time)) = text.split_once([' ', 'T']) {
        return Some(NaiveDateTime::new(date.parse().ok()?, time.parse().ok()?));
    }
    if let Ok(date) = text.parse::<NaiveDate>() {
        return Some(date.into());
    }

    let time: NaiveTime = text.parse().ok()?;
    let today = now.date_naive();
    let date = if time <= now.time() {
        today
    } else {
        today.pred_opt()?
    };
    Some(date.and_time(time))
}

#[cfg(test)]
mod tests {
    use super::*;
    use chrono::FixedOffset;

    fn now() -> DateTime<FixedOffset> {
        "2026-03-02T00:30:00+02:00".parse().unwrap()
    }

    #[test]
    fn since_accepts_durations_and_local_times() {
        for (text, expected) in [
            ("10m", "2026-03-01T22:20:00Z"),
            ("500years", "1970-01-01T00:00:00Z"),
            ("00:10", "2026-03-01T22:10:00Z"),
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
