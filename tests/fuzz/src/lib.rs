//! Fuzz targets and their seeds, shared by the libFuzzer binaries and the replay tests. See
//! README.md.

pub mod sandbox;
pub mod seeds;
pub mod targets;
mod vrrp;

use std::path::Path;
use std::{env, fs};

/// Writes the seeds into the directory `$HAMESH_FUZZ_SEEDS`, if that variable is set.
pub fn export_seeds(seeds: fn() -> Vec<Vec<u8>>) {
    let Some(directory) = env::var_os("HAMESH_FUZZ_SEEDS") else {
        return;
    };
    for (index, seed) in seeds().iter().enumerate() {
        fs::write(Path::new(&directory).join(format!("seed-{index}")), seed).expect("write a seed");
    }
}

#[cfg(test)]
mod replay {
    use super::*;

    fn replay(name: &str, target: fn(&[u8]), seeds: &[Vec<u8>]) {
        for (index, seed) in seeds.iter().enumerate() {
            println!("seed {index}");
            target(seed);
        }
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("corpus")
            .join(name);
        for entry in fs::read_dir(corpus)
            .expect("list the corpus; `tests/fuzz/run --update-corpus` creates it")
        {
            let path = entry.unwrap().path();
            println!("{}", path.display());
            target(&fs::read(path).unwrap());
        }
    }

    macro_rules! replay_tests {
        ($($name:ident,)*) => {$(
            #[test]
            fn $name() {
                replay(stringify!($name), targets::$name, &seeds::$name());
            }
        )*};
    }

    replay_tests! {
        arp_ndp,
        bfd,
        config,
        dns_icmp,
        gossip,
        health_observations,
        join_token,
        mesh_message,
        raft_log,
        raft_rpc,
        smtp_reply,
        state_files,
        track_file,
        vrrp_advert,
        vrrp_ah,
        vrrp_hmac,
    }
}
