//! Answers the signals that request a dump.

use super::binary::without_replacement;
use super::dump_formats::{format_data, format_json, format_statistics};
use super::signals::{DumpRequest, DumpRequests};
use crate::cli::client::Client;
use crate::cli::exit::Failure;
use crate::setup::dump_files::{Dump, DumpFiles};
use hamesh_admin::api::routes::RouterList;
use hamesh_vrrp::statistics::Statistics;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// A dump that is not replaced within this time is removed. An exporter reads the file 100 ms after
/// its signal, and must not take an old state for the answer.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_millis(80);
/// The time limit for the daemon's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Writes a dump for each of the `requests`. A reload can change the result of `locate`.
pub fn serve(requests: DumpRequests, socket: PathBuf, locate: fn() -> DumpFiles) {
    let mut dumper = Dumper {
        client: Client::new(socket).with_timeout(RESPONSE_TIMEOUT),
        locate,
        cleared: ClearedStatistics::default(),
    };

    for request in requests {
        if let Err(failure) = without_replacement(|| dumper.dump(request)) {
            failure.print();
        }
    }
}

struct Dumper {
    client: Client,
    locate: fn() -> DumpFiles,
    cleared: ClearedStatistics,
}

impl Dumper {
    fn dump(&mut self, request: DumpRequest) -> Result<(), Failure> {
        let deadline = Instant::now() + REPLACEMENT_TIMEOUT;
        let files = (self.locate)();
        let dump = match request {
            DumpRequest::Data => Dump::Data,
            DumpRequest::Statistics | DumpRequest::ClearStatistics => Dump::Statistics,
            DumpRequest::Json => Dump::Json,
        };

        let mut routers = match self.fetch_routers(deadline, || files.remove(dump)) {
            Ok(routers) => routers,
            Err(failure) => {
                files.remove_all()?;
                return Err(failure.with_advice("The dump files were removed"));
            }
        };
        let clears = request == DumpRequest::ClearStatistics;
        self.cleared.subtract_from(&mut routers, clears);

        let text = match dump {
            Dump::Data => format_data(&routers),
            Dump::Statistics => format_statistics(&routers),
            Dump::Json => format_json(&routers, files.options.wraps_json)?,
        };
        if let Err(error) = files.write(dump, &text) {
            files.remove(dump).ok();
            return Err(error.into());
        }
        Ok(())
    }

    /// Queries the daemon, and calls `on_delay` if it has not responded at `deadline`.
    fn fetch_routers(
        &self,
        deadline: Instant,
        on_delay: impl FnOnce() -> anyhow::Result<()>,
    ) -> Result<RouterList, Failure> {
        let (sender, receiver) = mpsc::channel();
        let routers: RouterList = thread::scope(|scope| {
            scope.spawn(move || sender.send(self.client.get("/v1/routers")).ok());

            match receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(response) => response,
                Err(_) => {
                    on_delay()?;
                    receiver.recv()?
                }
            }
        })?;

        if routers.router_id.is_none() {
            return Err("the daemon reports no VRRP state. See `hamesh status`".into());
        }
        Ok(routers)
    }
}

/// The daemon's statistics at the last signal that has cleared them. Its metrics keep counting.
#[derive(Default)]
struct ClearedStatistics {
    /// The start of the daemon to which the values belong.
    incarnation: u64,
    by_instance: BTreeMap<String, Statistics>,
}

impl ClearedStatistics {
    /// Leaves in `routers` only the counts since the last clearing. With `clears`, the next call
    /// counts from this one.
    fn subtract_from(&mut self, routers: &mut RouterList, clears: bool) {
        let mut previous = std::mem::take(&mut self.by_instance);
        if self.incarnation != routers.incarnation {
            self.incarnation = routers.incarnation;
            previous.clear();
        }

        for instance in &mut routers.instances {
            let baseline = previous.remove(&instance.name).unwrap_or_default();
            let increase = instance.statistics.since(&baseline);
            let total = std::mem::replace(&mut instance.statistics, increase);

            let next = if clears { total } else { baseline };
            self.by_instance.insert(instance.name.clone(), next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_vrrp::statistics::Counter;
    use serde_json::json;

    #[test]
    fn statistics_count_from_the_last_clearing_or_start() {
        let mut cleared = ClearedStatistics::default();
        for (incarnation, total, clears, expected) in [
            (1, 5, false, 5),
            (1, 7, true, 7),
            (1, 7, false, 0),
            (1, 10, false, 3),
            (2, 9, false, 9),
        ] {
            let instance = json!({
                "name": "web", "vrid": 1, "interface": "eth0", "addresses": [],
                "state": "MASTER", "initial_state": "MASTER", "wanted_state": "MASTER",
                "base_priority": 100, "effective_priority": 100,
                "vmac_xmit_base": false, "garp_delay_secs": 5,
                "last_transition": "2026-01-01T00:00:00Z",
                "statistics": { "advert_sent": total },
            });
            let mut routers = RouterList {
                incarnation,
                instances: vec![serde_json::from_value(instance).unwrap()],
                ..RouterList::default()
            };

            cleared.subtract_from(&mut routers, clears);
            let sent = routers.instances[0].statistics.get(Counter::AdvertSent);
            assert_eq!(sent, expected, "{incarnation} {total}");
        }
    }
}
