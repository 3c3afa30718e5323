//! Tests of the frames and sockets. Each socket test runs in its own pair of network namespaces.

use super::Frames::{RepliesAndBroadcasts, UnicastRequests};
use super::{Encapsulation, NeighbourSocket, ReceivedPacket, VrrpSocket};
use crate::link::connect;
use hamesh_model::address::Interface;
use hamesh_model::address::Mac;
use hamesh_model::link::Link;
use hamesh_state::address::Family;
use hamesh_state::command::to_hex;
use hamesh_testing::TIMEOUT;
use hamesh_testing::veth::{VethPair, ip, with_veth_pair};
use hamesh_vrrp::advert::IpHeader;
use hamesh_vrrp::ah::AhAuthenticator;
use hamesh_vrrp::neighbour::NeighbourMessage;
use hamesh_vrrp::{Password, multicast_group};
use hamesh_vrrp::{arp, ndp};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

const LOCAL: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);
const PEER: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 2);
const VIP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);
const VIP6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x100);
const MAC: Mac = [2, 0, 0, 0, 0, 1];

async fn eth0() -> Link {
    connect()
        .unwrap()
        .0
        .get("eth0", &[])
        .await
        .unwrap()
        .unwrap()
}

#[test]
fn announcements_match_keepalived_captures() {
    // Captured from keepalived 2.2.7, without and with a virtual MAC.
    let plain =
        "ffffffffffff020000000001080600010800060400010200000000010a4d0064ffffffffffff0a4d0064";
    let virtual_mac =
        "ffffffffffff00005e0001330806000108000604000100005e0001330a4d0064ffffffffffff0a4d0064";
    assert_eq!(to_hex(&arp::gratuitous(MAC, VIP)), plain);
    assert_eq!(
        to_hex(&arp::gratuitous([0, 0, 0x5e, 0, 1, 0x33], VIP)),
        virtual_mac
    );
    let all = "ff020000000000000000000000000001";
    let vip = "fd770000000000000000000000000100";
    let plain = format!(
        "33330000000102000000000186dd6000000000203aff{vip}{all}880057af20000000{vip}0201020000000001"
    );
    let virtual_mac = format!(
        "33330000000100005e00023386dd6000000000203aff{vip}{all}8800f97c20000000{vip}020100005e000233"
    );
    assert_eq!(to_hex(&ndp::announcement(MAC, VIP6, false)), plain);
    assert_eq!(
        to_hex(&ndp::announcement([0, 0, 0x5e, 0, 2, 0x33], VIP6, false)),
        virtual_mac
    );
    let router = ndp::announcement(MAC, VIP6, true);
    assert_eq!(
        (to_hex(&router[54..56]), router[58]),
        ("8800".to_owned(), 0xa0)
    );
}

#[test]
fn tag_of_a_probe_is_parsed() {
    let tag = [1, 2, 3, 4, 5, 6];
    assert_eq!(
        arp::parse(&arp::tagged_probe(MAC, LOCAL, VIP, tag))
            .unwrap()
            .tag,
        Some(tag)
    );
    assert_eq!(
        ndp::parse(&ndp::tagged_probe(MAC, VIP6, VIP6, tag))
            .unwrap()
            .tag,
        Some(tag)
    );
}

#[test]
fn arp_parser_accepts_only_complete_ipv4_frames() {
    let frame = arp::gratuitous(MAC, VIP);
    let message = Some(NeighbourMessage {
        sender: IpAddr::V4(VIP),
        claimed: IpAddr::V4(VIP),
        mac: MAC,
        reply_to: None,
        request_for: None,
        tag: None,
    });
    assert_eq!(arp::parse(&frame), message);
    assert_eq!(
        arp::parse(&[&frame[..], &[0; 18]].concat()),
        message,
        "padded"
    );
    let mut reply = frame;
    reply[21] = 2;
    assert_eq!(
        arp::parse(&reply),
        message,
        "a gratuitous reply has no requester"
    );
    reply[38..42].copy_from_slice(&LOCAL.octets());
    assert_eq!(
        arp::parse(&reply).and_then(|message| message.reply_to),
        Some(LOCAL.into())
    );
    for length in 0..frame.len() {
        assert_eq!(arp::parse(&frame[..length]), None);
    }
    for offset in 12..20 {
        let mut other = frame;
        other[offset] ^= 1;
        assert_eq!(arp::parse(&other), None, "byte {offset} was modified");
    }
}

