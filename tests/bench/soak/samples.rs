//! The resource use of the nodes over time, and the criterion for flat use.

use super::workload::NODES;
use crate::statistics::percentile;
use anyhow::Result;
use hamesh_lab::cluster::Cluster;
use hamesh_lab::usage::mib;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// A measured quantity, and how much it may grow from the second third of the run to the last.
struct Resource {
    name: &'static str,
    measure: fn(&Cluster, usize) -> Result<f64>,
    decimals: usize,
    /// The percentile that represents a third.
    percentile: usize,
    /// The allowed growth is this percentage plus `slack`.
    tolerance_percent: f64,
    slack: f64,
}

const RESOURCES: [Resource; 4] = [
    Resource {
        name: "memory, MiB",
        measure: |cluster, node| Ok(cluster.process(node)?.memory()?.total_mib()),
        decimals: 1,
        percentile: 50,
        tolerance_percent: 3.0,
        slack: 0.0,
    },
    // Running checks and scripts hold a few descriptors.
    Resource {
        name: "descriptors",
        measure: |cluster, node| Ok(cluster.process(node)?.descriptors() as f64),
        decimals: 0,
        percentile: 50,
        tolerance_percent: 0.0,
        slack: 2.0,
    },
    // The event file and the Raft log grow until they are compacted, so only their peaks are
    // comparable.
    Resource {
        name: "data_dir, MiB",
        measure: |cluster, node| Ok(mib(disk_use(&cluster.data_dir(node), &[]))),
        decimals: 2,
        percentile: 100,
        tolerance_percent: 10.0,
        slack: 0.0,
    },
    // The runtime directory is that of the admin socket. A file that is being replaced exists
    // twice.
    Resource {
        name: "runtime dir, KiB",
        measure: |cluster, node| {
            let excluded = [
                &*cluster.data_dir(node),
                &cluster.log(node),
                &cluster.cluster_file(node),
            ];
            Ok(mib(disk_use(cluster.host(node).dir(), &excluded)) * 1024.0)
        },
        decimals: 0,
        percentile: 50,
        tolerance_percent: 0.0,
        slack: 8.0,
    },
];

const COLUMN_WIDTH: usize = 24;

/// The use of every resource on every node at one time.
pub struct Sample {
    time: Duration,
    values: [[f64; NODES]; RESOURCES.len()],
}

impl Sample {
    pub fn take(cluster: &Cluster, time: Duration) -> Result<Self> {
        let mut values = [[0.0; NODES]; RESOURCES.len()];
        for (resource, values) in RESOURCES.iter().zip(&mut values) {
            for (node, value) in values.iter_mut().enumerate() {
                *value = (resource.measure)(cluster, node)?;
            }
        }
        Ok(Self { time, values })
    }

    pub fn print(&self) {
        let column = |(Resource { decimals, .. }, values): (&Resource, [f64; NODES])| {
            format!(
                "{:>COLUMN_WIDTH$}",
                values
                    .map(|value| format!("{value:.decimals$}"))
                    .join(" / ")
            )
        };
        let seconds = self.time.as_secs();
        println!(
            "{:>3}:{:02}{}",
            seconds / 60,
            seconds % 60,
            RESOURCES
                .iter()
                .zip(self.values)
                .map(column)
                .collect::<String>()
        );
    }
}

pub fn print_header() {
    println!("Each column has lb1 / lb2 / lb3.");
    println!(
        "{:>6}{}",
        "time",
        String::from_iter(RESOURCES.map(|resource| format!("{:>COLUMN_WIDTH$}", resource.name)))
    );
}

/// The samples of a run.
pub struct Series {
    duration: Duration,
    samples: Vec<Sample>,
}

impl Series {
    pub fn new(duration: Duration) -> Self {
        Self {
            duration,
            samples: Vec::new(),
        }
    }

    pub fn push(&mut self, sample: Sample) {
        self.samples.push(sample);
    }

    /// Prints the criterion and the comparison. Returns the resources that grew too much.
    pub fn compare_thirds(&self) -> Vec<String> {
        println!(
            "The first third of the run is the warm-up. The last third is compared with the second."
        );
        let (warm, last_start) = (self.duration / 3, self.duration * 2 / 3);
        let mut growing = Vec::new();
        for (index, resource) in RESOURCES.iter().enumerate() {
            let Resource {
                name,
                decimals,
                tolerance_percent,
                slack,
                ..
            } = *resource;
            let statistic = if resource.percentile == 100 {
                "peak"
            } else {
                "median"
            };
            println!("{name}: the {statistic} may grow by {tolerance_percent} % + {slack}");
            for node in 0..NODES {
                let [second, last] = [warm..last_start, last_start..Duration::MAX].map(|third| {
                    let samples = self
                        .samples
                        .iter()
                        .filter(|sample| third.contains(&sample.time));
                    percentile(
                        samples.map(|sample| sample.values[index][node]),
                        resource.percentile,
                    )
                });
                let is_flat = last <= second * (1.0 + tolerance_percent / 100.0) + slack;
                let node = node + 1;
                let trend = if is_flat { "flat" } else { "growing" };
                println!("  lb{node}: {second:.decimals$} to {last:.decimals$}, {trend}");
                growing.extend((!is_flat).then(|| format!("lb{node} ({name})")));
            }
        }
        growing
    }
}

/// The allocated bytes below `path`. A file that disappears during the scan counts as empty.
fn disk_use(path: &Path, excluded: &[&Path]) -> u64 {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_use(&entry.path(), excluded),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    };
    entries
        .filter(|entry| !excluded.contains(&&*entry.path()))
        .map(size)
        .sum()
}
