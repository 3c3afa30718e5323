//! Moves a host of the test network into a QEMU guest, which a test can pause and migrate as a
//! hypervisor does. The guest's clocks stop meanwhile.
//!
//! The host's namespace becomes the hypervisor: each of its interfaces joins a bridge, and gives its
//! addresses to the guest. The guest has a copy of the host's directory, and only IPv4.

mod monitor;

use super::client::{ECHO_PORT, run_echo_server};
use super::host::{Host, Process, local_output};
use super::wait::TIMEOUT;
use super::{LAN_NIC, MESH_NIC, VIP, vm};
use anyhow::{Context, Result, ensure};
use monitor::Monitor;
use serde::Deserialize;
use serde_json::json;
use std::ffi::OsString;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::{env, fs, io, thread};

/// The guest starts the current executable with this argument and the host's name. The executable
/// must then call [`run_servers`].
pub const SERVER_ARGUMENT: &str = "guest-servers";

/// The installed programs that a guest needs.
pub const REQUIRED_PROGRAMS: &[&str] =
    &["qemu-system-x86_64", "busybox", "modprobe", "ip", "strip"];

/// The guest has [virtual time](vm::Vm::virtual_time), so that the emulation does not use up its
/// timeouts. With ERMS, it would copy memory with instructions that QEMU emulates byte by byte.
const MACHINE_OPTIONS: &str = "-M pc -accel tcg -icount shift=0 -cpu max,erms=off -m 640 \
                               -nodefaults -no-reboot -display none -serial stdio";
const KERNEL_ARGUMENTS: &str = "console=ttyS0 quiet loglevel=3 panic=-1 mitigations=off";

/// A running virtual machine. Its console is `guest.log` in the host's directory.
#[derive(Debug)]
pub struct Guest {
    image: Image,
    machine: Machine,
}

impl Guest {
    /// Boots a guest that runs `program` and [`run_servers`], in the place of `host`.
    ///
    /// # Errors
    /// `src/lab/vm fetch` has not been run, or QEMU does not start.
    pub fn boot(host: &Host, program: &Path, arguments: &[OsString]) -> Result<Self> {
        let interfaces = [LAN_NIC, MESH_NIC].map(|name| Interface::move_to_bridge(host, name));
        let image = Image {
            host: host.clone(),
            dir: host.dir().with_extension("guest"),
            interfaces: interfaces.into_iter().collect::<Result<_>>()?,
        };
        image.pack(&program.canonicalize()?, arguments)?;

        let machine = image.start(0, &[])?;
        Ok(Self { image, machine })
    }

    /// Stops the guest's CPU and clocks. Up to 1,000 frames wait for it on each interface.
    ///
    /// # Errors
    /// QEMU has exited.
    pub fn pause(&mut self) -> Result<()> {
        self.machine.monitor.execute("stop", json!({})).map(drop)
    }

    /// Ends a [pause](Self::pause).
    ///
    /// # Errors
    /// QEMU has exited.
    pub fn resume(&mut self) -> Result<()> {
        self.machine.monitor.execute("cont", json!({})).map(drop)
    }

    /// Moves the running guest to a new QEMU process. `during_pause` runs in the pause before the
    /// switch, and so determines its length.
    ///
    /// # Errors
    /// The migration or `during_pause` fails.
    pub fn migrate(&mut self, during_pause: impl FnOnce() -> Result<()>) -> Result<()> {
        let number = self.machine.number + 1;
        let uri = format!("unix:{}/migration{number}", self.image.dir.display());
        let destination = self.image.start(number, &["-incoming", &uri])?;

        let source = &mut self.machine.monitor;
        let pause = json!({ "capability": "pause-before-switchover", "state": true });
        source.execute(
            "migrate-set-capabilities",
            json!({ "capabilities": [pause] }),
        )?;
        source.execute("migrate", json!({ "uri": uri }))?;
        source.wait_for_migration("pre-switchover")?;

        during_pause()?;

        source.execute("migrate-continue", json!({ "state": "pre-switchover" }))?;
        source.wait_for_migration("completed")?;
        self.machine = destination;
        Ok(())
    }
}

/// Runs a UDP and a TCP echo server inside a guest, until it is powered off.
///
/// # Errors
/// A port cannot be bound.
pub fn run_servers(host_name: &str) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, ECHO_PORT))?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || io::copy(&mut &stream, &mut &stream));
        }
    });

    run_echo_server(host_name, VIP.into())
}

