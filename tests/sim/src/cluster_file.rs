//! The versions of `cluster.toml` that an operator applies. Each differs from a node's settings in
//! one instance.

use crate::settings::Settings;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterFile {
    /// Makes each text unique. The file with which the nodes start has 0.
    pub serial: usize,
    pub instance: usize,
    pub change: Change,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Change {
    #[default]
    None,
    MovedAddress,
    Renumbered,
    /// No director can serve the instance.
    MistypedInterface,
}

impl ClusterFile {
    pub fn text(self) -> String {
        format!("{self:?}")
    }

    pub fn is_bad(self) -> bool {
        self.change == Change::MistypedInterface
    }

    pub fn apply_to(self, mut settings: Settings) -> Settings {
        let instance = &mut settings.instances[self.instance];
        match self.change {
            Change::None => {}
            Change::MovedAddress => instance.moved_addresses = 1,
            Change::Renumbered => instance.renumbered = true,
            Change::MistypedInterface => instance.has_mistyped_interface = true,
        }
        settings
    }
}
