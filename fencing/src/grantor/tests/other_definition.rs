//! A standby whose addresses differ from the holder's.

use super::*;
use hamesh_state::command::Outcome;

const ADDED_ADDRESS: [u8; 4] = [203, 0, 113, 2];

impl Fixture {
    /// The second director has one more address than the holder, and the third is no candidate.
    fn with_other_definition(holder_priority: u8, standby_priority: u8) -> Self {
        let mut fixture = Self::new();
        fixture.append(Command::WithdrawCandidacy {
            sid: fixture.sids[2],
            groups: vec!["web".to_owned()],
        });

        let mut definition = fixture.state.holder("web").unwrap().definition.clone();
        fixture.declare("web", 0, definition.clone(), holder_priority);
        definition.addresses.push(ADDED_ADDRESS.into());
        fixture.declare("web", 1, definition, standby_priority);

        fixture.report_standby(LanReachability::Holder);
        fixture
    }

    fn declare(&mut self, group: &str, position: usize, definition: GroupDefinition, priority: u8) {
        self.append(Command::DeclareCandidacy {
            sid: self.sids[position],
            declarations: vec![Declaration {
                group: group.to_owned(),
                definition,
                priority,
                preempt: false,
            }],
        });
    }

    fn report_standby(&mut self, report: LanReachability) {
        let reports = [("web".to_owned(), [(NodeId(2), report)].into())];
        self.grantor
            .handle(self.now, Event::LanReports(reports.into()));
    }

    /// Whether the leader proposes a transfer once the delay of a preemption has passed.
    fn moves_group(&mut self) -> bool {
        self.proposed_transfer(100);
        self.proposed_transfer(1100).is_some()
    }

    fn is_refused(&self, command: &Command) -> bool {
        let outcome = self
            .state
            .clone()
            .apply(self.index + 1, LEADERSHIP, command);
        matches!(outcome, Outcome::Refused(_))
    }

    fn transfer_command(&self) -> Command {
        Command::PrepareTransfer {
            sid: self.sids[0],
            successors: vec![Handover {
                group: "web".to_owned(),
                to: self.sids[1],
                cause: ReleaseCause::PriorityZero,
            }],
        }
    }
}

#[test]
fn group_moves_only_from_a_holder_with_priority_zero_to_a_fit_standby() {
    for (holder, standby, is_moved) in [(0, 100, true), (1, 100, false), (0, 0, false)] {
        let mut fixture = Fixture::with_other_definition(holder, standby);
        assert_eq!(fixture.moves_group(), is_moved);
        assert_eq!(fixture.is_refused(&fixture.transfer_command()), !is_moved);
    }
}

#[test]
fn group_stays_if_the_standby_is_stalled_or_off_the_lan() {
    let mut fixture = Fixture::with_other_definition(0, 100);
    fixture.report_standby(LanReachability::Isolated);
    assert!(!fixture.moves_group());

    let mut fixture = Fixture::with_other_definition(0, 100);
    fixture.report_lag(0, 2);
    assert!(!fixture.moves_group());
}

#[test]
fn group_stays_if_another_group_holds_an_address_of_the_standby() {
    let mut fixture = Fixture::with_other_definition(0, 100);
    let definition = GroupDefinition {
        family: Family::V4,
        vrid: 2,
        addresses: vec![ADDED_ADDRESS.into()],
        zones: Vec::new(),
    };
    fixture.declare("api", 2, definition, 100);
    fixture.append(Command::Grant {
        grants: vec![("api".to_owned(), fixture.sids[2])],
    });
    assert!(!fixture.moves_group());
}

#[test]
fn successor_is_granted_only_the_addresses_of_the_holder() {
    let mut fixture = Fixture::with_other_definition(0, 100);
    fixture.append(fixture.transfer_command());

    let successor = fixture.state.transfer("web").unwrap();
    let holder = fixture.state.holder("web").unwrap();
    assert_eq!(successor.definition, holder.definition);
}

#[test]
fn standby_never_becomes_the_heir() {
    let fixture = Fixture::with_other_definition(0, 100);
    let naming = Command::ChooseHeirs(vec![HeirChoice {
        group: "web".to_owned(),
        token: fixture.state.holder("web").unwrap().token,
        heir: Some(fixture.sids[1]),
    }]);
    assert!(fixture.is_refused(&naming));
}
