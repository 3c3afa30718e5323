//! Where Raft and gossip meet the rest of the node: how they reach others, and what the voter is told of the log.

use super::core::lock;
use super::director::Silence;
use super::service::SILENT;
use crate::mesh::transport::MessageKind;
use crate::mesh::transport::Mesh;
use futures_util::future::BoxFuture;
use hamesh_fencing::clock::LeaseInstant;
use hamesh_fencing::voter::{self, Voter};
use hamesh_gossip::GossipTransport;
use hamesh_raft::command::NodeId;
use hamesh_raft::entry::{LogEntry, EntryPayload};
use hamesh_raft::{LogObserver, RaftTransport, Unreachable, ClusterView};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The mesh as the rest of the node sees it.
#[derive(Clone)]
pub(super) struct OverMesh(pub(super) Mesh, pub(super) Silence);

impl OverMesh {
    /// Asks another member. In silence nothing is asked, and no answer is heard (H13).
    pub(super) async fn ask(
        &self,
        to: NodeId,
        kind: MessageKind,
        request: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, String> {
        let speaks = || if self.1.is_kept() { Err(SILENT.to_owned()) } else { Ok(()) };
        speaks()?;
        let answer = self.0.call(to, kind, request, deadline).await;
        speaks()?;
        answer.map_err(|error| error.to_string())
    }
}

impl RaftTransport for OverMesh {
    fn call(
        &self,
        to: NodeId,
        request: Vec<u8>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>> {
        let mesh = self.clone();
        Box::pin(async move { mesh.ask(to, MessageKind::Raft, request, deadline).await.map_err(Unreachable) })
    }
}

impl GossipTransport for OverMesh {
    fn send(&self, to: NodeId, bytes: Vec<u8>) {
        self.0.send_message(to, MessageKind::Gossip, bytes);
    }
}

/// Notes the log for the voter, under its lock, before anything is reported (H9).
pub(super) struct Notes {
    pub(super) voter: Arc<Mutex<Voter>>,
}

impl Notes {
    fn note(&self, event: voter::Event<'_>) {
        let mut voter = lock(&self.voter);
        voter.handle(LeaseInstant::now(), event);
    }
}

impl LogObserver for Notes {
    fn appended(&self, entries: &[LogEntry]) {
        for entry in entries {
            match &entry.payload {
                EntryPayload::Command(command) => {
                    tracing::trace!(index = entry.index, ?command, "appended");
                    self.note(voter::Event::Appended(entry.index, command));
                }
                EntryPayload::Membership(membership) => self.note(voter::Event::MembershipAppended(membership.clone())),
                EntryPayload::Blank => {}
            }
        }
    }

    fn truncated(&self, from: u64) {
        self.note(voter::Event::Truncated(from));
    }

    fn flushed(&self, index: u64) {
        tracing::trace!(index, "flushed");
        self.note(voter::Event::Flushed(index));
    }

    fn applied(&self, view: &ClusterView) {
        tracing::trace!(index = view.applied, "applied");
        self.note(voter::Event::Applied(view.applied, &view.state, &view.membership));
    }
}
