#![no_main]

use hamesh_fuzz::{export_seeds, seeds, targets};

libfuzzer_sys::fuzz_target!(init: export_seeds(seeds::track_file), |input| targets::track_file(input));
