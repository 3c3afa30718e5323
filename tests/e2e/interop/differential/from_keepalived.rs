//! Reduces keepalived's data dumps to their [`Effect`].

use super::effect::{Effect, command};
use anyhow::{Context, Result};
use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// The weight of an interface that an instance uses but does not track.
const UNTRACKED: &str = "weight 255";

/// A line of a dump, and the lines that are indented below it.
struct Node<'a> {
    text: &'a str,
    children: Vec<Self>,
}

impl<'a> Node<'a> {
    fn parse(lines: &[&'a str]) -> Vec<Self> {
        let indent = |line: &str| line.len() - line.trim_start().len();
        let (mut nodes, mut rest) = (Vec::new(), lines);
        while let [line, following @ ..] = rest {
            let count = following
                .iter()
                .take_while(|next| indent(next) > indent(line))
                .count();
            nodes.push(Self {
                text: line.trim_start(),
                children: Self::parse(&following[..count]),
            });
            rest = &following[count..];
        }
        nodes
    }

    /// The children that start with `prefix`, and the rest of their lines.
    fn all(&self, prefix: &str) -> impl Iterator<Item = (&'a str, &Self)> {
        self.children
            .iter()
            .filter_map(move |child| Some((child.text.strip_prefix(prefix)?, child)))
    }

    fn get(&self, prefix: &str) -> Option<&'a str> {
        self.all(prefix).next().map(|(value, _)| value)
    }

    fn require(&self, prefix: &str) -> Result<&'a str> {
        self.get(prefix)
            .with_context(|| format!("`{}` has no line `{prefix}`", self.text))
    }

    /// The lines below the children that start with `prefix`.
    fn list(&self, prefix: &str) -> impl Iterator<Item = &'a str> {
        self.all(prefix)
            .flat_map(|(_, list)| &list.children)
            .map(|entry| entry.text)
    }
}

/// The text before the first `separator`, or all of it.
fn before<'a>(text: &'a str, separator: &str) -> &'a str {
    text.split_once(separator).map_or(text, |(start, _)| start)
}

/// The word after `label`, which ends at a space or a comma.
fn word_after<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    text.split_once(label)?.1.split([' ', ',']).next()
}

/// Parses `'program' 'argument'`, which may be followed by the user.
fn quoted_command(text: &str) -> String {
    let quoted = before(text, ", uid:gid");
    let inner = quoted.strip_circumfix('\'', '\'').unwrap_or(quoted);
    command(&inner.split("' '").collect::<Vec<_>>())
}

pub fn effect(dump: &str) -> Result<Effect> {
    let lines = dump
        .split('\n')
        .filter(|line| !line.is_empty())
        .collect::<Vec<_>>();
    let dump = Node {
        text: "dump",
        children: Node::parse(&lines),
    };
    // Section headings are dropped: the entries of all sections have distinct prefixes.
    let (statics, others): (Vec<_>, _) = dump
        .children
        .into_iter()
        .partition(|node| node.text.contains("Static Addr"));
    let dump = Node {
        text: "dump",
        children: others
            .into_iter()
            .flat_map(|section| section.children)
            .collect(),
    };
    let mut effect = Effect::default();
    for address in statics.iter().flat_map(|section| &section.children) {
        effect.add("static", "address", describe_address(address.text)?.1);
    }
    let mut groups = BTreeSet::new();
    for (name, instance) in dump.all("VRRP Instance = ") {
        // Such an instance never leaves FAULT.
        if instance.require("Number of config faults = ")? == "0" {
            add_instance(&mut effect, &format!("instance {name}"), instance)?;
            add_tracks(&mut effect, name, &dump)?;
            groups.extend(instance.get("Sync group = "));
        }
    }
    for (heading, group) in dump
        .all("VRRP Sync Group = ")
        .filter(|(heading, _)| groups.contains(before(heading, ", ")))
    {
        add_notify(
            &mut effect,
            &format!("sync group {}", before(heading, ", ")),
            group,
        );
    }
    for (heading, service) in dump.all("VS ") {
        add_service(&mut effect, heading, service, &dump)?;
    }
    Ok(effect)
}

