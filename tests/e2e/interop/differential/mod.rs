//! A differential test of the `keepalived.conf` parser: if keepalived runs a file, hamesh must
//! accept it, with the same effect. The files are mutations of those in `valid/`, or the files in
//! the directory `HAMESH_TEST_CORPUS`.

mod documented;
mod effect;
mod from_hamesh;
mod from_keepalived;
mod mutate;
mod oracle;

use crate::harness::{TestCase, seed};
use anyhow::{Context, Result, ensure};
use documented::DocumentedDifferences;
use effect::Effect;
use hamesh_config::{Config, Diagnostic};
use oracle::{Oracle, Run};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{env, fs};

const VALID_FILES: [&str; 5] = [
    include_str!("valid/kubernetes.conf"),
    include_str!("valid/haproxy.conf"),
    include_str!("valid/router.conf"),
    include_str!("valid/direct-routing.conf"),
    include_str!("valid/nat.conf"),
];
/// The interfaces of the valid files.
const INTERFACES: [&str; 2] = ["eth0", "eth1"];

pub fn cases() -> Vec<TestCase> {
    let mut cases = vec![
        TestCase::new("interop::mutated_files_match_keepalived", |dir| {
            compare_mutations(dir, 0..100)
        }),
        TestCase::new("interop::more_mutated_files_match_keepalived", |dir| {
            compare_mutations(dir, 100..1000)
        })
        .full(),
    ];
    if let Some(corpus) = env::var_os("HAMESH_TEST_CORPUS") {
        cases.push(TestCase::new(
            "interop::corpus_matches_keepalived",
            move |dir| compare_corpus(dir, corpus.as_ref()),
        ));
    }
    cases
        .into_iter()
        .map(|case| case.needs(&["keepalived", "ip", "cc"]))
        .collect()
}

/// The first numbers select the valid files themselves.
fn compare_mutations(dir: &Path, numbers: Range<usize>) -> Result<()> {
    let (oracle, mut tally) = (Oracle::new(dir)?, Tally::default());
    for number in numbers {
        let valid = VALID_FILES[number % VALID_FILES.len()];
        let is_mutated = number >= VALID_FILES.len();
        let mut rng = fastrand::Rng::with_seed(seed()? << 32 | number as u64);
        let (text, changes) = if is_mutated {
            mutate::mutate(valid, &mut rng)
        } else {
            (valid.into(), "valid".into())
        };
        let file = dir.join(format!("{number}.conf"));
        fs::write(&file, text)?;
        let run = oracle.run(&file, &INTERFACES.map(String::from))?;
        ensure!(
            is_mutated || run.dump.is_some(),
            "keepalived does not run {}:\n{}",
            file.display(),
            run.log
        );
        tally.compare(dir, &file, &changes, &run)?;
    }
    tally.finish()
}

fn compare_corpus(dir: &Path, corpus: &Path) -> Result<()> {
    let (oracle, mut tally) = (Oracle::new(dir)?, Tally::default());
    let entries = fs::read_dir(corpus).with_context(|| format!("reading {}", corpus.display()))?;
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry?.path().canonicalize())
        .collect::<Result<_, _>>()?;
    files.retain(|file| {
        file.file_name()
            .is_some_and(|name| name.to_string_lossy().contains(".conf"))
    });
    files.sort();
    for file in files {
        let mut interfaces = INTERFACES.map(String::from).to_vec();
        let mut run = oracle.run(&file, &interfaces)?;
        if run.missing_interfaces().next().is_some() {
            interfaces.extend(
                run.missing_interfaces()
                    .map(str::to_owned)
                    .collect::<BTreeSet<_>>(),
            );
            run = oracle.run(&file, &interfaces)?;
        }
        tally.compare(dir, &file, "unchanged", &run)?;
    }
    tally.finish()
}

/// Numbers of files.
#[derive(Default)]
struct Tally {
    files: usize,
    run_by_keepalived: usize,
    accepted: usize,
    same_effect: usize,
    documented_difference: usize,
}

