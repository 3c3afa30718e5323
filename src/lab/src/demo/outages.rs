//! Reports the outages of a client as they happen.

use super::console::{Console, milliseconds};
use crate::client::Client;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A shorter outage is reported only when it has ended.
const ONGOING_OUTAGE: Duration = Duration::from_millis(500);

/// Prints a line when `client` loses or regains the VIP, or another director replies. Runs until
/// `stop` is closed.
pub(super) fn report_outages(console: &Console, client: &Client, stop: &Receiver<()>) {
    let name = client.name();
    let (mut previous_reply, mut previous_server) = client.last_reply();
    let mut is_reported = false;
    while stop.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let (reply, server) = client.last_reply();
        if reply == previous_reply {
            if !is_reported && reply.elapsed() > ONGOING_OUTAGE {
                console.print(&format!("{name}: no reply from the VIP"));
                is_reported = true;
            }
            continue;
        }
        let outage = client.longest_outage(previous_reply, reply);
        if !outage.is_zero() {
            console.print(&format!(
                "{name}: {server} replies after an outage of {}",
                milliseconds(outage)
            ));
        } else if server != previous_server {
            console.print(&format!("{name}: {server} replies, without an outage"));
        }
        (previous_reply, previous_server, is_reported) = (reply, server, false);
    }
}