fn add_instance(effect: &mut Effect, subject: &str, instance: &Node<'_>) -> Result<()> {
    effect.add(subject, "interface", primary_interface(instance)?);
    for (property, prefix) in [
        ("vrid", "Virtual Router ID = "),
        ("version", "VRRP Version = "),
        ("priority", "Priority = "),
        ("garp delay", "Gratuitous ARP delay = "),
        ("garp repeat", "Gratuitous ARP repeat = "),
    ] {
        effect.add(subject, property, instance.require(prefix)?);
    }
    for (property, prefix) in [("password", "Password = "), ("sync group", "Sync group = ")] {
        instance
            .get(prefix)
            .iter()
            .for_each(|value| effect.add(subject, property, value));
    }
    let interval = instance.require("Advert interval = ")?;
    let divisor = if interval.ends_with("milli-sec") {
        1000.0
    } else {
        1.0
    };
    effect.add(
        subject,
        "interval",
        before(interval, " ").parse::<f64>()? / divisor,
    );
    let is_owner = instance.require("Priority = ")? == "255";
    effect.add(
        subject,
        "accept",
        is_owner || instance.require("Accept = ")? == "enabled",
    );
    let preempt = instance.require("Preempt = ")? == "enabled";
    effect.add(subject, "preempt", preempt);
    if preempt {
        let delay: f64 = before(instance.get("Preempt delay = ").unwrap_or("0"), " ").parse()?;
        effect.add(subject, "preempt delay", format!("{delay:.3}"));
    }
    if instance.get("Authentication type = IPSEC_AH").is_some() {
        effect.add(subject, "authentication", "AH");
    }
    let mut assigned = BTreeSet::new();
    for (property, prefix) in [
        ("address", "Virtual IP ("),
        ("excluded address", "Virtual IP Excluded"),
    ] {
        for line in instance.list(prefix) {
            let (address, description) = describe_address(line)?;
            effect.add(subject, property, &description);
            // The kernel keeps the label of the first entry for an address.
            let is_first = assigned.insert(description);
            if let Some(label) = word_after(line, " label ").filter(|_| is_first) {
                effect.add(subject, "label", format!("{label} of {address}"));
            }
        }
    }
    instance
        .list("Unicast Peer")
        .for_each(|peer| effect.add(subject, "peer", before(peer, " ")));
    instance
        .get("Multicast address ")
        .iter()
        .for_each(|group| effect.add(subject, "multicast", before(group, ",")));
    if let Some(source) = instance
        .require("Using src_ip = ")?
        .strip_suffix(" (from configuration)")
    {
        effect.add(subject, "source", source);
    }
    instance
        .get("Use VMAC, i/f name ")
        .iter()
        .for_each(|name| effect.add(subject, "virtual MAC", before(name, ",")));
    for route in instance.list("Virtual Routes") {
        let destination = route.split(' ').find_map(|word| match word {
            "default" => "0.0.0.0/0".parse().ok(),
            "default6" => "::/0".parse().ok(),
            _ => parse_network(word).ok(),
        });
        effect.add(
            subject,
            "route",
            destination
                .with_context(|| format!("no destination in `{route}`"))?
                .trunc(),
        );
    }
    add_notify(effect, subject, instance);
    Ok(())
}

fn primary_interface<'a>(instance: &Node<'a>) -> Result<&'a str> {
    let interface = instance.require("Interface = ")?;
    Ok(word_after(interface, " on ").unwrap_or(interface))
}

fn parse_network(text: &str) -> Result<IpNet> {
    text.parse()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from))
        .with_context(|| format!("parsing `{text}`"))
}

/// Parses `ADDRESS dev [MACVLAN@]INTERFACE ...`.
fn describe_address(line: &str) -> Result<(IpNet, String)> {
    let address = parse_network(before(line, " "))?;
    let device = word_after(line, " dev ").and_then(|device| device.rsplit('@').next());
    Ok((
        address,
        format!(
            "{address} on {}",
            device.with_context(|| format!("no device in `{line}`"))?
        ),
    ))
}

fn add_notify(effect: &mut Effect, subject: &str, owner: &Node<'_>) {
    for (trigger, script) in owner
        .children
        .iter()
        .filter_map(|line| line.text.split_once(" state transition script = "))
    {
        effect.add(
            subject,
            &format!("notify {trigger}"),
            quoted_command(script),
        );
    }
}