#[test]
fn ndp_parser_accepts_only_complete_on_link_frames() {
    let source: Ipv6Addr = "fe80::1".parse().unwrap();
    for (frame, ip) in [
        (ndp::announcement(MAC, VIP6, true), VIP6),
        (ndp::probe(MAC, source, VIP6), source),
    ] {
        assert_eq!(
            ndp::parse(&frame),
            Some(NeighbourMessage {
                sender: ip.into(),
                claimed: ip.into(),
                mac: MAC,
                reply_to: None,
                request_for: (ip == source).then_some(VIP6.into()),
                tag: None
            })
        );
        for length in 0..78 {
            assert_eq!(ndp::parse(&frame[..length]), None);
        }
        for (offset, flip) in [(12, 1), (14, 0x10), (20, 1), (21, 1), (54, 0x10)] {
            let mut other = frame;
            other[offset] ^= flip;
            assert_eq!(ndp::parse(&other), None, "byte {offset} was modified");
        }
    }
    assert_eq!(
        ndp::parse(&ndp::probe(MAC, Ipv6Addr::UNSPECIFIED, VIP6)),
        None,
        "the sender has no address yet"
    );
    let mut proxied = ndp::announcement(MAC, VIP6, false);
    proxied[22..38].copy_from_slice(&source.octets());
    let message = NeighbourMessage {
        sender: source.into(),
        claimed: VIP6.into(),
        mac: MAC,
        reply_to: None,
        request_for: None,
        tag: None,
    };
    assert_eq!(
        ndp::parse(&proxied),
        Some(message),
        "the target differs from the source"
    );
    proxied[38..54].copy_from_slice(&source.octets());
    assert_eq!(
        ndp::parse(&proxied).and_then(|message| message.reply_to),
        Some(source.into())
    );
}

