//! `hamesh init` and `hamesh join` on hosts that have only the package.

use super::fixture::{Fixture, case, configure, ensure_property, unit_property};
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{LAN_NIC, PREFIX, VIP};

pub fn cases() -> Vec<TestCase> {
    vec![
        case(
            "four_commands_let_three_nodes_serve_a_vip",
            four_commands_let_three_nodes_serve_a_vip,
        ),
        case(
            "join_on_a_terminal_asks_for_the_pair",
            join_asks_on_a_terminal,
        )
        .needs(&["script"]),
        case(
            "one_host_is_the_witness_of_three_clusters",
            one_host_is_the_witness_of_three_clusters,
        ),
        case(
            "repeated_setup_changes_nothing",
            repeated_setup_changes_nothing,
        ),
        case(
            "rebuilt_host_founds_no_second_cluster",
            rebuilt_host_founds_no_second_cluster,
        ),
        case(
            "init_with_config_checks_the_vips",
            init_with_config_checks_the_vips,
        ),
        case(
            "removed_node_joins_with_one_command_after_ca_rotation",
            removed_node_joins_after_ca_rotation,
        ),
        case(
            "failed_join_names_its_cause_and_can_be_retried",
            failed_join_names_its_cause_and_can_be_retried,
        )
        .needs(&["nft"]),
    ]
}

/// Runs a command that ends by printing the command for the next node, and returns that without
/// `migrate`'s placeholder for `--pair`.
pub fn next_command(node: &Container, command: &str) -> Result<String> {
    Ok(node
        .bash(command)?
        .lines()
        .last()
        .context("the command printed nothing")?
        .trim()
        .replace(" --pair CHOICE", ""))
}

/// Requires `command` to exit with `code` and to print all of `messages`.
pub fn ensure_exit(node: &Container, command: &str, code: i32, messages: &[&str]) -> Result<()> {
    let output = node.try_bash(command)?;
    let text = output.stdout + &output.stderr;
    ensure!(
        output.code == Some(code),
        "`{command}` exited with {:?}, expected {code}:\n{text}",
        output.code
    );
    ensure_contains(&text, messages)
}

fn init() -> String {
    format!("hamesh init --vip {VIP}/{PREFIX}")
}

fn join_asks_on_a_terminal(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, lb3] = lab.install(["lb1", "lb2", "lb3"])?;
    let on_terminal = |input: &str, command: &str| {
        format!("printf '{input}' | script --quiet --return --command '{command}' /dev/null")
    };
    for node in [&lb1, &lb2] {
        node.bash("ip route add default via 10.77.0.250")?;
    }

    let output = lb1.bash(&init())?;
    let token = output.split_whitespace().last().context("no token")?;
    let join = format!("hamesh join {token}");
    ensure_contains(&output, &[&join, "add `--pair tie-breaker`"])?;

    let no_answer = on_terminal("\\n\\004", &join);
    ensure_exit(&lb2, &no_answer, 7, &["nothing was changed"])?;
    let answer = on_terminal("yes\\ntie-breaker\\n", &join);
    ensure_exit(&lb2, &answer, 0, &["10.77.0.250 is the tie-breaker"])?;
    lb1.bash("hamesh status --wait --check")?;

    lb1.bash("hamesh pair none")?;
    ensure_exit(&lb1, "hamesh status", 0, &["DEGRADED", " degraded "])?;
    lb1.bash("hamesh pair tie-breaker")?;

    let join = format!("hamesh join {}", next_command(&lb1, "hamesh token")?);
    let output = lb3.bash(&on_terminal("", &join))?;
    ensure!(!output.contains("tie-breaker"), "{output}");
    lb1.bash("hamesh status --wait --check").map(drop)
}