/// One QEMU process.
#[derive(Debug)]
struct Machine {
    /// Counts the migrations so far.
    number: u32,
    monitor: Monitor,
    #[expect(dead_code, reason = "held for its drop")]
    process: Process,
}

/// The files and the network from which a [`Machine`] starts.
#[derive(Debug)]
struct Image {
    host: Host,
    dir: PathBuf,
    interfaces: Vec<Interface>,
}

impl Image {
    fn pack(&self, program: &Path, arguments: &[OsString]) -> Result<()> {
        let servers = env::current_exe()?;
        let name = self.host.name();

        let mut script: String = self.interfaces.iter().map(Interface::to_setup).collect();
        script += &format!("'{}' {SERVER_ARGUMENT} '{name}' &\n", servers.display());
        script += &format!("'{}'", program.display());
        for argument in arguments {
            script += &format!(" '{}'", argument.display());
        }

        let script_file = self.dir.join("start");
        fs::create_dir(&self.dir)?;
        fs::write(&script_file, script)?;

        let paths = [&self.dir, &script_file, self.host.dir(), &servers, program];
        let arguments = [&[Path::new("pack")], &paths[..]].concat();
        let (status, _, error) = local_output(Path::new(vm::SCRIPT), &arguments, TIMEOUT)?;
        ensure!(status.success(), "packing the guest {name}: {error}");
        Ok(())
    }

    fn start(&self, number: u32, options: &[&str]) -> Result<Machine> {
        let dir = self.dir.display();
        let socket = self.dir.join(format!("monitor{number}"));
        let named_options = [
            ("-kernel", format!("{dir}/vmlinuz")),
            ("-initrd", format!("{dir}/initramfs.cpio")),
            ("-append", KERNEL_ARGUMENTS.to_owned()),
            ("-qmp", format!("unix:{},server,nowait", socket.display())),
        ];

        let words = MACHINE_OPTIONS.split(' ').chain(options.iter().copied());
        let mut arguments: Vec<OsString> = words.map(OsString::from).collect();
        for (name, value) in named_options {
            arguments.extend([name.into(), value.into()]);
        }
        for interface in &self.interfaces {
            arguments.extend(["-nic".into(), interface.add_tap(&self.host, number)?.into()]);
        }

        let qemu = Path::new("qemu-system-x86_64");
        let process = self.host.start("guest", qemu, &arguments, &[])?;
        Ok(Machine {
            number,
            monitor: Monitor::connect(&socket)?,
            process,
        })
    }
}

/// An interface of the guest, with the fields of `ip -json address`.
#[derive(Debug, Deserialize)]
struct Interface {
    #[serde(rename = "ifname")]
    name: String,
    #[serde(rename = "address")]
    mac: String,
    #[serde(rename = "addr_info")]
    addresses: Vec<InterfaceAddress>,
}

#[derive(Debug, Deserialize)]
struct InterfaceAddress {
    family: String,
    local: String,
    prefixlen: u8,
}

impl Interface {
    /// Makes the interface `name` of `host` a port of a new bridge, and returns its former addresses.
    fn move_to_bridge(host: &Host, name: &str) -> Result<Self> {
        let listing = host.bash(&format!("ip -json address show dev {name}"))?;
        let [interface]: [Self; 1] = serde_json::from_str(&listing).context(listing)?;

        // A bridge forwards no frame for the address of one of its ports.
        host.bash(&format!(
            "echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6
             ip address flush dev {name}
             ip link add br-{name} up type bridge mcast_snooping 0
             ip link set {name} address 02:ff:00:00:00:01 master br-{name}"
        ))?;
        Ok(interface)
    }

    /// Connects a new tap device to the bridge, and returns the value for QEMU's `-nic`.
    fn add_tap(&self, host: &Host, machine: u32) -> Result<String> {
        let Self { name, mac, .. } = self;
        let tap = format!("tap{machine}-{name}");
        host.bash(&format!(
            "ip tuntap add {tap} mode tap
             ip link set {tap} master br-{name} up"
        ))?;

        Ok(format!(
            "tap,ifname={tap},script=no,downscript=no,model=virtio-net-pci,mac={mac}"
        ))
    }

    /// The guest's commands that configure the interface.
    fn to_setup(&self) -> String {
        let name = &self.name;
        let mut commands = format!("ip link set {name} up\n");
        for address in self.addresses.iter().filter(|it| it.family == "inet") {
            let InterfaceAddress {
                local, prefixlen, ..
            } = address;
            commands += &format!("ip address add {local}/{prefixlen} dev {name}\n");
        }
        commands
    }
}
