#![no_main]

use hamesh_fuzz::{export_seeds, seeds, targets};

libfuzzer_sys::fuzz_target!(init: export_seeds(seeds::join_token), |input| targets::join_token(input));
