#![no_main]

use hamesh_fuzz::{export_seeds, sandbox, seeds, targets};

fn init() {
    assert!(sandbox::is_supported(), "fuzzing the configuration parser needs Landlock (Linux 5.13 or later)");
    export_seeds(seeds::config);
}

libfuzzer_sys::fuzz_target!(init: init(), |input| targets::config(input));
