//! `hamesh demo`, run as a user runs it: through its standard input and output, and its dashboard
//! ports.

use crate::harness::{TestCase, hamesh};
use crate::testbed::{ensure_contains, ensure_fails};
use anyhow::{Context, Result, ensure};
use hamesh_lab::host::{Host, Netns};
use hamesh_lab::sandbox;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, Uid};
use regex::Regex;
use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};
use std::{io, thread};

const NOBODY: u32 = 65_534;
/// Longer than the timeouts within one step of the demo, so that the demo reports its own error
/// first.
const STEP_TIMEOUT: Duration = TIMEOUT.saturating_mul(3);
const READY: &str = "`help` lists the commands";
const NO_OVERLAP: &str = "^At no time did two hamesh nodes answer";

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "observe::demo_runs_as_root_of_a_container",
            runs_as_root_of_a_container,
        )
        .full()
        .needs_root()
        .needs(&["setpriv"]),
        TestCase::new(
            "observe::demo_shows_gossip_failovers_and_events",
            demo_shows_gossip_failovers_and_events,
        )
        .full(),
        TestCase::new(
            "observe::interactive_demo_injects_faults",
            interactive_demo_injects_faults,
        )
        .full(),
        TestCase::new(
            "observe::unprivileged_demo_leaves_nothing_behind",
            unprivileged_demo_leaves_nothing_behind,
        )
        .full(),
    ]
}

fn demo_shows_gossip_failovers_and_events(dir: &Path) -> Result<()> {
    let mut demo = Demo::start(dir, &[])?;
    demo.expect("IPVS balances|IPVS.*, so the directors check the web servers but do not forward HTTP requests")?;
    demo.expect_web2_down_on_every_director()?;
    demo.expect("web2 is started again")?;
    demo.expect(r"^kill -9 .* lb2 takes over after")?;
    demo.expect(r"^lb1\$ hamesh events")?;
    demo.expect(r"web lb1 -> lb2: no renewal from lb1 reached a quorum")?;
    demo.expect(NO_OVERLAP)?;
    demo.ensure_success()?;
    demo.wait_nothing_left()
}

fn runs_as_root_of_a_container(dir: &Path) -> Result<()> {
    let host = Host::new("container", dir)?;
    let demo = format!(
        "env -u {} setpriv --bounding-set -sys_admin,-net_admin {} demo --interactive",
        sandbox::STAGE,
        hamesh().display()
    );
    let volume = format!("mount --bind {0} {0}", hamesh().display());
    ensure_contains(&host.bash(&format!("{volume}; exec {demo}"))?, &[READY])?;

    let forbid = "echo 0 >/proc/sys/user/max_user_namespaces";
    let refused = host.bash(&format!(
        "unshare --map-root-user sh -ec '{forbid}; {demo}'"
    ));
    ensure_fails(refused, &["--privileged"])
}

/// Runs in the virtual machine. It ends the demo before the failovers, which take minutes under
/// emulation.
pub fn demo_balances_with_ipvs(dir: &Path) -> Result<()> {
    let unloaded = Command::new("modprobe").args(["-r", "ip_vs"]).status()?;
    ensure!(unloaded.success(), "cannot unload ip_vs");

    let demo = Demo::start(dir, &[])?;
    demo.expect("IPVS balances 30 requests .*: web1 10, web2 10, web3 10$")?;
    demo.expect_web2_down_on_every_director()?;
    demo.expect("IPVS balances 30 requests .*: web1 15, web2 0, web3 15$")
        .map(drop)
}

fn interactive_demo_injects_faults(dir: &Path) -> Result<()> {
    // The loopback interface of the test's own sandbox is down.
    Netns::new()?.run(|| {
        let mut demo = Demo::start(dir, &["--interactive"])?;
        let dashboard = |node| {
            Ok(demo
                .expect(&format!("^Dashboard of {node}: http://(.*)/$"))?
                .parse()?)
        };
        let dashboards: Vec<SocketAddr> = ["lb1", "lb2", "lb3"]
            .into_iter()
            .map(dashboard)
            .collect::<Result<_>>()?;
        let token = demo.expect(r"^API token.*: (\w+)$")?;
        demo.expect(READY)?;
        rejects_bad_commands(&mut demo)?;
        injects_node_faults(&mut demo, &dashboards)?;
        stops_web_server(&mut demo)?;
        accepts_token(&demo, dashboards[2], &token)?;
        demo.send("quit", &[NO_OVERLAP])?;
        demo.ensure_success()?;
        demo.wait_nothing_left()
    })
}

fn rejects_bad_commands(demo: &mut Demo) -> Result<()> {
    demo.send("help", &[r"partition NODE \[lan\|mesh\]"])?;
    demo.send("kil lb1", &["similar.*'kill'"])?;
    demo.send("kill lb9", &["^error: lb9 is not a node"])?;
    demo.send("thaw lb1", &["^error: lb1 is not frozen"])?;
    demo.send("start web1", &["^error: web1 is already running"])
}

