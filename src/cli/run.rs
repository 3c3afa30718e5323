//! `hamesh run`.

use super::options::ConfigOption;
use crate::lvs::IpvsMode;

#[derive(clap::Args)]
pub struct RunArgs {
    #[command(flatten)]
    config: ConfigOption,
    /// Run and report health checks, but do not program IPVS.
    ///
    /// Use this to try a configuration on a kernel without IPVS. The node still holds VIPs but balances no traffic,
    /// and `hamesh status` shows a warning. The flag stays in effect across reloads and restarts in place.
    #[arg(long)]
    no_ipvs: bool,
}

impl RunArgs {
    pub fn run(self) -> anyhow::Result<()> {
        crate::daemon::run(&self.config.path, if self.no_ipvs { IpvsMode::Disabled } else { IpvsMode::Enabled })
    }
}
