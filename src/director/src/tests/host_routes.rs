//! Routed and anycast instances.

use super::*;
use hamesh_model::route::Route;
use hamesh_state::cause::ReleaseCause;
use hamesh_state::command::{Declaration, Handover, InvitationId, Release};
use hamesh_vrrp::router::StateKind;

const PEER: NodeId = NodeId(2);

fn announced(mode: &str) -> String {
    format!("[vip.a]\nmode = '{mode}'\naddresses = ['10.0.0.1']\n")
}

impl Fixture {
    /// Adds the director lb2, and makes it a candidate for `group` with the addresses of `[vip.a]`.
    pub(super) fn add_peer(&mut self, group: &str) -> SessionId {
        let (id, role, rack) = (InvitationId(1), Role::Director, "b".to_owned());
        let mesh = self.state.members[&NODE].address.clone();
        let member = NewMember {
            name: "lb2".into(),
            role,
            rack: rack.clone(),
            address: mesh.clone(),
            key: [1; 32],
        };
        self.commit(&Command::Invite {
            id,
            secret_hash: [0; 32],
            role,
            expires_at: SECOND,
            count: 1,
            pins: None,
        });
        self.commit(&Command::Join {
            invitation: id,
            member,
            at: Duration::ZERO,
        });
        self.commit(&Command::Register {
            node: PEER,
            incarnation: 1,
            rack,
            address: mesh,
        });
        let (ttl, promise, gate) = (SECOND, SECOND * 2, GateId(2));
        self.commit(&Command::OpenSession {
            node: PEER,
            incarnation: 1,
            attempt: 1,
            ttl,
            promise,
            gate,
            closed_gate: None,
        });
        let (sid, group) = (SessionId(self.index), group.to_owned());
        let definition = GroupDefinition {
            family: Family::V4,
            vrid: 0,
            addresses: vec![address(1)],
            zones: Vec::new(),
        };
        self.commit(&Command::DeclareCandidacy {
            sid,
            declarations: vec![Declaration {
                group,
                definition,
                priority: 100,
                preempt: false,
            }],
        });
        sid
    }

    pub(super) fn session(&self) -> SessionId {
        self.director.holder().live_session().unwrap()
    }

    /// Commits the start of a planned move of the group `a`. No time passes.
    pub(super) fn prepare_transfer(&mut self, from: SessionId, to: SessionId, cause: ReleaseCause) {
        self.commit(&Command::PrepareTransfer {
            sid: from,
            successors: vec![Handover {
                group: "a".into(),
                to,
                cause,
            }],
        });
    }

    pub(super) fn transfer(&mut self, from: SessionId, to: SessionId) -> FencingToken {
        self.prepare_transfer(from, to, ReleaseCause::Pinned);
        let token = FencingToken(self.index);
        self.send(Event::Tick);
        token
    }

    /// Starts a planned move from lb2 to the director under test. Also returns the token that this
    /// director will hold.
    fn incoming() -> (Self, FencingToken) {
        let mut test = Self::new(&announced("routed"));
        let peer = test.add_peer("a");
        test.commit(&Command::Grant {
            grants: vec![("a".into(), peer)],
        });
        test.send(Event::Tick);
        assert_eq!(
            (test.status("a").vrrp.state.kind(), test.assigned.len()),
            (StateKind::Backup, 0)
        );
        let token = test.transfer(peer, test.session());
        assert_eq!(
            (test.count("Open"), test.assigned.len()),
            (0, 1),
            "announced behind the closed gate"
        );
        (test, token)
    }

    /// Asserts that a local route replaced the address while the gate was open, and was removed in
    /// the end.
    fn assert_withdrawn_before_closing(&self) {
        self.assert_order(&["AddAddresses", "RemoveAddresses", "Close", "Release"]);
        let is_local = |set: &AddressSet| {
            set.routing
                .iter()
                .any(|routing| routing.routes == [Route::local(address(1))])
        };
        let has = |matches: &dyn Fn(&Operation) -> bool| {
            self.actions
                .iter()
                .any(|action| matches!(action, Action::Start(_, operation) if matches(operation)))
        };
        assert!(has(
            &|operation| matches!(operation, Operation::AddAddresses(set, _) if is_local(set))
        ));
        assert!(has(
            &|operation| matches!(operation, Operation::RemoveAddresses(set) if is_local(set))
        ));
        assert!(self.assigned.is_empty());
    }
}

