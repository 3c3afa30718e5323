//! The parts of the gate that the next release adopts. See tests/formats/README.md.

use super::ID;
use crate::chains::{self, ChainHook, LEASE, RENEW};
use crate::requests;
use crate::sets::{self, Set};
use crate::table::{KernelFeatures, Table};
use crate::usage::{Tagging, Usage};
use hamesh_state::command::to_hex;
use hamesh_testing::golden;

#[test]
fn gate_with_the_released_layout_number_is_recognised() {
    let comment = b"\x00\x38hamesh gate, layout 15. Do not edit or save this table.\x00";
    let id = [b"\x70\x10".as_slice(), &ID.0.to_be_bytes()].concat();
    assert_eq!(
        requests::gate_id(&[comment.as_slice(), &id].concat()),
        Some(ID)
    );
}

#[test]
fn sets_and_chains_match_golden_file() {
    let actual: Vec<_> = Table::ALL.into_iter().flat_map(describe_table).collect();
    let golden = golden::read_text("gate.txt", &(actual.join("\n") + "\n"));

    for (actual, golden) in actual.iter().zip(golden.lines()) {
        assert_eq!(actual, golden, "see tests/formats/README.md");
    }
    assert_eq!(actual.len(), golden.lines().count());
}

/// One line for each set, with the request that declares it, and one for each chain.
fn describe_table(table: Table) -> Vec<String> {
    let mut lines = Vec::new();
    for set in Set::all(table) {
        let request = to_hex(&sets::declare(table, set, 0, None).bytes);
        lines.push(format!("{table:?} set {} {request}", set.name()));
    }

    let features = KernelFeatures::all(true);
    let mut chains = chains::chains(table, features, &Usage::default(), Tagging::On);
    chains.extend([LEASE, RENEW].map(|name| chains::regular(name, Vec::new())));
    for chain in chains {
        let hook = match chain.hook {
            Some(ChainHook { number, priority }) => format!(" hook {number} priority {priority}"),
            None => String::new(),
        };
        lines.push(format!("{table:?} chain {}{hook}", chain.name));
    }

    lines
}
