//! Follows the start and the stop of `keepalived.service`.

use super::{AdminError, BASE_COMPLETION_TIMEOUT, CommandHandler};
use std::mem;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often a director that leaves service is checked for VIPs that it still serves.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl CommandHandler {
    pub(super) fn enter_service(&self) -> String {
        // The director discards its tracking results first, so that it misses no new one.
        self.collector.failover.set_in_service(true);
        self.in_service
            .send_if_modified(|in_service| !mem::replace(in_service, true));
        "this node is in service".to_owned()
    }

    /// Waits until no VIP is served here. That needs no quorum.
    pub(super) async fn leave_service(&self) -> Result<String, AdminError> {
        let failover = &self.collector.failover;
        self.in_service.send_replace(false);
        failover.set_in_service(false);

        let released = async {
            while failover.serves_any_vip().await {
                sleep(RELEASE_POLL_INTERVAL).await;
            }
        };
        timeout(BASE_COMPLETION_TIMEOUT, released)
            .await
            .map_err(|_| AdminError::ReleaseTimedOut)?;
        Ok("this node is out of service, and keeps its vote".to_owned())
    }
}