/// Each tracked object lists its instances with their effective weights, which include those of
/// sync groups.
fn add_tracks(effect: &mut Effect, name: &str, dump: &Node<'_>) -> Result<()> {
    let subject = format!("instance {name}");
    let mut add = |target: String, object: &Node<'_>| {
        for weight in object
            .list("Tracking ")
            .filter_map(|entry| entry.strip_prefix(name)?.strip_prefix(", "))
        {
            let is_untracked = target.starts_with("interface ") && weight == UNTRACKED;
            if !is_untracked && !weight.ends_with("(dynamic)") {
                effect.add(&subject, "track", format!("{target} {weight}"));
            }
        }
    };
    for (_, script) in dump.all("VRRP Script = ") {
        let [interval, timeout, rise, fall] = ["Interval = ", "Timeout = ", "Rise = ", "Fall = "]
            .map(|prefix| before(script.get(prefix).unwrap_or("?"), " "));
        let timeout = if timeout == "0" { interval } else { timeout };
        let command = quoted_command(script.require("Command = ")?);
        add(
            format!(
                "script {command} interval {interval} timeout {timeout} rise {rise} fall {fall}"
            ),
            script,
        );
    }
    for (_, file) in dump.all("Track file = ") {
        add(
            format!("file {}", file.require("File = ")?.replace("//", "/")),
            file,
        );
    }
    for (_, process) in dump.all("VRRP Track process = ") {
        add(
            format!("process {}", process.require("Process = ")?),
            process,
        );
    }
    // A virtual MAC interface follows its parent, which is listed too.
    for (name, interface) in dump
        .all("Name = ")
        .filter(|(_, interface)| interface.get("I/f created by").is_none())
    {
        add(format!("interface {name}"), interface);
    }
    Ok(())
}

fn add_service(
    effect: &mut Effect,
    heading: &str,
    service: &Node<'_>,
    dump: &Node<'_>,
) -> Result<()> {
    let protocol = service.require("protocol = ")?;
    let is_ipv6 = service.require("Address family = ")? == "inet6";
    let (name, entries) = if let Some(name) = heading.strip_prefix("GROUP = ") {
        let groups = dump
            .all("Virtual Server Group = ")
            .filter(|(group, _)| name.starts_with(&format!("[{}]", before(group, ", "))));
        (
            name.to_owned(),
            groups
                .flat_map(|(_, group)| &group.children)
                .map(|entry| entry.text)
                .collect(),
        )
    } else if let Some(mark) = heading.strip_prefix("FWMARK = ") {
        (format!("FWM {mark}"), vec![heading])
    } else {
        let [ip, port] =
            ["VIP = ", "VPORT = "].map(|label| word_after(heading, label).unwrap_or_default());
        (
            format!("[{ip}]:{}:{port}", protocol.to_lowercase()),
            vec![heading],
        )
    };
    for entry in entries {
        for key in
            service_keys(entry, protocol, is_ipv6).with_context(|| format!("parsing `{entry}`"))?
        {
            let subject = format!("service {key}");
            effect.add(&subject, "scheduler", service.require("lvs_sched = ")?);
            effect.add(
                &subject,
                "persistence",
                service.get("persistence timeout = ").unwrap_or("0"),
            );
            effect.add(&subject, "quorum", service.require("quorum = ")?);
            for (text, sorry) in service.all("sorry server ") {
                let ip = before(word_after(text, "[").unwrap_or_default(), "]");
                effect.add(
                    &subject,
                    "sorry server",
                    format!(
                        "{ip} {}",
                        before(sorry.require("forwarding method = ")?, ",")
                    ),
                );
            }
            // The lines of a real server are not indented below its first one.
            for server in service
                .children
                .split(|line| line.text.contains("< Real server >"))
                .skip(1)
            {
                let children = server
                    .iter()
                    .map(|line| Node {
                        text: line.text,
                        children: Vec::new(),
                    })
                    .collect();
                add_server(
                    effect,
                    &subject,
                    &name,
                    &Node {
                        text: heading,
                        children,
                    },
                    dump,
                )?;
            }
        }
    }
    Ok(())
}