impl Tally {
    /// Loads `file` as a node would, and prints the differences from keepalived's `run`.
    fn compare(&mut self, dir: &Path, file: &Path, changes: &str, run: &Run) -> Result<()> {
        self.files += 1;
        let Some(dump) = &run.dump else { return Ok(()) };
        let expected = from_keepalived::effect(dump)
            .with_context(|| format!("the dump of {}", file.display()))?;
        if expected.is_empty() {
            return Ok(());
        }
        self.run_by_keepalived += 1;
        let report = |text: &str| {
            println!(
                "=== {} ({changes})\n{text}\nkeepalived's log:\n{}",
                file.display(),
                run.log
            );
        };
        let node = dir.join("hamesh.toml");
        fs::write(
            &node,
            format!(
                "[node]\nname = 'lb1'\nlisten = '198.19.0.1:7112'\nkeepalived_config = {file:?}\n"
            ),
        )?;
        let Ok(config) =
            hamesh_config::load(&node).inspect_err(|errors| report(&errors.to_string()))
        else {
            return Ok(());
        };
        self.accepted += 1;
        let actual = from_hamesh::effect(&config);
        let differences = find_differences(&expected, &actual, &config)?;
        if differences.is_empty() {
            self.same_effect += 1;
        } else if differences.iter().all(|difference| difference.is_excused) {
            self.documented_difference += 1;
        } else {
            report(&describe_differences(&differences, &config.warnings));
        }
        Ok(())
    }

    fn finish(self) -> Result<()> {
        let Self {
            files,
            run_by_keepalived,
            accepted,
            same_effect,
            documented_difference,
        } = self;
        println!(
            "keepalived runs {run_by_keepalived} of {files} files; hamesh accepts {accepted} of these: {same_effect} \
             with the same effect, {documented_difference} with a documented difference and its warning"
        );
        ensure!(run_by_keepalived > 0, "keepalived runs none of the files");
        let failures = run_by_keepalived - same_effect - documented_difference;
        ensure!(
            failures == 0,
            "{failures} files are rejected or have another effect"
        );
        Ok(())
    }
}

/// A line that is in the effect of only one program.
struct Difference<'a> {
    program: &'static str,
    line: &'a str,
    is_excused: bool,
}

impl<'a> Difference<'a> {
    fn new(program: &'static str, line: &'a str, is_excused: bool) -> Self {
        Self {
            program,
            line,
            is_excused,
        }
    }
}

fn find_differences<'a>(
    keepalived: &'a Effect,
    hamesh: &'a Effect,
    config: &Config,
) -> Result<Vec<Difference<'a>>> {
    let mut documented = DocumentedDifferences::new(config)?;
    let mut unpaired: Vec<_> = hamesh.without(keepalived).collect();

    let mut differences = Vec::new();
    for line in keepalived.without(hamesh) {
        let counterpart = unpaired
            .iter()
            .position(|other| documented.are_counterparts(line, other));
        let Some(index) = counterpart else {
            let is_excused = documented.assign_warning_to_dropped(line);
            differences.push(Difference::new("keepalived", line, is_excused));
            continue;
        };

        let other = unpaired.remove(index);
        let is_excused = documented.assign_warnings(line, other);
        differences.push(Difference::new("keepalived", line, is_excused));
        differences.push(Difference::new("hamesh", other, is_excused));
    }

    for line in unpaired {
        differences.push(Difference::new("hamesh", line, false));
    }

    Ok(differences)
}

fn describe_differences(differences: &[Difference<'_>], warnings: &[Diagnostic]) -> String {
    let mut text = String::new();
    for Difference {
        program,
        line,
        is_excused,
    } in differences
    {
        let label = if *is_excused {
            "excused"
        } else {
            "NOT EXCUSED"
        };
        text += &format!("{label}: only {program} has `{line}`\n");
    }

    text += "hamesh's warnings:";
    for warning in warnings {
        text += &format!("\n{}", warning.summary());
    }
    text
}
