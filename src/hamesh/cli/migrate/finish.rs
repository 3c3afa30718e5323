//! `hamesh migrate --finish`: lets the operator uninstall keepalived.

use crate::cli::exit::Failure;
use crate::setup::files::{self, NODE_FILE};
use crate::setup::stand_in;
use crate::setup::systemd::KEEPALIVED;
use hamesh_node::host::keepalived::Keepalived;

/// Separates hamesh from keepalived's unit, whose stop would take the node out of service.
pub fn run() -> Result<(), Failure> {
    let node = crate::cli::stand_in::Node::load()?;
    if Keepalived::find()?.pid.is_some() {
        return Err("keepalived still runs on this host. Run `hamesh migrate` first".into());
    }

    stand_in::remove()?;
    KEEPALIVED.mask()?;
    node.enter_service()?;

    println!("{KEEPALIVED} is masked, and keepalived can be uninstalled");
    println!(
        "keepalived's dumps and log lines have ended, and the dump files are removed. Monitor \
         `hamesh status --check` or hamesh's metrics instead"
    );
    if let Some(source) = files::configured_keepalived(NODE_FILE.as_ref())? {
        println!(
            "warning: hamesh still reads {}. Keep that file, or run `hamesh config merge --install`",
            source.path.display()
        );
    }
    Ok(())
}