fn four_commands_let_three_nodes_serve_a_vip(lab: &Fixture) -> Result<()> {
    let [mut lb1, lb2, lb3] = lab.install(["lb1", "lb2", "lb3"])?;
    lb3.bash("ip link set eth0 down; ip link set eth0 name ens5; ip link set ens5 up")?;

    let join = next_command(&lb1, &init())?;
    lb2.bash(&join)?;
    let token = lb2.bash("hamesh token")?;
    ensure_exit(
        &lb3,
        &format!("hamesh join - <<< '{token}'"),
        0,
        &["lb3", &lb3.address().to_string(), "ens5"],
    )?;

    // No wait: the last command returns when the cluster tolerates a failure.
    let status = lb3.status()?;
    ensure!(
        status.nodes.iter().filter(|node| node.voter).count() == 3,
        "not all nodes vote: {status:?}"
    );
    ensure!(
        status.vips[0].candidates.len() == 3,
        "not all nodes are candidates: {status:?}"
    );
    ensure!(
        !status.warnings.concat().contains("FOREIGN"),
        "a member is reported as external: {status:?}"
    );
    lab.wait_owner("lb1")?;
    for node in [&lb1, &lb2, &lb3] {
        let events = node.bash("hamesh events --json")?;
        ensure!(
            !events.contains(r#""warning""#) && !events.contains(r#""critical""#),
            "a faultless start has recorded a warning:\n{events}"
        );
    }

    for node in ["lb2", "lb3", "lb1"] {
        lb1.bash(&format!("hamesh vip move main --to {node}"))?;
        lab.wait_owner(node)?;
    }
    lb1.power_off()?;
    lb2.bash("until hamesh vip move main --to lb2; do sleep 0.2; done")?;
    lab.wait_owner("lb2")?;
    lb1.power_on()?;
    lb1.bash("until systemctl is-active hamesh; do sleep 0.2; done")
        .map(drop)
}

fn one_host_is_the_witness_of_three_clusters(lab: &Fixture) -> Result<()> {
    let [first, second, third, witness] = lab.install(["first", "second", "third", "witness"])?;
    let clusters = [(&first, ""), (&second, ""), (&third, "--instance shop")];
    for (number, (director, options)) in (200..).zip(clusters) {
        director.bash(&format!("hamesh init --vip 10.77.0.{number}/24"))?;
        let join = format!(
            "hamesh join {} {options}",
            director.bash("hamesh token --role witness")?.trim()
        );
        ensure_exit(&witness, &join, 0, &["witness is ready"])?;
        ensure_exit(&witness, &join, 0, &["already a member"])?;
    }
    let for_director = format!(
        "hamesh join {} --instance web",
        first.bash("hamesh token")?.trim()
    );
    ensure_exit(&witness, &for_director, 1, &["--instance is for witnesses"])?;
    ensure_contains(&witness.read("/etc/hamesh/witness-shop.toml")?, &[":7116"])?;
    let users = witness.bash(
        "for pid in $(systemctl show --value --property MainPID hamesh 'hamesh-witness@*'); do
            stat --format %u /proc/$pid
        done | sort -u",
    )?;
    ensure!(
        users.lines().filter(|user| *user != "0").count() == clusters.len(),
        "the witnesses run as {users}"
    );

    lab.install_package(&witness)?;
    ensure_contains(
        &witness.journal("hamesh-witness@shop")?,
        &["restarting in place"],
    )?;
    for (director, _) in clusters {
        wait_for("the witness to be reachable", || {
            let nodes = director.status()?.nodes;
            ensure!(
                nodes.len() == 2 && nodes.iter().all(|node| node.reachable),
                "{nodes:?}"
            );
            Ok(())
        })?;
    }
    witness.bash(
        "dpkg --purge hamesh; ! systemctl is-active hamesh-witness@shop && ! ls -d /var/lib/{,private/}hamesh-witness-shop | grep .",
    )?;
    Ok(())
}

fn repeated_setup_changes_nothing(lab: &Fixture) -> Result<()> {
    let [lb1, lb2, other] = lab.install(["lb1", "lb2", "other"])?;
    ensure_exit(&lb1, "hamesh status", 1, &["hamesh init"])?;
    ensure_exit(&lb1, "hamesh init", 1, &["--vip"])?;
    ensure_exit(
        &lb1,
        &format!("hamesh init --vip {}/{PREFIX}", lb1.address()),
        1,
        &["already assigned"],
    )?;
    ensure_exit(&lb1, &format!("{} --interface eht0", init()), 1, &["eht0"])?;
    ensure_exit(
        &lb1,
        &format!("runuser -u nobody -- {}", init()),
        5,
        &["as root"],
    )?;
    let join = next_command(&lb1, &init())?;
    ensure_exit(&lb2, &init(), 1, &["is in use by", "hamesh join"])?;
    let handwritten = format!(
        "[node]\nname = 'second'\nlisten = '{}:8000'\ncluster = 'vips.toml'\n",
        lb2.address()
    );
    lb2.write("/etc/hamesh/hamesh.toml", &handwritten)?;
    ensure_exit(&lb2, &join, 0, &["second is ready"])?;
    ensure!(
        lb2.read("/etc/hamesh/hamesh.toml")? == handwritten,
        "join changed the existing file"
    );
    let other_init = "hamesh init --vip 10.77.0.200/24";
    let without_systemd =
        format!("unshare --mount sh -c 'mount -t tmpfs none /run/systemd; {other_init}'");
    ensure_exit(
        &other,
        &without_systemd,
        0,
        &["created cluster", "hamesh run --config"],
    )?;
    ensure_exit(
        &other,
        other_init,
        0,
        &["--pair tie-breaker", "  hamesh join hm1."],
    )?;
    let foreign_join = next_command(&other, other_init)?;

    let fingerprint = |node: &Container| {
        Ok((
            node.bash("sha256sum /etc/hamesh/* /var/lib/hamesh/node.*")?,
            unit_property(node, "MainPID")?,
        ))
    };
    let fingerprints = || {
        [&lb1, &lb2]
            .map(fingerprint)
            .into_iter()
            .collect::<Result<Vec<_>>>()
    };
    let before = fingerprints()?;
    for (node, command) in [(&lb1, init()), (&lb2, join.clone())] {
        ensure_exit(node, &command, 0, &["already a member"])?;
    }
    let advice = next_command(&lb1, &init())?;
    ensure!(
        advice.starts_with("to add a node"),
        "a repeated init has created a token: {advice}"
    );
    ensure_exit(
        &lb1,
        "hamesh init --config /etc/hamesh/hamesh.toml",
        0,
        &["already a member"],
    )?;
    ensure_exit(
        &lb2,
        &format!("{join} --config /etc/hamesh/hamesh.toml"),
        0,
        &["already a member"],
    )?;
    ensure_exit(
        &lb1,
        "hamesh init --vip 10.77.0.101/24",
        1,
        &["does not have the VIP"],
    )?;
    ensure_exit(
        &lb1,
        &format!("{} --name edge", init()),
        1,
        &["--name is edge"],
    )?;
    ensure_exit(
        &lb2,
        &format!("{join} --node-name lb2"),
        1,
        &["second, not lb2"],
    )?;
    ensure_exit(&lb2, &foreign_join, 1, &["another cluster"])?;
    ensure!(
        fingerprints()? == before,
        "a repeated command changed a file or restarted a daemon"
    );

    // The state after an interruption between the join and the start of the service.
    other.bash("systemctl disable --now hamesh; rm /etc/hamesh/hamesh.toml")?;
    ensure_exit(
        &other,
        other_init,
        0,
        &["already a member", "other is ready"],
    )?;
    ensure_property(&other, "UnitFileState", "enabled")
}

fn rebuilt_host_founds_no_second_cluster(lab: &Fixture) -> Result<()> {
    const OTHER_SUBNET: &str = "192.0.2.9";
    const IPV6: &str = "fd77::100";

    let group = |name: &str, vrid: u8, addresses: &[String]| {
        format!("[vip.{name}]\ninterface = '{LAN_NIC}'\nvrid = {vrid}\naddresses = {addresses:?}\n")
    };
    let vip = VIP.to_string();
    let served = group("main", 1, &[vip.clone(), OTHER_SUBNET.to_owned()])
        + &group("main6", 2, &[IPV6.to_owned()]);

    let [survivor, rebuilt] = lab.install(["lb1", "lb2"])?;
    survivor.write("/etc/hamesh/cluster.toml", served)?;
    let join = next_command(&survivor, "hamesh init")?;

    // One search does not cover the last address of this list.
    let mut long_list: Vec<_> = (1..=30).map(|host| format!("10.1.1.{host}")).collect();
    long_list.push(vip.clone());
    let lists = [
        vec![vip],
        vec![OTHER_SUBNET.to_owned()],
        vec![IPV6.to_owned()],
        long_list,
    ];
    for addresses in lists {
        rebuilt.write("/etc/hamesh/cluster.toml", group("main", 1, &addresses))?;
        let refusal = format!("{} is in use by", addresses[addresses.len() - 1]);
        let mut messages = vec![&*refusal, "hamesh join", "hamesh migrate", "init --force"];
        if addresses.len() > 1 {
            messages.extend(["probing 1 to 25 of 31", "probing 26 to 31 of 31"]);
        }
        ensure_exit(&rebuilt, "hamesh init", 1, &messages)?;
    }

    // A host that has lost only its data directory.
    configure(&rebuilt, "director", "")?;
    ensure_exit(&rebuilt, &init(), 1, &["is in use by"])?;
    rebuilt.bash(&format!("ip link set {LAN_NIC} down"))?;
    ensure_exit(&rebuilt, &init(), 1, &["has no carrier"])?;
    rebuilt.bash(&format!("ip link set {LAN_NIC} up; rm /etc/hamesh/*.toml"))?;

    ensure_exit(&rebuilt, &join, 0, &["lb2 is ready"])?;
    for member in [&survivor, &rebuilt] {
        ensure_exit(member, "hamesh init", 0, &["already a member"])?;
    }
    Ok(())
}

fn init_with_config_checks_the_vips(lab: &Fixture) -> Result<()> {
    const INIT: &str = "hamesh init --config /etc/hamesh/hamesh.toml";

    let [node, owner] = lab.install(["lb1", "owner"])?;
    owner.bash(&format!("ip address add {VIP}/{PREFIX} dev {LAN_NIC}"))?;
    configure(&node, "director", "")?;
    let init_anew = |command: &str, code, messages: &[&str]| {
        node.bash("rm -rf /var/lib/hamesh")?;
        ensure_exit(&node, command, code, messages)
    };

    init_anew(&format!("{INIT} --force"), 0, &["created cluster"])?;
    let unprivileged = format!("setpriv --bounding-set=-net_raw {INIT}");
    init_anew(&unprivileged, 0, &["warning: cannot probe", "created"])?;
    init_anew(INIT, 1, &["is in use by", "init --force"])?;

    // The next command runs during a failover, which ends before the VIP has been silent for long.
    owner.bash(&format!("ip address del {VIP}/{PREFIX} dev {LAN_NIC}"))?;
    node.bash(&format!(
        "ip route add default via {}; systemd-run --unit=init {INIT}",
        owner.address()
    ))?;
    let wait_output = |text| wait_for(text, || ensure_contains(&node.journal("init")?, &[text]));
    wait_output("must stay silent")?;
    owner.bash(&format!("ip address add {VIP}/{PREFIX} dev {LAN_NIC}"))?;
    wait_output("is in use by")?;

    node.bash("sed -i 's/^cluster = .*/keepalived_config = \"k.conf\"/' /etc/hamesh/hamesh.toml")?;
    let instance = format!(
        "vrrp_instance main {{\ninterface {LAN_NIC}\nvirtual_router_id 1\n\
         virtual_ipaddress {{\n{VIP}/{PREFIX}\n}}\n}}\n"
    );
    node.write("/etc/hamesh/k.conf", instance)?;
    ensure_exit(&node, INIT, 0, &["created cluster"])
}

fn removed_node_joins_after_ca_rotation(lab: &Fixture) -> Result<()> {
    const JOIN: &str = "hamesh join --token-file /root/token";

    let [lb1, lb2] = lab.install(["lb1", "lb2"])?;
    let write_token = || lb2.write("/root/token", lb1.bash("hamesh token")?);
    lb1.bash(&init())?;
    write_token()?;
    lb2.bash(JOIN)?;

    // A stopped member keeps its identity, also with a token that it could use.
    lb2.bash("systemctl stop hamesh")?;
    write_token()?;
    ensure_exit(&lb2, JOIN, 0, &["already a member"])?;

    for before_join in ["true", "systemctl start hamesh"] {
        lb2.bash("systemctl stop hamesh")?;
        lb1.bash("hamesh node remove lb2; hamesh ca rotate")?;
        write_token()?;

        lb2.bash(before_join)?;
        ensure_exit(&lb2, JOIN, 0, &["former identity", "lb2 is ready"])?;
    }
    Ok(())
}

fn failed_join_names_its_cause_and_can_be_retried(lab: &Fixture) -> Result<()> {
    let [lb1, witness] = lab.install(["lb1", "witness"])?;
    lb1.bash(&init())?;
    witness.write("/root/token", lb1.bash("hamesh token --role witness")?)?;
    let join = "hamesh join --token-file /root/token";
    let with_blocked_port = |node: &Container, port: u16, code, messages: &[&str]| {
        let chain =
            format!("chain input {{ type filter hook input priority 0; udp dport {port} drop; }}");
        node.bash(&format!("nft 'table inet test {{ {chain}; }}'"))?;
        ensure_exit(&witness, join, code, messages)?;
        node.bash("nft delete table inet test").map(drop)
    };
    with_blocked_port(&lb1, 7112, 1, &["its host is up, but a firewall drops"])?;
    with_blocked_port(
        &witness,
        7113,
        7,
        &[&format!(
            "cannot reach this node at {}:7113",
            witness.address()
        )],
    )?;
    ensure_exit(
        &witness,
        &format!("{join} --node-name lb1"),
        7,
        &["the name lb1 belongs to"],
    )?;
    lb1.bash("systemctl stop hamesh")?;
    ensure_exit(&witness, join, 1, &["nothing listens"])?;
    lb1.bash("systemctl start hamesh")?;
    lab.wait_owner("lb1")?;
    ensure!(
        witness.bash("ls /etc/hamesh")?.is_empty(),
        "a failed join wrote a configuration"
    );

    ensure_exit(
        &witness,
        &format!("umask 077; {join}"),
        0,
        &["witness is ready"],
    )?;
    let user = witness.bash(&format!(
        "stat --format %U /proc/{}",
        unit_property(&witness, "MainPID")?
    ))?;
    ensure!(user.trim() == "hamesh", "the witness runs as {user}");
    ensure_exit(&witness, join, 0, &["already a member"])?;

    witness.bash("systemctl stop hamesh")?;
    lb1.bash("hamesh node remove witness")?;
    witness.write("/root/token", lb1.bash("hamesh token --role witness")?)?;
    ensure_exit(&witness, join, 0, &["former identity", "witness is ready"])
}
