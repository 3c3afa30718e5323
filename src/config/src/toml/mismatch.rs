//! Writes the keys with which a VIP group would agree with another VRRP router.

use hamesh_vrrp::mismatch::{AuthKind, Mismatch};

/// Returns advice such as ``set `version = 2` ``, with one line of TOML for each setting.
pub fn mismatch_advice(mismatch: Mismatch) -> String {
    let mut lines = Vec::new();
    if let Some(version) = mismatch.version {
        lines.push(format!("`version = {}`", version.number()));
    }
    if let Some(interval) = mismatch.interval {
        let seconds = interval.as_secs();
        lines.push(format!("`advertisement_interval = \"{seconds}s\"`"));
    }
    if let Some(auth) = mismatch.auth {
        let key = match auth {
            AuthKind::Pass => "pass_file",
            AuthKind::Ah => "ah_file",
        };
        lines.push(format!(
            "`authentication.{key} = \"FILE\"`, where FILE has that router's password"
        ));
    }

    format!("set {}", lines.join(" and "))
}
