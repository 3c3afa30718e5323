#![no_main]

use hamesh_fuzz::{export_seeds, seeds, targets};

libfuzzer_sys::fuzz_target!(init: export_seeds(seeds::vrrp_hmac), |input| targets::vrrp_hmac(input));
