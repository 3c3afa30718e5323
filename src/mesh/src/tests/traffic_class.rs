//! The traffic class of the packets that the endpoints send.

use super::*;
use crate::transport::lease_address;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt};
use std::io::IoSliceMut;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsRawFd;
use tokio::net::UdpSocket;

const CS6: i32 = 0xc0;

/// Returns an address of `ip` whose port, and the port after it, are free.
fn free_address(ip: IpAddr) -> SocketAddr {
    loop {
        let socket = std::net::UdpSocket::bind((ip, 0)).unwrap();
        let address = socket.local_addr().unwrap();
        if std::net::UdpSocket::bind(lease_address(address)).is_ok() {
            return address;
        }
    }
}

async fn listen(address: SocketAddr) -> UdpSocket {
    let socket = UdpSocket::bind(address).await.unwrap();
    match address {
        SocketAddr::V4(_) => setsockopt(&socket, sockopt::IpRecvTos, &true).unwrap(),
        SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvTClass, &true).unwrap(),
    }
    socket
}

async fn receive_traffic_class(socket: &UdpSocket) -> i32 {
    timeout(TIMEOUT, socket.peek_sender())
        .await
        .unwrap()
        .unwrap();
    let mut payload = [0; 1500];
    let mut buffers = [IoSliceMut::new(&mut payload)];
    let mut control = nix::cmsg_space!(i32);
    let message = recvmsg::<()>(
        socket.as_raw_fd(),
        &mut buffers,
        Some(&mut control),
        MsgFlags::empty(),
    )
    .unwrap();
    match message.cmsgs().unwrap().next() {
        Some(ControlMessageOwned::Ipv4Tos(tos)) => tos.into(),
        Some(ControlMessageOwned::Ipv6TClass(class)) => class,
        other => panic!("unexpected control message: {other:?}"),
    }
}

#[tokio::test]
async fn both_endpoints_send_cs6_in_both_families() {
    for ip in [address().ip(), Ipv6Addr::LOCALHOST.into()] {
        let peer = free_address(ip);
        let receivers = [listen(peer).await, listen(lease_address(peer)).await];
        let local = free_address(ip);
        let mut cluster = TestCluster::new(60, 0);
        cluster.add(NodeId(1), local);
        cluster.add(NodeId(2), peer);

        let identity = cluster.identities[&NodeId(1)].clone();
        let mesh = Mesh::bind(
            &local.into(),
            identity.clone(),
            1,
            TEST_TIMING,
            Arc::new(Echo::default()),
        )
        .unwrap();
        mesh.set_members(cluster.members.clone());
        let (lease, _datagrams) =
            LeaseEndpoint::bind(&local.into(), identity, 1, TEST_TIMING).unwrap();
        lease.set_peers(cluster.members.clone());

        for receiver in &receivers {
            assert_eq!(
                receive_traffic_class(receiver).await,
                CS6,
                "to {}",
                receiver.local_addr().unwrap()
            );
        }
        mesh.close().await;
        lease.close().await;
    }
}
