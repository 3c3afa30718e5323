//! The event stream, and `hamesh events`.

use super::client::{expect, receive, send, single_node};
use crate::harness::hamesh;
use crate::testbed::{LB1, ensure_contains};
use anyhow::{Result, ensure};
use hamesh_lab::metrics::METRICS_ADDRESS;
use hamesh_lab::wait::wait_for;
use std::fs;
use std::net::TcpStream;
use std::path::Path;

const MAX_STREAMS: usize = 64;
const IDLE_CONNECTIONS: usize = 70;

pub fn bounded_streams(dir: &Path) -> Result<()> {
    let mut bed = single_node(dir, "")?;
    let host = bed.host(LB1);
    for (query, status) in [
        ("vip=wbe", 404),
        ("kind=x", 400),
        ("since=today", 400),
        ("after=-1", 400),
        ("x=1", 400),
    ] {
        ensure_contains(
            &expect(host, &format!("GET /v1/events/stream?{query}"), status)?,
            &[r#"{"error":"#],
        )?;
    }
    ensure!(
        receive(send(
            host,
            "GET /v1/events/stream",
            "last-event-id: x\r\n",
            ""
        )?)?
        .0 == 400,
        "the ID was accepted"
    );

    let open = |_| {
        let stream = send(host, "GET /v1/events/stream?kind=command", "", "")?;
        stream.peek(&mut [0])?;
        Ok(stream)
    };
    let streams: Vec<_> = (0..MAX_STREAMS).map(open).collect::<Result<_>>()?;
    expect(host, "GET /v1/events/stream", 429)?;
    let connect = || {
        (0..IDLE_CONNECTIONS)
            .map(|_| Ok(TcpStream::connect(METRICS_ADDRESS)?))
            .collect()
    };
    let _idle: Vec<TcpStream> = host.netns().run(connect)?;
    expect(host, "GET /healthz", 200)?;
    bed.cluster.command(LB1, &["vip", "unpin", "web"])?;
    bed.cluster.stop(LB1)?;
    for stream in streams {
        let (status, body) = receive(stream)?;
        ensure!(
            status == 200 && body.matches("data:").count() == 1 && body.contains("vip unpin"),
            "{status}: {body}"
        );
    }
    Ok(())
}

pub fn follow(dir: &Path) -> Result<()> {
    let mut bed = single_node(dir, "")?;
    let (host, socket) = (bed.host(LB1).clone(), bed.cluster.socket(LB1));
    let arguments = [
        "events".into(),
        "--follow".into(),
        "--socket".into(),
        socket.clone().into(),
    ];
    let _follower = host.start("follow", hamesh(), &arguments, &[])?;
    let printed = || anyhow::Ok(fs::read_to_string(host.dir().join("follow.log"))?);
    wait_for("the past events", || {
        ensure_contains(&printed()?, &["web none -> lb1"])
    })?;
    bed.cluster.command(LB1, &["vip", "unpin", "web"])?;
    wait_for("the new event", || {
        ensure_contains(&printed()?, &["vip unpin"])
    })?;
    bed.cluster.stop(LB1)?;
    bed.cluster.start(LB1, &[])?;
    bed.wait_state(LB1, "MASTER", &[])?;
    bed.cluster.command(LB1, &["reload"])?;
    wait_for("each event exactly once", || {
        let (printed, history) = (printed()?, bed.cluster.command(LB1, &["events"])?);
        let mut lines = [&printed, &history].map(|text| text.lines().collect::<Vec<_>>());
        lines[0].retain(|line| !line.starts_with("hamesh: "));
        for lines in lines.iter_mut() {
            lines.sort_unstable();
        }
        ensure!(
            lines[0] == lines[1],
            "printed:\n{printed}\nhistory:\n{history}"
        );
        Ok(())
    })?;

    let events = format!(
        "{} events --socket {}",
        hamesh().display(),
        socket.display()
    );
    let output = host.bash(&format!(
        "exec 3> >(:); wait $! 2>/dev/null || true; {events} --follow 2>&1 >&3
         {events} --since 2100-01-01
         {events} --vip wbe 2>&1 || echo exit $?"
    ))?;
    ensure!(
        output == "hamesh: there is no VIP `wbe`; available: web\nexit 6\n",
        "{output}"
    );
    Ok(())
}
