use super::served::Served;
use crate::model::event::{LeaseEvent, Subject};
use hamesh_raft::command::FencingToken;
use std::sync::{Arc, Mutex, mpsc};
#[derive(Clone)]
pub(crate) struct LeaseTracker(mpsc::Sender<LeaseEvent>, Arc<Mutex<mpsc::Receiver<LeaseEvent>>>);
impl Default for LeaseTracker { fn default() -> Self { let (sender, events) = mpsc::channel(); Self(sender, Arc::new(Mutex::new(events))) } }
impl LeaseTracker {
    pub(super) fn take(&self) -> mpsc::Receiver<LeaseEvent> { std::mem::replace(&mut super::core::lock(&self.1), mpsc::channel().1) }
    pub(super) fn report(&self, event: LeaseEvent) { self.0.send(event).ok(); }
    pub(super) fn report_acquired(&self, groups: &[&Served], token: FencingToken) { objects(groups).for_each(|object| self.report(LeaseEvent::Acquired(object, token.as_u64()))); }
    pub(super) fn report_released(&self, groups: &[&Served]) { objects(groups).for_each(|object| self.report(LeaseEvent::Released(object))); }
}
fn objects(groups: &[&Served]) -> impl Iterator<Item = Subject> {
    let sync = groups.first().and_then(|group| group.config.sync_group.clone());
    groups.iter().map(|group| Subject::Instance(group.name.clone())).chain(sync.map(Subject::SyncGroup))
}