#[test]
fn holder_sends_nothing_on_the_lan() {
    for mode in ["routed", "anycast"] {
        let test = Fixture::running(&announced(mode));
        assert_eq!(
            (test.status("a").vrrp.state.kind(), test.assigned.len()),
            (StateKind::Master, 1)
        );
        assert_eq!(
            ["Advertise", "Announce", "Probe"].map(|label| test.count(label)),
            [0; 3]
        );
    }
}

#[test]
fn announced_addresses_live_for_one_lease_however_many_there_are() {
    let addresses: Vec<_> = (0..250).map(|host| format!("10.9.0.{host}")).collect();
    let test = Fixture::running(&format!(
        "[vip.a]\nmode = 'routed'\naddresses = {addresses:?}"
    ));
    assert!(test.count("RefreshAddresses") > 0);
    for action in &test.actions {
        if let Action::Start(
            _,
            Operation::AddAddresses(_, lifetime) | Operation::RefreshAddresses(_, lifetime),
        ) = action
        {
            assert_eq!(*lifetime, SECOND);
        }
    }
}

#[test]
fn planned_move_withdraws_the_route_before_the_gate_closes() {
    let mut test = Fixture::running(&announced("routed"));
    let peer = test.add_peer("a");
    test.transfer(test.session(), peer);
    test.assert_withdrawn_before_closing();
}

#[test]
fn successor_keeps_its_announcement_through_the_claim() {
    let (mut test, token) = Fixture::incoming();
    test.send(Event::Message(PEER, Message::TransferReady(token)));
    assert_eq!(
        (
            test.count("Open"),
            test.count("RemoveAddresses"),
            test.assigned.len()
        ),
        (1, 0, 1)
    );
}

#[test]
fn successor_withdraws_if_it_will_not_claim() {
    let cancellations: [fn(&mut Fixture, FencingToken); 4] = [
        |test, token| {
            test.commit(&Command::Release(vec![Release {
                group: "a".into(),
                token,
                to: None,
                cause: ReleaseCause::NotRequested,
            }]));
        },
        |test, _| test.now = test.now + SECOND * 2,
        |test, _| test.director.handle_event(Event::Reload(config(""))),
        |test, _| test.director.handle_event(Event::Stop),
    ];
    for (case, cancel) in cancellations.into_iter().enumerate() {
        let (mut test, token) = Fixture::incoming();
        cancel(&mut test, token);
        test.send(Event::Tick);
        assert_eq!(
            (test.count("Open"), test.assigned.len()),
            (0, 0),
            "case {case}"
        );
    }
}

#[test]
fn drained_anycast_director_withdraws_and_returns() {
    let mut test = Fixture::running(&announced("anycast"));
    let peer = test.add_peer("a@lb2");
    test.commit(&Command::Grant {
        grants: vec![("a@lb2".into(), peer)],
    });
    test.commit(&Command::Drain {
        node: NODE,
        drained: true,
    });
    test.send(Event::Tick);
    test.assert_withdrawn_before_closing();
    assert_eq!(test.status("a").vrrp.state.kind(), StateKind::Backup);

    test.commit(&Command::Drain {
        node: NODE,
        drained: false,
    });
    test.commit(&Command::Grant {
        grants: vec![("a@lb1".into(), test.session())],
    });
    test.send(Event::Tick);
    assert_eq!(
        (test.status("a").vrrp.state.kind(), test.assigned.len()),
        (StateKind::Master, 1)
    );
}

#[test]
fn reload_changes_the_mode_under_a_new_lease() {
    let mut test = Fixture::running(&vip("a", 1, &[1]));
    for (mode, group) in [("routed", "a"), ("anycast", "a@lb1"), ("routed", "a")] {
        test.reload(&(announced(mode) + "interface = 'eth0'"))
            .unwrap();
        test.assert_order(&["Close", "Release", "Open"]);
        assert_eq!(
            test.director
                .holder()
                .status(test.now)
                .held
                .into_keys()
                .collect::<Vec<_>>(),
            [group]
        );
        assert_eq!(test.assigned.len(), 1);
    }
}

