//! An operator's overrides of the configuration of a real server.

use crate::codec::Since;
use serde::{Deserialize, Serialize};

/// One override: the request of a command, or the one of a server's overrides that takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RealServerOverride {
    /// Replaces the configured weight.
    Weight(u32),
    /// Stops new connections and lets existing ones finish.
    Drain,
    /// Removes the server immediately.
    Disable,
}

/// All overrides of one server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "StoredOverrides", into = "StoredOverrides")]
pub struct ServerOverrides {
    /// Replaces the configured weight while the server is in service.
    pub weight: Option<u32>,
    /// Set by `drain`.
    pub is_drained: bool,
    /// Set by `disable`.
    pub is_disabled: bool,
}

impl ServerOverrides {
    /// The override that takes effect.
    pub fn effective(self) -> Option<RealServerOverride> {
        if self.is_disabled {
            Some(RealServerOverride::Disable)
        } else if self.is_drained {
            Some(RealServerOverride::Drain)
        } else {
            self.weight.map(RealServerOverride::Weight)
        }
    }

    /// Returns the overrides after the command `request`, where `None` is `enable`.
    ///
    /// `enable` undoes one thing: a drain, or else `disable`. A drain and its `enable` therefore leave
    /// a server as it was. It never changes the weight, so it is safe to repeat after a timeout.
    #[must_use]
    pub fn after(mut self, request: Option<RealServerOverride>) -> Self {
        match request {
            Some(RealServerOverride::Weight(weight)) => self.weight = Some(weight),
            Some(RealServerOverride::Drain) => self.is_drained = true,
            Some(RealServerOverride::Disable) => {
                self.is_disabled = true;
                self.is_drained = false;
            }
            None if self.is_drained => self.is_drained = false,
            None => self.is_disabled = false,
        }
        self
    }
}

impl From<RealServerOverride> for ServerOverrides {
    fn from(single: RealServerOverride) -> Self {
        Self::default().after(Some(single))
    }
}

/// The form of [`ServerOverrides`] in the log. The earlier levels have one override per server.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum StoredOverrides {
    Weight(u32),
    Drain,
    Disable,
    Several(#[serde(deserialize_with = "Since::<3>::require")] Several),
}

#[derive(Serialize, Deserialize)]
struct Several {
    weight: Option<u32>,
    is_drained: bool,
    is_disabled: bool,
}

impl From<StoredOverrides> for ServerOverrides {
    fn from(stored: StoredOverrides) -> Self {
        match stored {
            StoredOverrides::Weight(weight) => RealServerOverride::Weight(weight).into(),
            StoredOverrides::Drain => RealServerOverride::Drain.into(),
            StoredOverrides::Disable => RealServerOverride::Disable.into(),
            StoredOverrides::Several(several) => Self {
                weight: several.weight,
                is_drained: several.is_drained,
                is_disabled: several.is_disabled,
            },
        }
    }
}

impl From<ServerOverrides> for StoredOverrides {
    fn from(overrides: ServerOverrides) -> Self {
        let ServerOverrides {
            weight,
            is_drained,
            is_disabled,
        } = overrides;

        match (weight, is_drained, is_disabled) {
            (Some(weight), false, false) => Self::Weight(weight),
            (None, true, false) => Self::Drain,
            (None, false, true) => Self::Disable,
            _ => Self::Several(Several {
                weight,
                is_drained,
                is_disabled,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use RealServerOverride::{Disable, Drain, Weight};

    const ENABLE: Option<RealServerOverride> = None;

    fn effect_of(requests: &[Option<RealServerOverride>]) -> Option<RealServerOverride> {
        let requests = requests.iter().copied();
        let overrides = requests.fold(ServerOverrides::default(), ServerOverrides::after);
        overrides.effective()
    }

    #[test]
    fn drain_and_enable_leave_a_server_as_it_was() {
        for before in [ENABLE, Some(Weight(10)), Some(Disable)] {
            assert_eq!(effect_of(&[before, Some(Drain), ENABLE]), before);
            assert_eq!(
                effect_of(&[before, Some(Drain), Some(Drain), ENABLE]),
                before
            );
        }
    }

    #[test]
    fn weight_does_not_return_a_server_to_service() {
        for state in [Some(Drain), Some(Disable)] {
            assert_eq!(effect_of(&[state, Some(Weight(5))]), state);
            assert_eq!(
                effect_of(&[state, Some(Weight(5)), ENABLE]),
                Some(Weight(5))
            );
        }
    }

    #[test]
    fn enable_undoes_a_disable_that_ended_a_drain_but_never_the_weight() {
        let requests = [Some(Weight(5)), Some(Drain), Some(Disable), ENABLE, ENABLE];
        assert_eq!(effect_of(&requests[..4]), Some(Weight(5)));
        assert_eq!(effect_of(&requests), Some(Weight(5)));
    }
}
