#![no_main]

use hamesh_fuzz::{export_seeds, seeds, targets};

libfuzzer_sys::fuzz_target!(init: export_seeds(seeds::smtp_reply), |input| targets::smtp_reply(input));
