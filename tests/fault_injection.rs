//! An installed binary must not lose fencing to an environment variable.

use regex::bytes::Regex;

#[test]
fn binary_contains_fault_variables_only_with_the_feature() -> anyhow::Result<()> {
    let binary = std::fs::read(env!("CARGO_BIN_EXE_hamesh"))?;
    for variable in ["HAMESH_UNSAFE_NO_GATE", "HAMESH_KILL_POINT"] {
        assert_eq!(
            Regex::new(variable)?.is_match(&binary),
            cfg!(feature = "fault-injection"),
            "{variable}"
        );
    }
    Ok(())
}