fn injects_node_faults(demo: &mut Demo, dashboards: &[SocketAddr]) -> Result<()> {
    let fails_over = ["web lb1 -> lb2: ", "client2: lb2 replies"];
    let fails_back = ["web lb2 -> lb1: ", "client2: lb1 replies"];
    let get = |node: usize, path: &str| request(dashboards[node], &format!("GET {path}"), "", "");

    demo.send("kill lb1", &fails_over)?;
    ensure!(
        get(0, "/").is_err(),
        "the dashboard of the killed node responds"
    );
    ensure_contains(&get(2, "/")?, &["200 OK", "text/html"])?;
    ensure_contains(&get(2, "/v1/vips/web")?, &[r#""holder":"lb2""#])?;
    demo.send(
        "explain",
        &[
            r"^lb3\$ hamesh explain web",
            "no renewal from lb1 reached a quorum",
        ],
    )?;
    demo.send("start lb1", &fails_back)?;
    ensure_contains(&get(0, "/v1/status")?, &[r#""node":"lb1""#])?;

    demo.send("freeze lb1", &fails_over)?;
    demo.send("status lb1", &["^error: lb1 is frozen"])?;
    demo.send("thaw lb1", &fails_back)?;

    // The events came from lb3 so far, and must now come from another node.
    demo.send("stop lb3", &["lb3 is stopped"])?;
    demo.send(
        "partition lb1 lan",
        &[
            "web lb1 -> lb2: ",
            "client2: no reply",
            "client2: lb2 replies after an outage",
        ],
    )?;
    demo.send("start lb3", &["lb3 is started"])?;
    demo.send("heal lb1", &fails_back)?;
    demo.send("status lb2", &[r"^lb2\$ hamesh status", "witness"])?;
    demo.send(
        "events lb2",
        &[
            r"^lb2\$ hamesh events",
            "no renewal from lb1 reached a quorum",
        ],
    )
}

fn stops_web_server(demo: &mut Demo) -> Result<()> {
    demo.send("stop web3", &["10.77.0.23:80.*connection refused"])?;
    // The event is from the holder. The check of a standby may still be running.
    demo.send("servers lb1", &["10.77.0.23:80 +1 +down"])?;
    demo.send("start web3", &[r"^\d\d:\d\d:\d\d .*10.77.0.23:80.* up"])
}

fn accepts_token(demo: &Demo, dashboard: SocketAddr, token: &str) -> Result<()> {
    let command = r#"{"move_vip": {"vip": "web", "to": "lb2"}}"#;
    ensure_contains(
        &request(dashboard, "POST /v1/commands", "wrong", command)?,
        &["HTTP/1.1 401"],
    )?;
    ensure_contains(
        &request(dashboard, "POST /v1/commands", token, command)?,
        &["HTTP/1.1 200"],
    )?;
    demo.expect("client2: lb2 replies").map(drop)
}

fn unprivileged_demo_leaves_nothing_behind(dir: &Path) -> Result<()> {
    let endings: [fn(&mut Demo) -> Result<()>; 3] = [
        |demo| {
            Ok(killpg(
                Pid::from_raw(demo.process.id().try_into()?),
                Signal::SIGINT,
            )?)
        },
        |demo| Ok(demo.process.kill()?),
        |demo| {
            drop(demo.process.stdin.take());
            demo.ensure_success()
        },
    ];
    Netns::new()?.run(|| {
        for end in endings {
            let mut demo = Demo::start_unprivileged(dir, &["--interactive"])?;
            let dashboard: SocketAddr = demo.expect("^Dashboard of lb1: http://(.*)/$")?.parse()?;
            demo.expect(READY)?;
            // A stopped process handles no signal except SIGKILL.
            demo.send("freeze lb2", &["lb2 is frozen"])?;
            end(&mut demo)?;
            demo.wait_nothing_left()?;
            ensure!(
                TcpStream::connect(dashboard).is_err(),
                "the dashboard's port is still open"
            );
        }
        Ok(())
    })
}

/// Sends one HTTP request, and returns the response with its header.
fn request(server: SocketAddr, method_and_path: &str, token: &str, body: &str) -> Result<String> {
    let mut stream = TcpStream::connect(server)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let authorization = if token.is_empty() {
        String::new()
    } else {
        format!("authorization: Bearer {token}\r\n")
    };
    write!(
        stream,
        "{method_and_path} HTTP/1.1\r\nhost: {server}\r\nconnection: close\r\n{authorization}\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(
        !response.is_empty(),
        "the connection was closed without a response"
    );
    Ok(response)
}

/// A running `hamesh demo`. Its output is copied to that of the test.
struct Demo {
    process: Child,
    lines: Receiver<String>,
    temp_dir: PathBuf,
}

impl Demo {
    fn start(dir: &Path, options: &[&str]) -> Result<Self> {
        Self::spawn(hamesh(), None, dir, options)
    }

    /// Starts the demo as `nobody`. A test without root has only one user, whose privileges end at
    /// its user namespace.
    fn start_unprivileged(dir: &Path, options: &[&str]) -> Result<Self> {
        let has_all_users =
            fs::read_to_string("/proc/self/uid_map")?.contains(&u32::MAX.to_string());
        if !(Uid::effective().is_root() && has_all_users) {
            return Self::start(dir, options);
        }
        // The build directory may be private.
        let copy = dir.join("hamesh");
        fs::copy(hamesh(), &copy)?;
        Self::spawn(&copy, Some(NOBODY), dir, options)
    }

    fn spawn(program: &Path, user: Option<u32>, dir: &Path, options: &[&str]) -> Result<Self> {
        let temp_dir = dir.join("tmp");
        fs::create_dir_all(&temp_dir)?;
        fs::set_permissions(&temp_dir, Permissions::from_mode(0o1777))?;
        // A background job inherits an ignored SIGINT.
        let mut command = Command::new("env");
        command
            .arg("--default-signal=INT")
            .arg(program)
            .current_dir(dir);
        if let Some(user) = user {
            command.uid(user).gid(user);
        }
        command
            .arg("demo")
            .args(options)
            .env_remove(sandbox::STAGE)
            .env("TMPDIR", &temp_dir)
            .process_group(0);
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(
            process
                .stdout
                .take()
                .context("the demo has no output pipe")?,
        );
        let (sender, lines) = channel();
        thread::spawn(move || {
            let lines = output.lines().map_while(io::Result::ok);
            lines
                .inspect(|line| println!("{line}"))
                .try_for_each(|line| sender.send(line))
        });
        Ok(Self {
            process,
            lines,
            temp_dir,
        })
    }

    /// Reads lines until one matches, and returns the first capture group.
    fn expect(&self, pattern: &str) -> Result<String> {
        let regex = Regex::new(pattern)?;
        loop {
            let line = self
                .lines
                .recv_timeout(STEP_TIMEOUT)
                .with_context(|| format!("waiting for `{pattern}`"))?;
            if let Some(captures) = regex.captures(&line) {
                return Ok(captures
                    .get(1)
                    .map_or("", |group| group.as_str())
                    .to_owned());
            }
        }
    }

    fn expect_web2_down_on_every_director(&self) -> Result<()> {
        self.expect("server failure: web2 is stopped")?;
        for (director, others) in [
            ("lb1", "lb2 down, lb3"),
            ("lb2", "lb1 down, lb3"),
            ("lb3", "lb1 down, lb2"),
        ] {
            let own = r"own check down \(connection refused\)";
            self.expect(&format!(
                "{director}: {own}; by gossip {others} down; out of the pool"
            ))?;
        }
        Ok(())
    }

    /// Types a command, and reads lines until each pattern has matched one, in any order.
    fn send(&mut self, command: &str, patterns: &[&str]) -> Result<()> {
        println!("> {command}");
        writeln!(
            self.process.stdin.as_ref().context("the input is closed")?,
            "{command}"
        )?;
        let mut missing: Vec<Regex> = patterns
            .iter()
            .map(|pattern| Regex::new(pattern))
            .collect::<Result<_, _>>()?;
        let deadline = Instant::now() + TIMEOUT;
        while !missing.is_empty() {
            let line = self
                .lines
                .recv_timeout(deadline.saturating_duration_since(Instant::now()));
            let line =
                line.with_context(|| format!("waiting for {missing:?} after `{command}`"))?;
            missing.retain(|regex| !regex.is_match(&line));
        }
        Ok(())
    }

    fn ensure_success(&mut self) -> Result<()> {
        let status = wait_for("the demo to exit", || {
            self.process.try_wait()?.context("it is still running")
        })?;
        ensure!(status.success(), "the demo failed: {status}");
        Ok(())
    }

    fn wait_nothing_left(&mut self) -> Result<()> {
        // The test has a PID namespace of its own, whose process 1 is the sandbox's init.
        let own = ["1".to_owned(), std::process::id().to_string()];
        wait_for("all processes of the demo to exit", || {
            self.process.try_wait()?;
            let entries = list_dir(Path::new("/proc"));
            let names = entries
                .iter()
                .filter_map(|entry| entry.file_name()?.to_str());
            let others = names
                .filter(|name| name.parse::<u32>().is_ok() && !own.iter().any(|id| id == name))
                .collect::<Vec<_>>();
            ensure!(others.is_empty(), "processes are left: {others:?}");
            Ok(())
        })?;
        let files = list_dir(&self.temp_dir);
        ensure!(files.is_empty(), "files are left: {files:?}");
        ensure!(
            !Path::new("/dev/shm/lb1").exists(),
            "the hosts' directories are left in /dev/shm"
        );
        Ok(())
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        self.process.kill().and_then(|()| self.process.wait()).ok();
    }
}

fn list_dir(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect()
}
