//! `hamesh events` names the cause of each fault.

use crate::harness::TestCase;

pub fn cases() -> Vec<TestCase> {
    Vec::new()
}