#[test]
fn anycast_director_waits_for_its_services() {
    let service = "[service.a]\nvip = \"a\"\nmark = 1\nforwarding = \"direct\"\nserver = [{ address = \"10.0.5.1:80\" }]\n";
    let mut test = Fixture::running(&(announced("anycast") + service));
    assert!(test.assigned.is_empty() && test.status("a").services_pending);
    assert_eq!(test.notifications(&Subject::Instance("a".into())), []);
    test.send(Event::ServicesReady("a".into()));
    assert!(!test.assigned.is_empty() && test.status("a").gate_open);
}

/// The anycast instance `a` is served without a quorum, unlike the VRRP instance `b`.
fn anycast_and_vrrp() -> String {
    announced("anycast") + "quorum_loss = 'serve'\n" + &vip("b", 2, &[2])
}

fn without_quorum() -> Fixture {
    let mut test = Fixture::running(&anycast_and_vrrp());
    assert_eq!(test.assigned.len(), 2);
    test.is_cut_off = true;
    test.send(Event::Tick);
    test
}

#[test]
fn anycast_fallback_keeps_only_its_own_address_and_never_opens_the_gate() {
    let mut test = without_quorum();
    assert_eq!(test.assigned, [address(1)].into());
    assert!(test.status("a").gate_open && !test.status("b").gate_open);
    assert_eq!(test.notifications(&Subject::Instance("a".into())), []);
    assert_eq!(["Arm", "Open"].map(|label| test.count(label)), [0, 0]);
    assert!(test.count("RefreshAddresses") >= 10);

    test.is_cut_off = false;
    test.send(Event::Tick);
    assert_eq!((test.count("RemoveAddresses"), test.assigned.len()), (0, 2));
    assert_eq!(test.notifications(&Subject::Instance("a".into())), []);
    assert!(test.director.holder().has_claim("a@lb1"));
}

#[test]
fn reload_does_not_add_the_anycast_fallback_to_the_gate() {
    let two_addresses = anycast_and_vrrp().replace("'10.0.0.1'", "'10.0.0.1', '10.0.0.3'");
    let mut test = Fixture::running(&two_addresses);
    test.is_cut_off = true;
    test.send(Event::Tick);
    assert_eq!(test.assigned, [address(1), address(3)].into());

    test.reload(&anycast_and_vrrp()).unwrap();
    assert_eq!(test.assigned, [address(1)].into());
    assert_eq!(["Amend", "Open"].map(|label| test.count(label)), [0, 0]);
}

#[test]
fn anycast_fallback_follows_the_health_of_the_director() {
    let mut test = without_quorum();
    test.send(Event::Link("lo".into(), None));
    assert_eq!(
        (test.status("a").vrrp.state.kind(), test.assigned.len()),
        (StateKind::Fault, 0)
    );
    test.send(Event::Link("lo".into(), Some(link("lo", 1))));
    assert_eq!(
        (test.status("a").vrrp.state.kind(), test.assigned.len()),
        (StateKind::Master, 1)
    );
    assert_eq!(test.count("Open"), 0);
}

#[test]
fn anycast_fallback_ends_when_a_grant_would_be_refused() {
    let ends: [fn(&mut Fixture); 6] = [
        |test| {
            test.commit(&Command::Drain {
                node: NODE,
                drained: true,
            });
        },
        |test| test.director.handle_event(Event::Stop),
        |test| {
            test.director
                .handle_event(Event::Reload(config(&announced("anycast"))));
        },
        |test| {
            test.director
                .handle_event(Event::Reload(config(&announced("routed"))));
        },
        |test| test.director.handle_event(Event::Reload(config(""))),
        |test| {
            test.commit(&Command::CloseSession {
                sid: *test.state.sessions.keys().next().unwrap(),
                grants: Vec::new(),
            });
            let peer = test.add_peer("a");
            test.commit(&Command::Grant {
                grants: vec![("a".into(), peer)],
            });
        },
    ];
    for (case, end) in ends.into_iter().enumerate() {
        let mut test = without_quorum();
        end(&mut test);
        test.send(Event::Tick);
        assert_eq!(
            (test.count("Open"), test.assigned.len()),
            (0, 0),
            "case {case}"
        );
    }
}

#[test]
fn anycast_fallback_starts_without_a_quorum() {
    let mut test = Fixture::new(&anycast_and_vrrp());
    test.is_cut_off = true;
    test.send(Event::Tick);
    assert_eq!(test.assigned, [address(1)].into());
}
