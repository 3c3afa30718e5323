//! Ends a router's wait for an advertisement once a voter confirms that a member holds its VIP.

use super::{Director, Happened};
use crate::vrrp::router;
use hamesh_fencing::message::{Message, SessionReport};

impl Director {
    pub(crate) fn query_holders(&mut self) {
        let waiting = self.groups.values().filter(|served| served.router.state().awaits_member());
        for (voters, query) in self.holder.holder_queries(waiting.map(|served| served.lease.as_str())) {
            self.messages.push_back((voters, Message::SessionQuery(query)));
        }
    }

    pub(crate) fn confirm_holders(&mut self, response: &SessionReport) {
        for (name, served) in self.groups.iter().filter(|(_, served)| served.router.state().awaits_member()) {
            let Some(holder) = self.holder.confirm_holder(&served.lease, response) else { continue };
            let source = served.members.iter().find(|member| member.node == holder.node).map(|member| member.address);
            self.queue.push_back(Happened::Router(name.clone(), router::Event::HolderConfirmed { holder, source }));
        }
    }
}