/// Expands `FWMARK = N`, `VIP = IP, VPORT = N` or `VIP Range = IP-IP, VPORT = N`.
fn service_keys(entry: &str, protocol: &str, is_ipv6: bool) -> Result<Vec<String>> {
    if let Some(mark) = word_after(entry, "FWMARK = ") {
        return Ok(vec![format!(
            "FWM {mark}{}",
            if is_ipv6 || entry.ends_with("IPv6") {
                " IPv6"
            } else {
                ""
            }
        )]);
    }
    let (range, port) = word_after(entry, " = ")
        .zip(word_after(entry, "VPORT = "))
        .context("no address")?;
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let addresses: IpAddrRange = match first.parse()? {
        IpAddr::V4(first) => Ipv4AddrRange::new(first, last.parse()?).into(),
        IpAddr::V6(first) => Ipv6AddrRange::new(first, last.parse()?).into(),
    };
    let port = port.parse()?;
    Ok(addresses
        .map(|ip| format!("{protocol} {}", SocketAddr::new(ip, port)))
        .collect())
}

fn add_server(
    effect: &mut Effect,
    service: &str,
    service_name: &str,
    server: &Node<'_>,
    dump: &Node<'_>,
) -> Result<()> {
    let endpoint = server.require("RIP = ")?;
    let (ip, port) = (
        before(endpoint, ","),
        word_after(endpoint, "RPORT = ").context("no port")?,
    );
    let forwarding = before(server.require("forwarding method = ")?, ",");
    // Only NAT uses the server's port.
    let address = SocketAddr::new(
        ip.parse()?,
        if forwarding == "NAT" {
            port.parse()?
        } else {
            0
        },
    );
    let subject = format!("{service}, server {address}");
    effect.add(&subject, "forwarding", forwarding);
    effect.add(&subject, "weight", server.require("initial weight = ")?);
    effect.add(
        &subject,
        "inhibit",
        server.require("Inhibit on failure is ")? == "ON",
    );
    for (rest, checker) in dump.all(&format!("{service_name} -> [{ip}]:")) {
        if rest.rsplit(':').next() == Some(port) {
            describe_checks(checker)?
                .iter()
                .for_each(|check| effect.add(&subject, "check", check));
        }
    }
    Ok(())
}

/// An HTTP checker has one check per URL. File and BFD checkers have no schedule, and are omitted.
fn describe_checks(checker: &Node<'_>) -> Result<Vec<String>> {
    let kind = before(checker.require("Keepalive method = ")?, ",");
    if ["FILE_CHECK", "BFD_CHECK"].contains(&kind) {
        return Ok(Vec::new());
    }
    let interval = before(checker.require("Delay loop = ")?, " ").parse::<f64>()? / 1e6;
    let (methods, timeout) = match checker.all("Connection").next() {
        None => {
            let timeout: f64 = checker.require("timeout = ")?.parse()?;
            (
                vec![quoted_command(checker.require("script = ")?)],
                if timeout > 0.0 { timeout } else { interval },
            )
        }
        Some((_, connection)) => {
            let (ip, port) = connection
                .require("Dest = [")?
                .split_once("]:")
                .context("no port")?;
            let target = SocketAddr::new(ip.parse()?, port.parse()?);
            let describe_url = |(path, url): (&str, &Node<'_>)| {
                let status = url.list("HTTP Status Code").collect::<Vec<_>>().join(" ");
                format!(
                    "{target} {path} status {status} digest {}",
                    url.get("digest = ").unwrap_or_default()
                )
            };
            let methods = match kind {
                "HTTP_GET" | "SSL_GET" => checker.all("Checked url = ").map(describe_url).collect(),
                "PING_CHECK" => vec![ip.to_owned()],
                _ => vec![target.to_string()],
            };
            (methods, connection.require("Timeout = ")?.parse()?)
        }
    };
    let retry = checker.require("Retries = ")?;
    Ok(methods
        .iter()
        .map(|method| {
            format!("{kind} {method} interval {interval} timeout {timeout} retry {retry}")
        })
        .collect())
}
