//! Adapts end-to-end test cases to the libtest command line, and runs each in its own sandbox.
//!
//! The built-in harness cannot be used because creating a user namespace requires a single-threaded
//! process, and because prerequisites are only known at run time.

use anyhow::{Context, Result, bail, ensure};
use hamesh_lab::host::find_program;
use hamesh_lab::sandbox;
use hamesh_lab::workdir::with_fresh_dir;
use libtest_mimic::{Arguments, Trial};
use nix::unistd::Uid;
use std::env;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

/// The first argument of the child process that runs one case. The second is the name of the case.
const RUN_CASE: &str = "--run-case";
/// Prints the cases that cannot run on this machine, with the reason.
const LIST_UNAVAILABLE: &str = "--list-unavailable";
/// Prints a line with the name of a case and a program, for each program that a case needs.
const LIST_NEEDS: &str = "--list-needs";

/// Receives an empty directory for the files of its hosts.
type TestBody = Box<dyn FnOnce(&Path) -> Result<()>>;

/// One end-to-end test. It is reported as ignored if a prerequisite is missing.
pub struct TestCase {
    name: String,
    programs: Vec<&'static str>,
    needs_root: bool,
    /// The major and minor number of the oldest kernel that the test runs on.
    oldest_kernel: [u32; 2],
    body: TestBody,
}

impl TestCase {
    /// A case that `tests/run` runs. `name` has the form `area::condition_and_result`.
    pub fn new(name: impl Into<String>, body: impl FnOnce(&Path) -> Result<()> + 'static) -> Self {
        Self {
            name: name.into(),
            programs: Vec::new(),
            needs_root: false,
            oldest_kernel: [0, 0],
            body: Box::new(body),
        }
    }

    /// Leaves the case to `tests/run full`, by prefixing its name with `full::`.
    pub fn full(self) -> Self {
        Self {
            name: format!("full::{}", self.name),
            ..self
        }
    }

    /// Declares the installed programs that the case starts. An absolute path names any file that
    /// must exist. `tests/run` installs only these, besides `ip`, `nft` and `sysctl`.
    pub fn needs(mut self, programs: &[&'static str]) -> Self {
        self.programs.extend(programs);
        self
    }

    /// Declares that a user namespace is not enough, for example because the case changes user or
    /// mounts a disk.
    pub fn needs_root(self) -> Self {
        Self {
            needs_root: true,
            ..self
        }
    }

    /// The test is skipped on a kernel older than Linux `major`.`minor`.
    pub fn needs_linux(self, major: u32, minor: u32) -> Self {
        Self {
            oldest_kernel: [major, minor],
            ..self
        }
    }

    fn missing_prerequisites(&self) -> Option<String> {
        let root = (self.needs_root && !Uid::effective().is_root()).then_some("root");
        let programs = self
            .programs
            .iter()
            .copied()
            .filter(|program| find_program(program).is_none());
        let [major, minor] = self.oldest_kernel;
        let linux = format!("Linux {major}.{minor}");
        let kernel = (kernel_version() < self.oldest_kernel).then_some(linux.as_str());

        let mut missing: Vec<&str> = root.into_iter().chain(programs).collect();
        missing.extend(kernel);
        (!missing.is_empty()).then(|| format!("needs {}", missing.join(", ")))
    }

    fn into_trial(self) -> Trial {
        let missing = self.missing_prerequisites();
        let ignored = missing.is_some();
        let name = self.name;
        Trial::test(name.clone(), move || match missing {
            Some(reason) => Err(reason.into()),
            None => spawn_case(&name).map_err(|error| format!("{error:#}").into()),
        })
        .with_ignored_flag(ignored)
    }
}

/// The major and minor number of the running kernel.
pub fn kernel_version() -> [u32; 2] {
    let system = rustix::system::uname();
    let release = system.release().to_string_lossy();
    let mut numbers = release
        .split(['.', '-'])
        .map_while(|part| part.parse().ok());
    [numbers.next(), numbers.next()].map(|number| number.unwrap_or(0))
}

/// The hamesh binary under test.
pub fn hamesh() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_hamesh"))
}

/// The seed of random faults and inputs. `HAMESH_TEST_SEED` selects another one.
pub fn seed() -> Result<u64> {
    env::var("HAMESH_TEST_SEED").map_or(Ok(1), |seed| {
        seed.parse().context("HAMESH_TEST_SEED is not a number")
    })
}

/// Prints a latency for `tests/run bench recovery` to collect. Tests report latencies and never
/// assert them.
pub fn report_latency(label: &str, latency: Duration) {
    println!("latency: {label}: {} ms", latency.as_millis());
}

/// Lists or runs the cases that the command line selects.
pub fn run(cases: Vec<TestCase>) -> Result<ExitCode> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match arguments.as_slice() {
        [option, name] if option == RUN_CASE => run_in_sandbox(cases, name),
        [option] if option == LIST_UNAVAILABLE => {
            for case in cases {
                if let Some(reason) = case.missing_prerequisites() {
                    println!("{}: {reason}", case.name);
                }
            }
            Ok(ExitCode::SUCCESS)
        }
        [option] if option == LIST_NEEDS => {
            for case in cases {
                for program in case.programs {
                    println!("{} {program}", case.name);
                }
            }
            Ok(ExitCode::SUCCESS)
        }
        _ => {
            let trials = cases.into_iter().map(TestCase::into_trial).collect();
            Ok(libtest_mimic::run(&Arguments::from_args(), trials).exit_code())
        }
    }
}

fn spawn_case(name: &str) -> Result<()> {
    let status = Command::new(env::current_exe()?)
        .args([RUN_CASE, name])
        .status()
        .context("starting the test")?;
    ensure!(status.success(), "{status}");
    Ok(())
}

fn run_in_sandbox(cases: Vec<TestCase>, name: &str) -> Result<ExitCode> {
    if let Some(code) = sandbox::enter()? {
        return Ok(code);
    }
    let Some(case) = cases.into_iter().find(|case| case.name == name) else {
        bail!("no test is named {name}")
    };
    with_fresh_dir("e2e", case.body)?;
    Ok(ExitCode::SUCCESS)
}