#[test]
#[ignore = "needs network namespaces"]
fn arp_reaches_peer_and_is_not_looped_back() {
    with_veth_pair(async |veth| {
        ip("link set eth0 address 02:00:00:00:00:01");
        let local = NeighbourSocket::open("eth0", Family::V4, RepliesAndBroadcasts).unwrap();
        let peer = veth
            .on_peer(|| NeighbourSocket::open("eth0", Family::V4, RepliesAndBroadcasts))
            .unwrap();
        local.announce(MAC, VIP.into(), false).unwrap();
        local.probe(MAC, LOCAL.into(), None, PEER.into()).unwrap();
        assert_eq!(
            peer.receive().await.unwrap(),
            NeighbourMessage {
                sender: VIP.into(),
                claimed: VIP.into(),
                mac: MAC,
                reply_to: None,
                request_for: None,
                tag: None
            }
        );
        assert_eq!(
            peer.receive().await.unwrap(),
            NeighbourMessage {
                sender: LOCAL.into(),
                claimed: LOCAL.into(),
                mac: MAC,
                reply_to: None,
                request_for: Some(PEER.into()),
                tag: None
            }
        );
        assert_eq!(
            local.receive().await.unwrap().sender,
            PEER,
            "the first message must be the reply"
        );
        let error = NeighbourSocket::open("eth9", Family::V4, RepliesAndBroadcasts).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn unicast_requests_are_separated_from_other_frames() {
    with_veth_pair(async |veth| {
        let (local_v6, peer_v6) = link_local(&veth).await;
        let mac = eth0().await.mac.unwrap();

        for (source, target, vip) in [
            (IpAddr::from(LOCAL), IpAddr::from(PEER), IpAddr::from(VIP)),
            (local_v6.into(), peer_v6.into(), VIP6.into()),
        ] {
            let open = move |frames| NeighbourSocket::open("eth0", Family::of(source), frames);
            let [local, local_requests] =
                [RepliesAndBroadcasts, UnicastRequests].map(|frames| open(frames).unwrap());
            let [peer, peer_requests] = [RepliesAndBroadcasts, UnicastRequests]
                .map(|frames| veth.on_peer(move || open(frames)).unwrap());

            local.probe(mac, source, None, target).unwrap();
            let reply = local.receive().await.unwrap();
            assert_eq!(reply.reply_to, Some(source));
            assert!(local_requests.try_receive().is_err());
            assert_eq!(peer.receive().await.unwrap().claimed, source);
            assert!(peer_requests.try_receive().is_err());

            local.probe(mac, source, Some(reply.mac), target).unwrap();
            local.announce(mac, vip, false).unwrap();
            assert_eq!(peer_requests.receive().await.unwrap().claimed, source);
            assert_eq!(peer.receive().await.unwrap().claimed, vip);
        }
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn ndp_socket_receives_only_ndp() {
    with_veth_pair(async |veth| {
        let (source, neighbour) = link_local(&veth).await;
        let local = NeighbourSocket::open("eth0", Family::V6, RepliesAndBroadcasts).unwrap();
        let peer = veth
            .on_peer(|| NeighbourSocket::open("eth0", Family::V6, RepliesAndBroadcasts))
            .unwrap();
        // A packet that is not NDP. Multicast needs no address resolution.
        let sender =
            socket2::Socket::new(socket2::Domain::IPV6, socket2::Type::DGRAM, None).unwrap();
        let all_nodes = std::net::SocketAddrV6::new(
            "ff02::1".parse().unwrap(),
            9,
            0,
            eth0().await.interface.index,
        );
        sender.send_to(b"chatter", &all_nodes.into()).unwrap();
        let mac = eth0().await.mac.unwrap();
        local.announce(mac, VIP6.into(), false).unwrap();
        local
            .probe(mac, source.into(), None, neighbour.into())
            .unwrap();
        assert_eq!(
            peer.receive().await.unwrap(),
            NeighbourMessage {
                sender: VIP6.into(),
                claimed: VIP6.into(),
                mac,
                reply_to: None,
                request_for: None,
                tag: None
            }
        );
        assert_eq!(
            peer.receive().await.unwrap(),
            NeighbourMessage {
                sender: source.into(),
                claimed: source.into(),
                mac,
                reply_to: None,
                request_for: Some(neighbour.into()),
                tag: None
            }
        );
        assert_eq!(
            local.receive().await.unwrap().sender,
            neighbour,
            "the first message must be the reply"
        );
        let error = local.announce(mac, VIP.into(), false).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidInput);
    });
}

/// Waits for duplicate address detection, and returns the local and the peer's link-local address.
async fn link_local(veth: &VethPair) -> (Ipv6Addr, Ipv6Addr) {
    let links = [connect().unwrap().0, veth.on_peer(connect).unwrap().0];
    loop {
        if let [Some(local), Some(peer)] = [
            links[0]
                .get("eth0", &[])
                .await
                .unwrap()
                .unwrap()
                .link_local_v6,
            links[1]
                .get("eth0", &[])
                .await
                .unwrap()
                .unwrap()
                .link_local_v6,
        ] {
            return (local, peer);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
#[ignore = "needs network namespaces"]
fn ipv6_header_matches_keepalived() {
    with_veth_pair(async |veth| {
        let (local, peer) = link_local(&veth).await;
        let (sender, receiver) = sockets(&veth, Family::V6, Encapsulation::Plain).await;
        let capture = veth.on_peer(|| {
            let all = socket2::Protocol::from(i32::from(3u16.to_be()));
            socket2::Socket::new(socket2::Domain::PACKET, socket2::Type::RAW, Some(all)).unwrap()
        });
        capture.set_read_timeout(Some(TIMEOUT)).unwrap();
        let payload = [
            0x31, 0x33, 0x96, 1, 0, 100, 0x3c, 0xd0, 0xfd, 0x77, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
            0, 1, 0,
        ];
        let mut buffer = vec![0; 65_535];
        for destination in [multicast_group(Family::V6), peer.into()] {
            assert_eq!(
                sender
                    .send(local.into(), destination, 255, &[payload.into()])
                    .unwrap(),
                1
            );
            let advert = receiver.receive(&mut buffer).await.unwrap();
            assert_eq!(
                (advert.source, advert.destination, advert.ttl),
                (local.into(), destination, 255)
            );
            assert_eq!(advert.payload, payload);
        }
        let mut frame = [0; 256];
        let advert = loop {
            let length = std::io::Read::read(&mut &capture, &mut frame).unwrap();
            if length > 54 && frame[12..14] == [0x86, 0xdd] && frame[20] == 112 {
                break &frame[..length];
            }
        };
        // The VRRP multicast MAC; version 6, CS6; length 24, protocol 112, hop limit 255. The flow
        // label varies.
        assert_eq!(to_hex(&advert[..6]), "333300000012");
        assert_eq!((advert[14], advert[15] & 0xf0), (0x6c, 0));
        assert_eq!(to_hex(&advert[18..22]), "001870ff");
        let echo =
            tokio::time::timeout(Duration::from_millis(50), sender.receive(&mut buffer)).await;
        assert!(echo.is_err(), "the sender received its own packet");
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn ipv4_header_matches_keepalived() {
    with_veth_pair(async |veth| {
        // Put a VIP first on the interface, where the kernel would choose it as the source address.
        ip("addr del 10.9.0.1/24 dev eth0");
        ip("addr add 10.9.0.10/24 dev eth0");
        ip("addr add 10.9.0.1/24 dev eth0");
        let (local, peer) = sockets(&veth, Family::V4, Encapsulation::Plain).await;
        let payload = [0x31, 0x33, 0x96, 1, 0, 100, 0x42, 0xcf, 10, 0x4d, 0, 100];
        let mut buffer = vec![0; 65_535];
        for destination in [multicast_group(Family::V4), PEER.into()] {
            assert_eq!(
                local
                    .send(LOCAL.into(), destination, 255, &[payload.into()])
                    .unwrap(),
                1
            );
            let advert = peer.receive(&mut buffer).await.unwrap();
            assert_eq!(
                (advert.source, advert.destination, advert.ttl),
                (LOCAL.into(), destination, 255)
            );
            assert_eq!(advert.payload, payload);
            // No options, CS6, length 32; no flags or fragment offset; TTL 255, protocol 112.
            assert_eq!(to_hex(&advert.header[..4]), "45c00020");
            assert_eq!(to_hex(&advert.header[6..10]), "0000ff70");
        }
        let echo =
            tokio::time::timeout(Duration::from_millis(50), local.receive(&mut buffer)).await;
        assert!(echo.is_err(), "the sender received its own packet");
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn batch_is_sent_in_order_until_first_failure() {
    with_veth_pair(async |veth| {
        let (local, peer) = sockets(&veth, Family::V4, Encapsulation::Plain).await;
        let packets = [vec![1; 20], vec![2; 20], vec![3; 70_000], vec![4; 20]];
        let send = |from: usize| {
            local.send(
                LOCAL.into(),
                multicast_group(Family::V4),
                255,
                &packets[from..],
            )
        };
        assert_eq!(send(0).unwrap(), 2, "the oversized packet ends the batch");
        assert_eq!(send(2).unwrap_err().raw_os_error(), Some(libc::EMSGSIZE));
        assert_eq!(send(3).unwrap(), 1);
        let mut buffer = vec![0; 65_535];
        for fill in [1, 2, 4] {
            assert_eq!(peer.receive(&mut buffer).await.unwrap().payload, [fill; 20]);
        }
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn ah_packets_reach_only_the_ah_socket() {
    with_veth_pair(async |veth| {
        let (local, peer) = sockets(&veth, Family::V4, Encapsulation::Ah).await;
        let (_plain, other) = sockets(&veth, Family::V4, Encapsulation::Plain).await;
        let mut signer = AhAuthenticator::new(Password::truncated("key"), 6);
        let mut verifier = signer.clone();
        let mut buffer = [0; 128];
        for to in [hamesh_vrrp::MULTICAST_V4, PEER] {
            local
                .send_with_ip_header(to, &signer.sign(LOCAL, to, 255, b"an advert"))
                .unwrap();
            let ReceivedPacket {
                header,
                payload,
                source,
                destination,
                ttl,
            } = peer.receive(&mut buffer).await.unwrap();
            let fields = IpHeader {
                source,
                destination,
                ttl,
            };
            assert_eq!(
                fields,
                IpHeader {
                    source: LOCAL.into(),
                    destination: to.into(),
                    ttl: 255
                }
            );
            assert_eq!(
                verifier.verify(header, payload, &fields),
                Ok(&b"an advert"[..]),
                "the kernel changed an authenticated field"
            );
        }
        assert!(
            tokio::time::timeout(Duration::from_millis(50), other.receive(&mut buffer))
                .await
                .is_err()
        );
    });
}

/// Opens a socket at the local end and one at the peer's end.
async fn sockets(
    veth: &VethPair,
    family: Family,
    encapsulation: Encapsulation,
) -> (VrrpSocket, VrrpSocket) {
    let local = eth0().await.interface;
    let peer = veth
        .on_peer(connect)
        .unwrap()
        .0
        .get("eth0", &[])
        .await
        .unwrap()
        .unwrap()
        .interface;
    let open = |interface: &Interface| VrrpSocket::open(interface, family, encapsulation).unwrap();
    (open(&local), veth.on_peer(|| open(&peer)))
}
