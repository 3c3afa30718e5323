//! The TCP resets that a closed gate passes, and those that it drops.

use super::*;
use hamesh_kernel::tcp::TcpSockets;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

const PORT: u16 = 80;
const TCP: u8 = 6;

/// Returns the client's and the director's socket of a connection to the VIP, and then releases it.
fn connect_and_release(lan: &Lan, gate: &mut Gate) -> (TcpStream, TcpStream) {
    gate.hold(&web()).unwrap();
    assert!(try_arm(gate, lease_now() + LONG_LEASE));

    let listener = lan.director.run(|| TcpListener::bind((VIP, PORT)).unwrap());
    let client = lan.client.run(|| TcpStream::connect((VIP, PORT)).unwrap());
    let (server, _) = listener.accept().unwrap();

    gate.release(&web()).unwrap();
    client.set_read_timeout(Some(DROP_WINDOW)).unwrap();
    (client, server)
}

fn destroy_sockets(lan: &Lan) {
    lan.director.run(|| {
        let mut sockets = TcpSockets::open().unwrap();
        for socket in sockets.list().unwrap() {
            sockets.destroy(&socket).unwrap();
        }
    });
}

fn read_error(client: &mut TcpStream) -> ErrorKind {
    client.read(&mut [0]).unwrap_err().kind()
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_passes_the_reset_of_a_socket_but_no_data() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    let (mut client, mut server) = connect_and_release(&lan, &mut gate);

    server.write_all(b"response").unwrap();
    assert_eq!(read_error(&mut client), ErrorKind::WouldBlock);

    destroy_sockets(&lan);
    assert_eq!(read_error(&mut client), ErrorKind::ConnectionReset);
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_passes_the_reset_of_a_socket_whose_process_has_exited() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    let (mut client, server) = connect_and_release(&lan, &mut gate);

    drop(server);
    assert_eq!(read_error(&mut client), ErrorKind::WouldBlock);

    destroy_sockets(&lan);
    // Before Linux 6.11, and its backports, the kernel sends no reset for such a socket.
    let counters = lan
        .director
        .command("nstat", "--ignore --noupdate TcpOutRsts");
    let was_sent = String::from_utf8_lossy(&counters.stdout).contains("TcpOutRsts");
    if was_sent && gate.features.socket_class {
        assert_eq!(read_error(&mut client), ErrorKind::ConnectionReset);
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_drops_the_reset_of_a_firewall() {
    let lan = Lan::new();
    let mac = format_mac(lan.director.packet_socket("eth0", ARP).mac);
    lan.client
        .ip(&format!("neigh replace {VIP} lladdr {mac} dev br0"));
    let reject = "table inet own { chain pre { type filter hook prerouting priority 0; \
                  tcp dport 80 reject with tcp reset; }; }";
    firewall::nft(&lan.director, reject);

    let connect = || {
        let address = SocketAddr::from((VIP, PORT));
        let result = lan
            .client
            .run(move || TcpStream::connect_timeout(&address, DROP_WINDOW));
        result.unwrap_err().kind()
    };
    assert_eq!(connect(), ErrorKind::ConnectionRefused, "control");

    let _gate = installed(&lan);
    assert_eq!(connect(), ErrorKind::TimedOut);
}

#[test]
#[ignore = "needs network namespaces"]
fn closed_gate_drops_the_reset_of_a_packet_socket() {
    let lan = Lan::new();
    let arrives = || {
        let capture = lan.client.packet_socket("p0", ETH_P_ALL);
        let sender = lan.director.packet_socket("eth0", ETH_P_ALL);
        let mut segment = [0; 20];
        segment[12..14].copy_from_slice(&[0x50, 0x04]);

        sender.send(&ip_frame(sender.mac, VIP, TCP, &segment));
        let frames = capture.frames_within(DROP_WINDOW);
        frames.iter().any(|frame| is_ip_from(frame, VIP))
    };
    assert!(arrives(), "control");

    let gate = installed(&lan);
    let is_fenced = gate.fences_packet_sockets() && gate.features.route_match;
    assert_eq!(arrives(), !is_fenced);
}

#[test]
#[ignore = "needs network namespaces"]
fn reset_never_leaves_with_the_virtual_mac() {
    let lan = virtual_mac::lan();
    let mut gate = virtual_mac::gate(&lan);
    lan.director
        .ip(&format!("route add {CLIENT} dev {}", virtual_mac::DEVICE));
    let (mut client, _server) = connect_and_release(&lan, &mut gate);

    let capture = lan.client.packet_socket("p0", ETH_P_ALL);
    destroy_sockets(&lan);
    assert_eq!(read_error(&mut client), ErrorKind::WouldBlock);

    let is_virtual = |frame: &Frame| frame.bytes[6..12] == virtual_mac::MAC_BYTES;
    assert!(!capture.frames().iter().any(is_virtual));
}
