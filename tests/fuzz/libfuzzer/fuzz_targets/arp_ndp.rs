#![no_main]

use hamesh_fuzz::{export_seeds, seeds, targets};

libfuzzer_sys::fuzz_target!(init: export_seeds(seeds::arp_ndp), |input| targets::arp_ndp(input));
