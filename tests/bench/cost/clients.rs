//! The peak memory of a director with a large table, under the load of the benchmark `api`.

use super::figure::{Figure, Target, thousands};
use crate::api::{PeakMemory, measure_peak_memory};
use anyhow::Result;
use std::path::Path;

const MEMORY_TARGET: Target = Target::Value(128.0);

pub fn measure(dir: &Path) -> Result<Vec<Figure>> {
    let PeakMemory {
        servers,
        clients,
        mib,
    } = measure_peak_memory(dir)?;
    let servers = thousands(servers);
    let work = format!("{servers} servers, {clients} API clients: peak memory (no IPVS)");
    Ok(vec![Figure::new(work, mib, " MiB").target(MEMORY_TARGET)])
}
