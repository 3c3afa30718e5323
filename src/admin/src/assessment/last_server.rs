//! Decides whether a service keeps a usable server, for every command that could take its last one.

use hamesh_balancer::health::stops_connections;
use hamesh_config::{Config, ServiceConfig, TrackTarget};
use hamesh_state::command::RealServerOverride;
use hamesh_state::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// A configuration with the pools of a state, and that state.
pub(crate) type Deployment<'a> = (&'a Config, &'a State);

/// What is known about the servers of a service. Any other server counts as usable.
pub(crate) struct Alternatives {
    pub(crate) service: String,
    /// The server that a command takes out of service.
    pub(crate) leaving: Option<SocketAddr>,
    pub(crate) unusable: BTreeSet<SocketAddr>,
}

impl Alternatives {
    /// Whether the service `name`, whose servers `down` have failed, works in `old` but not in `new`,
    /// where it is called `new_name`.
    pub(crate) fn are_lost(
        name: &str,
        new_name: &str,
        down: BTreeSet<SocketAddr>,
        old: Deployment<'_>,
        new: Deployment<'_>,
    ) -> bool {
        let (Some(before), Some(after)) = (old.0.services.get(name), new.0.services.get(new_name))
        else {
            return false;
        };
        let mut alternatives = Self {
            service: name.to_owned(),
            leaving: None,
            unusable: down,
        };

        // The servers of a new DNS name are not known yet.
        let mut names = after.named_servers.iter();
        let has_new_name = names.any(|named| !before.named_servers.contains(named));
        if has_new_name || !alternatives.can_serve(old) {
            return false;
        }

        // A new check has no result yet.
        let checks: BTreeMap<_, _> = after
            .servers
            .iter()
            .map(|it| (it.address, &it.checks))
            .collect();
        for server in &before.servers {
            if checks.get(&server.address) != Some(&&server.checks) {
                alternatives.unusable.remove(&server.address);
            }
        }

        new_name.clone_into(&mut alternatives.service);
        !alternatives.can_serve(new)
    }

    /// Whether the service has a usable server, or its clients need none here.
    pub(crate) fn can_serve(&self, (config, state): Deployment<'_>) -> bool {
        let Some(service) = config.services.get(&self.service) else {
            return true;
        };

        let enabled = self.list_enabled_servers(service, state);
        // `min_up` prefers failed servers to the sorry server.
        let uses_sorry_server =
            service.sorry_server.is_some() && (service.min_up == 0 || enabled.is_empty());

        !enabled.is_subset(&self.unusable) || uses_sorry_server || self.is_tracked(config)
    }

    fn list_enabled_servers(&self, service: &ServiceConfig, state: &State) -> BTreeSet<SocketAddr> {
        let mut enabled = BTreeSet::new();
        for server in &service.servers {
            let setting = state
                .overrides_of(&self.service, server.address)
                .effective();
            let setting = setting.unwrap_or(RealServerOverride::Weight(server.weight));

            let is_leaving = server.is_removed() || self.leaving == Some(server.address);
            if !is_leaving && !stops_connections(setting) {
                enabled.insert(server.address);
            }
        }
        enabled
    }

    /// Whether a group withdraws its route when the service fails, so that another site takes over.
    fn is_tracked(&self, config: &Config) -> bool {
        let target = TrackTarget::Service(self.service.clone());
        let instances = config.instances.values();
        let mut tracks = instances.flat_map(|instance| &instance.track);
        tracks.any(|track| track.target == target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::resolve_config;

    const RUNNING: &str = "[service.web]\nlisten = '203.0.113.10:80'\nforwarding = 'direct'\n\
        check = { tcp = {} }\nserver = [{ address = '10.0.5.1:80' }, { address = '10.0.5.2:80' }]\n";
    const FIRST: &str = "{ address = '10.0.5.1:80' }, ";

    /// The second server is down.
    fn is_lost(state: &State, new: &str) -> bool {
        let down = ["10.0.5.2:80".parse().unwrap()].into();
        let [old, new] = [RUNNING, new].map(resolve_config);
        Alternatives::are_lost("web", "web", down, (&old, state), (&new, state))
    }

    #[test]
    fn change_must_leave_a_server_that_is_not_known_to_be_down() {
        let state = State::default();
        let without_first = RUNNING.replace(FIRST, "");

        assert!(is_lost(&state, &without_first));
        assert!(is_lost(
            &state,
            &RUNNING.replace("5.1:80'", "5.1:80', weight = 0")
        ));
        assert!(!is_lost(&state, &RUNNING.replace("5.1:80", "5.3:80")));
        assert!(!is_lost(&state, &without_first.replace("tcp", "ping")));
    }

    #[test]
    fn service_without_a_usable_server_may_change() {
        let mut state = State::default();
        let first = ("web".to_owned(), "10.0.5.1:80".parse().unwrap());
        state
            .server_overrides
            .insert(first, RealServerOverride::Drain.into());

        assert!(!is_lost(&state, &RUNNING.replace(FIRST, "")));
    }
}
