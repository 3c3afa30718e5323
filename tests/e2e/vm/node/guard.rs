//! A guard beside keepalived. Before Linux 6.9 anybody can flush the gate, and to write it anew forgets what keepalived has said.

use super::{Director, LEASE};
use crate::vm::stage::{Stage, sh};
use anyhow::{Context, Result, ensure};
use hamesh_lab::legacy::{self, Dialect};
use std::fs;
use std::thread::sleep;
use std::time::Duration;

/// Between two adverts, in seconds: nothing is said meanwhile.
const ADVERT: &str = "5";
const FLUSHES: usize = 5;

pub fn outlasts_flushes(_: &mut ()) -> Result<String> {
    let stage = Stage::set()?;
    let host = stage.director.clone();
    legacy::write(&host, Dialect::V3, 100, ADVERT, ("", ""))?;
    let program = legacy::keepalived().context("keepalived is not installed")?;
    let _keepalived = legacy::run(&host, &program)?;
    let file = legacy::configuration_of(&host);
    let guard = format!("guard = true\nkeepalived_config = \"{}\"\n", file.display());
    let mut director = Director::on(stage, &guard, &format!("[lease]\nttl = \"{}s\"\n", LEASE.as_secs()))?;
    let log = || Ok::<_, anyhow::Error>(fs::read_to_string(host.dir().join("hamesh.log"))?);
    let claims = || Ok::<_, anyhow::Error>(log()?.matches("claimed group=web").count());
    director.until("the VIP of the keepalived that is MASTER", |_| Ok(claims()? == 1))?;
    for number in 0..FLUSHES {
        sh(&host, "nft flush ruleset")?;
        director.until("a gate that is written anew (this kernel may keep it)", |_| {
            Ok(log()?.matches("others have changed the rule set").count() > number)
        })?;
        sleep(Duration::from_secs(1));
    }
    ensure!(claims()? == 1 && !log()?.contains("from=MASTER"), "the lease was let go of\n{}", director.log());
    Ok(format!("{FLUSHES} flushes of the rule set, and one lease"))
}
