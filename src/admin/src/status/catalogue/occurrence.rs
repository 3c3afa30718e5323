//! A problem as the diagnosis finds it, with the details that only the local history needs.

use crate::status::host_check::HostFinding;
use hamesh_model::text::quote_operand;
use hamesh_node::problem::{Problem, ProblemCode, Severity, Subcode};
use hamesh_state::address::Family;
use std::net::IpAddr;

/// A [`Problem`] that this node has found. `Display` gives its message.
#[derive(Clone, Debug, derive_more::Display)]
#[display("{}", problem.message)]
pub struct Occurrence {
    pub(crate) problem: Problem,
    pub(crate) subject: Subject,
    pub(crate) recording: Recording,
    summary: Option<String>,
    resolution: Option<String>,
    /// The problem for each single peer, if the message lists peers.
    parts: Vec<Self>,
}

/// Identifies one of a node's problems for as long as it lasts.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProblemId {
    code: ProblemCode,
    subject: Subject,
}

/// The object that has a problem. It distinguishes a node's problems that share a code, and
/// contains nothing that changes while the problem lasts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// The node as a whole.
    Node,
    DataDirectory,
    Host(HostFinding),
    /// The renewal of the node's lease.
    Lease,
    /// The steps that bring a VIP up.
    Claim,
    Ipvs,
    /// The configured routes and rules.
    Routing,

    Peer(String),
    /// The redundant link `number`, from 1, to `node`.
    Link {
        number: usize,
        node: String,
    },
    FenceAgent,
    TieBreaker(IpAddr),
    /// The result of the tie-breaker's test.
    Rehearsal(IpAddr),
    /// The tie-breaker's test, until it has a result.
    FirstRehearsal(IpAddr),

    Vip(String),
    /// The client check at `index` in the list of `vip`.
    ClientCheck {
        vip: String,
        index: usize,
    },
    Address(IpAddr),
    /// The existence and the settings of an interface.
    Interface(String),
    /// The link and the address with which an interface sends advertisements.
    PrimaryInterface {
        name: String,
        family: Family,
    },
    SecondaryInterface(String),
    Tracker(String),
    Process(String),
    /// The program of a notify script.
    Script(String),
    BfdSession(String),
    Service(String),
    Lookup {
        service: String,
        name: String,
    },

    Resource(String),
    ResourceCheck(String),
    /// A start or stop of a resource that is in progress.
    ResourceJob(String),
    /// The wait until the other directors have stopped their resources.
    ResourceBarrier,
    Unit(String),
}

/// When a problem becomes an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recording {
    /// Once it has outlasted an election.
    Normal,
    /// Once it has outlasted the first start of a joining node.
    Joining,
    /// Once it has outlasted a takeover or a reunion.
    Takeover,
    /// Never, because the condition has an event of its own.
    Never,
}

impl Occurrence {
    pub(super) fn new(code: ProblemCode, message: impl Into<String>) -> Self {
        Self {
            problem: Problem::new(code, message.into()),
            subject: Subject::Node,
            recording: Recording::Normal,
            summary: None,
            resolution: None,
            parts: Vec::new(),
        }
    }

    /// Replaces the usual severity of the code.
    pub(super) fn severity(mut self, severity: Severity) -> Self {
        self.problem.severity = severity;
        self
    }

    pub(super) fn advice(mut self, advice: impl Into<String>) -> Self {
        self.problem.advice = Some(advice.into());
        self
    }

    /// Refers the operator to the explanation of `vip`.
    pub(super) fn advise_explain(mut self, vip: &str) -> Self {
        self.problem.advises_explain = true;
        self.advice(format!(
            "`hamesh explain {}` gives the reason for each node",
            quote_operand(vip)
        ))
    }

    pub(super) fn about(mut self, subject: Subject) -> Self {
        self.subject = subject;
        self
    }

    /// Names the node on which the check of the cluster has found the problem.
    pub(super) fn on_node(mut self, node: &str) -> Self {
        self.problem.node = Some(node.to_owned());
        self
    }

    pub(super) fn subcode(mut self, subcode: Subcode) -> Self {
        self.problem.subcode = Some(subcode);
        self
    }

    pub(super) fn peers(mut self, peers: Vec<String>) -> Self {
        self.problem.peers = peers;
        self
    }

    /// Marks a problem that puts a VRRP instance into FAULT.
    pub(super) fn fault(mut self) -> Self {
        self.problem.fault = true;
        self
    }

    /// Marks a problem whose cause another one states. `diagnosis::causes` marks those for which
    /// that depends on the problems of all nodes.
    pub(crate) fn consequence(mut self) -> Self {
        self.problem.consequence = true;
        self
    }

    pub(super) fn recording(mut self, recording: Recording) -> Self {
        self.recording = recording;
        self
    }

    /// Sets a form of the message without the parts that change while the problem lasts.
    pub(super) fn summary(mut self, summary: impl Into<String>) -> Self {
        self.summary = Some(summary.into());
        self
    }

    /// Sets the text of the event that ends the problem.
    pub(super) fn resolution(mut self, resolution: impl Into<String>) -> Self {
        self.resolution = Some(resolution.into());
        self
    }

    /// Sets the problems that the history records instead of this one.
    pub(super) fn parts(mut self, parts: Vec<Self>) -> Self {
        self.parts = parts;
        self
    }

    /// Splits a problem with several peers, because it begins and ends for each of them separately.
    pub(crate) fn into_parts(self) -> Vec<Self> {
        if self.parts.is_empty() {
            vec![self]
        } else {
            self.parts
        }
    }

    pub(crate) fn id(&self) -> ProblemId {
        ProblemId {
            code: self.problem.code.clone(),
            subject: self.subject.clone(),
        }
    }

    pub(crate) fn summarize(&self) -> &str {
        self.summary.as_ref().unwrap_or(&self.problem.message)
    }

    pub(crate) fn describe_resolution(&self) -> String {
        match &self.resolution {
            Some(resolution) => resolution.clone(),
            None => format!("no longer has this problem: {}", self.summarize()),
        }
    }
}
