//! The wait of a joining node whose name still belongs to a member.
//!
//! That member may have failed a moment ago, and then counts as running until its session has ended.
//! The wait is limited, because the node would otherwise replace a healthy member at its next reboot.

use crate::cli::output::{PLAIN, paint};
use hamesh_mesh::join::{JoinError, JoinRefusal, JoinToken};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The session of a standby lasts two leases. This further time covers the timeout of its
/// connections, an election, and the commands that end the session.
const DETECTION_TIME: Duration = Duration::from_secs(4);
/// Ends the wait before the token of a join by secret expires, which would begin it anew.
const MAX_WAIT: Duration = Duration::from_secs(110);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs `exchange`, and repeats it for two leases while the node's name is in use.
pub async fn outwait_namesake<T>(
    token: &JoinToken,
    exchange: impl AsyncFn() -> Result<T, JoinError>,
) -> Result<T, JoinError> {
    let mut result = exchange().await;
    let Err(JoinError::Refused(JoinRefusal::NameInUse { name, address })) = &result else {
        return result;
    };

    let limit = (2 * token.lease_ttl.unwrap_or_default() + DETECTION_TIME).min(MAX_WAIT);
    let deadline = Instant::now() + limit;
    let reason = format!(
        "waiting: the cluster still counts {name} at {address} as running. If that member has \
         failed, its name is free within {limit:?}"
    );
    println!("{}", paint(PLAIN, reason));

    while let Err(JoinError::Refused(JoinRefusal::NameInUse { .. })) = result
        && Instant::now() < deadline
    {
        sleep(RETRY_INTERVAL).await;
        result = exchange().await;
    }
    result
}
