//! The netlink thread: performs the director's address, route and device operations in order.
//!
//! Refreshing thousands of addresses takes longer than a claim may wait, so a refresh advances only
//! while no other request is queued. For the same reason, connections are reset on another thread.

use super::error::FailoverError;
use super::route_installer::{RejectedEntry, RouteInstaller};
use super::sockets::LinkSockets;
use super::{link_monitor, resets};
use crate::host::privsep;
use hamesh_director::{
    AddressSet, Event, HostError, LinkWatchSet, Operation, OperationId, Placement,
    SuspectedConflict,
};
use hamesh_fencing::clock::LeaseInstant;
use hamesh_kernel::address::{Addresses, AssignedAddress};
use hamesh_kernel::clock::lease_now;
use hamesh_kernel::link::{self, LinkMonitor, Links};
use hamesh_kernel::ownership::Origin;
use hamesh_kernel::routing::Routes;
use hamesh_kernel::socket::is_local_mac;
use hamesh_kernel::{KernelError, realtime, sysctl};
use hamesh_model::address::Vip;
use hamesh_model::link::Link;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

/// The pause before a failed refresh is repeated. The next regular one could come too late.
const REFRESH_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Work for the netlink thread.
pub(super) enum Request {
    /// Performs the operation, and responds with an [`Event::Completed`]. For a refresh, see
    /// [`Netlink::take_refresh_result`].
    Perform(OperationId, Operation),
    /// Responds with an [`Event::Conflict`], unless the suspected MAC belongs to this machine.
    VerifyConflict(SuspectedConflict),
}

/// A message from the netlink thread to the executor.
pub(super) enum Response {
    Event(Event),
    /// The new sockets of the named interface. It precedes the completion
    /// of an [`Operation::OpenLink`].
    Opened {
        id: OperationId,
        interface: String,
        sockets: LinkSockets,
    },
}

/// The handle of the thread. No method waits for the kernel, and no request is dropped.
pub(super) struct Netlink {
    requests: mpsc::UnboundedSender<Request>,
    /// Never awaited, so that a refresh does not wake the lease thread.
    refresh_results: mpsc::UnboundedReceiver<Event>,
    watched: watch::Sender<LinkWatchSet>,
    lease_deadline: watch::Sender<LeaseInstant>,
}

impl Netlink {
    /// Starts the thread. It registers new sockets with the caller's runtime, and publishes whether
    /// each watched interface is up in `interface_states`. The kernel's lasting refusals of routes and
    /// rules appear in `rejected_routing`.
    pub(super) fn start(
        responses: mpsc::UnboundedSender<Response>,
        interface_states: watch::Sender<BTreeMap<String, bool>>,
        rejected_routing: watch::Sender<Vec<RejectedEntry>>,
    ) -> io::Result<Self> {
        let lease_runtime = Handle::current();
        let (ready, started) = std::sync::mpsc::channel();

        hamesh_kernel::thread::spawn("netlink", move || async move {
            privsep::enable_realtime(realtime::NETLINK_THREAD_PRIORITY);
            let run = async {
                let (handle, worker) =
                    Worker::new(lease_runtime, responses.clone(), rejected_routing)?;
                spawn_link_monitor(&handle.watched, responses, interface_states)?;

                ready.send(Ok(handle)).ok();
                worker.run().await;
                io::Result::Ok(())
            };
            if let Err(error) = run.await {
                ready.send(Err(error)).ok();
            }
        })?;

        started.recv().map_err(io::Error::other)?
    }

    pub(super) fn send(&self, request: Request) {
        // The thread runs until this handle is dropped.
        self.requests.send(request).ok();
    }

    /// Takes the [`Event::Completed`] of an [`Operation::RefreshAddresses`], if one is waiting. The
    /// director does not need it before the next renewal.
    pub(super) fn take_refresh_result(&mut self) -> Option<Event> {
        self.refresh_results.try_recv().ok()
    }

    /// Replaces the set of interfaces that the thread monitors.
    pub(super) fn watch_links(&self, set: LinkWatchSet) {
        self.watched.send_replace(set);
    }

    /// Sets the time after which the thread no longer refreshes or restores addresses.
    pub(super) fn set_lease_deadline(&self, deadline: LeaseInstant) {
        self.lease_deadline.send_replace(deadline);
    }
}

/// Starts a task that reports the `watched` interfaces to `responses` and `interface_states`.
fn spawn_link_monitor(
    watched: &watch::Sender<LinkWatchSet>,
    responses: mpsc::UnboundedSender<Response>,
    interface_states: watch::Sender<BTreeMap<String, bool>>,
) -> io::Result<()> {
    let watch_set = watched.subscribe();
    let report = move |name: String, link: Option<Link>| {
        let up = link.as_ref().is_some_and(|link| link.up);
        publish_state(&interface_states, &watch_set, &name, up);
        responses
            .send(Response::Event(Event::Link(name, link)))
            .ok();
    };

    // A netlink socket supports one dump at a time, so the monitor has its own.
    let (links, _) = link::connect()?;
    let monitor = LinkMonitor::start()?;
    tokio::spawn(link_monitor::run(
        monitor,
        links,
        watched.subscribe(),
        report,
    ));
    Ok(())
}

/// Sets the state of the interface `name`, and forgets the interfaces that are no longer watched.
fn publish_state(
    states: &watch::Sender<BTreeMap<String, bool>>,
    watched: &watch::Receiver<LinkWatchSet>,
    name: &str,
    up: bool,
) {
    states.send_if_modified(|states| {
        let previous = states.insert(name.to_owned(), up);
        if states.len() > watched.borrow().names.len() {
            states.retain(|name, _| watched.borrow().names.contains(name));
        }
        previous != Some(up)
    });
}

/// The state of the netlink thread.
struct Worker {
    requests: mpsc::UnboundedReceiver<Request>,
    responses: mpsc::UnboundedSender<Response>,
    refresh_results: mpsc::UnboundedSender<Event>,
    lease_deadline: watch::Receiver<LeaseInstant>,
    /// The runtime with which new sockets are registered.
    lease_runtime: Handle,
    links: Links,
    addresses: Addresses,
    /// Each refresh retries the rejected routes and rules.
    routes: RouteInstaller,
    refresh: Refresh,
    /// The addresses that the kernel has rejected, as last reported to the director, each with the
    /// index of the interface. Each refresh retries them.
    rejected: BTreeMap<IpAddr, u32>,
}

/// The kernel's refusal to add an address to an interface.
struct Rejection {
    address: IpAddr,
    interface: u32,
    error: KernelError,
}

impl Worker {
    fn new(
        lease_runtime: Handle,
        responses: mpsc::UnboundedSender<Response>,
        rejected_routing: watch::Sender<Vec<RejectedEntry>>,
    ) -> io::Result<(Netlink, Self)> {
        let (links, addresses) = link::connect()?;
        let (sender, requests) = mpsc::unbounded_channel();
        let (refresh_sender, refresh_results) = mpsc::unbounded_channel();

        let handle = Netlink {
            requests: sender,
            refresh_results,
            watched: watch::Sender::default(),
            lease_deadline: watch::Sender::default(),
        };
        let worker = Self {
            requests,
            responses,
            refresh_results: refresh_sender,
            lease_deadline: handle.lease_deadline.subscribe(),
            lease_runtime,
            routes: RouteInstaller::new(links.clone(), rejected_routing),
            links,
            addresses,
            refresh: Refresh::default(),
            rejected: BTreeMap::new(),
        };
        Ok((handle, worker))
    }

    async fn run(mut self) {
        loop {
            self.refresh_while_idle().await;

            let request = match self.refresh.retry_at {
                Some(deadline) => timeout_at(deadline, self.requests.recv()).await,
                None => Ok(self.requests.recv().await),
            };
            let Ok(request) = request else {
                self.refresh.retry();
                continue;
            };

            match request {
                Some(Request::Perform(id, Operation::ResetConnections(reset))) => {
                    let responses = self.responses.clone();
                    let addresses = self.addresses.clone();
                    spawn_blocking(move || {
                        resets::perform(&reset, &addresses);
                        let completed = Event::Completed(id, Ok(()));
                        responses.send(Response::Event(completed)).ok();
                    });
                }
                Some(Request::Perform(id, operation)) => {
                    let is_refresh = matches!(operation, Operation::RefreshAddresses(..));
                    let result = self.perform(id, operation).await.map_err(HostError::new);

                    let completed = Event::Completed(id, result);
                    if is_refresh {
                        self.refresh_results.send(completed).ok();
                    } else {
                        self.send_event(completed);
                    }
                }
                Some(Request::VerifyConflict(suspect)) => {
                    if !is_local_mac(suspect.mac).unwrap_or(false) {
                        self.send_event(Event::Conflict(suspect));
                    }
                }
                None => return,
            }
        }
    }

    /// Continues the current refresh until it is complete or a request arrives.
    async fn refresh_while_idle(&mut self) {
        while self.requests.is_empty() {
            let Some(placement) = self.refresh.remaining.pop() else {
                break;
            };
            if !self.is_lease_valid() {
                continue;
            }

            let lifetime = self.refresh.lifetime;
            let known_rejections = self.rejected.len();
            let result = self.refresh_addresses(&placement, lifetime).await;
            if let Err(error) = &result {
                tracing::error!(%error, "address refresh failed");
            }

            // A new rejection can be a lack of memory, and so gets a second attempt.
            if result.is_err() || self.rejected.len() > known_rejections {
                self.refresh.postpone(placement);
            }
        }
    }

    fn send_event(&self, event: Event) {
        self.responses.send(Response::Event(event)).ok();
    }

    fn is_lease_valid(&self) -> bool {
        !lease_now().reached(*self.lease_deadline.borrow())
    }

    async fn perform(
        &mut self,
        id: OperationId,
        operation: Operation,
    ) -> Result<(), FailoverError> {
        match operation {
            Operation::AddAddresses(set, lifetime) => {
                let added = self.add_addresses(&set.placements, lifetime).await;
                added.inspect_err(|error| tracing::warn!(%error, "addresses not added"))?;
                self.add_routes(&set).await;
            }
            Operation::RemoveAddresses(set) => self.remove_addresses(&set).await?,
            Operation::RefreshAddresses(placements, lifetime) => {
                self.refresh.restart(placements, lifetime);
                if self.is_lease_valid() {
                    self.routes.retry().await;
                }
            }
            Operation::RetireAddresses(placements, lifetime) => {
                let mut vips = Vec::new();
                for placement in &placements {
                    self.refresh.exclude(placement);
                    vips.extend(
                        placement
                            .vips
                            .iter()
                            .map(|vip| (&placement.interface, *vip)),
                    );
                }
                self.addresses.retire(&vips, lifetime).await?;
            }
            Operation::RestoreAddresses(..) if !self.is_lease_valid() => {}
            Operation::RestoreAddresses(set, lifetime) => {
                for placement in &set.placements {
                    if let Err(error) = self.restore_addresses(placement.clone(), lifetime).await {
                        tracing::error!(%error, "cannot restore deleted addresses");
                    }
                }
                self.add_routes(&set).await;
            }
            Operation::SetLocalRoutes(addresses) => {
                Routes::new(self.links.clone())
                    .set_local(&addresses)
                    .await?;
            }
            Operation::CreateVmac { name, parent, mac } => {
                self.links.ensure_macvlan(&name, &parent, mac).await?;
            }
            Operation::DeleteVmac(name) => self.links.remove(&name).await?,
            Operation::OpenLink(interface, spec) => {
                if spec.vmac.is_some() {
                    self.links.set_up(&interface).await?;
                }

                let _runtime = self.lease_runtime.enter();
                let sockets = LinkSockets::open(&interface, &spec)?;
                self.responses
                    .send(Response::Opened {
                        id,
                        interface: interface.name,
                        sockets,
                    })
                    .ok();
            }
            // These run on other threads.
            Operation::EnableServices(_)
            | Operation::ResetConnections(_)
            | Operation::ReplayConnections(_)
            | Operation::ShutDownIpvs => {}
        }
        Ok(())
    }
}

/// Changes of addresses and routes.
impl Worker {
    /// Adds the addresses of a claim.
    ///
    /// If the kernel rejects all of them, this fails. Otherwise an event reports the rejected ones.
    async fn add_addresses(
        &mut self,
        placements: &[Placement],
        lifetime: Duration,
    ) -> Result<(), KernelError> {
        let mut rejections = Vec::new();
        for placement in placements {
            rejections.extend(self.set_addresses(placement, lifetime).await?);
        }

        let addresses: Vec<_> = placements
            .iter()
            .flat_map(|placement| &placement.vips)
            .map(|vip| vip.address)
            .collect();
        if rejections.len() == addresses.len() {
            return rejections.pop().map_or(Ok(()), |last| Err(last.error));
        }

        // The director forgets earlier rejections at each claim.
        for rejection in &rejections {
            self.rejected.remove(&rejection.address);
        }
        self.report_rejections(addresses.into_iter().collect(), rejections);
        Ok(())
    }

    /// Adds or renews the addresses of `placement`, and returns those that the kernel rejects.
    async fn set_addresses(
        &self,
        Placement { interface, vips }: &Placement,
        lifetime: Duration,
    ) -> Result<Vec<Rejection>, KernelError> {
        let errors = self.addresses.set(interface, vips, lifetime).await?;
        let rejections = errors.into_iter().map(|(address, error)| Rejection {
            address,
            interface: interface.index,
            error,
        });
        Ok(rejections.collect())
    }

    /// Attempts every removal, and returns the first failure.
    async fn remove_addresses(&mut self, set: &AddressSet) -> Result<(), KernelError> {
        let mut result = Ok(());
        for routing in &set.routing {
            self.routes.forget(routing);
            let removed = Routes::new(self.links.clone()).remove(routing).await;
            result = result.and(removed);
        }

        for placement in &set.placements {
            self.refresh.exclude(placement);
            let removed = self
                .addresses
                .remove(&placement.interface, &placement.vips)
                .await;
            result = result.and(removed);
        }
        result
    }

    /// Adds the addresses of `placement` that are missing, except those that the kernel rejects.
    /// Also corrects their order.
    async fn restore_addresses(
        &self,
        placement: Placement,
        lifetime: Duration,
    ) -> Result<(), KernelError> {
        let assigned = self.addresses.list(&placement.interface).await?;
        self.add_missing(placement.clone(), &assigned, lifetime)
            .await?;
        self.move_behind_host(&placement, &assigned, lifetime).await
    }

    /// Removes and adds the VIPs that precede the host's own address in their subnet.
    ///
    /// The first IPv4 address of a subnet is the source of the host's connections to it. Those
    /// connections would break when the VIP moves.
    async fn move_behind_host(
        &self,
        Placement { interface, vips }: &Placement,
        assigned: &[AssignedAddress],
        lifetime: Duration,
    ) -> Result<(), KernelError> {
        let leading = find_leading_vips(assigned, vips);
        let Some(primary) = leading.last() else {
            return Ok(());
        };

        tracing::warn!(
            interface = interface.name,
            %primary,
            "a VIP has become the host's source address; adding it again"
        );
        // Without this setting, the kernel would remove the host's address together with the VIP.
        sysctl::promote_secondaries(&interface.name)?;
        self.addresses.remove(interface, &leading).await?;
        self.addresses
            .set(interface, &leading, lifetime)
            .await
            .map(drop)
    }

    async fn add_missing(
        &self,
        placement: Placement,
        assigned: &[AssignedAddress],
        lifetime: Duration,
    ) -> Result<(), KernelError> {
        let Placement {
            interface,
            mut vips,
        } = placement;
        let assigned: BTreeSet<_> = assigned
            .iter()
            .map(|address| address.vip.identity())
            .collect();
        vips.retain(|vip| {
            let is_rejected = self.rejected.get(&vip.address) == Some(&interface.index);
            !assigned.contains(&vip.identity()) && !is_rejected
        });

        let Some(first) = vips.first() else {
            return Ok(());
        };

        tracing::warn!(
            interface = interface.name,
            count = vips.len(),
            %first,
            "restoring deleted addresses"
        );
        self.addresses
            .set(&interface, &vips, lifetime)
            .await
            .map(drop)
    }

    /// Renews the lifetime of the addresses in `placement`.
    async fn refresh_addresses(
        &mut self,
        placement: &Placement,
        lifetime: Duration,
    ) -> Result<(), KernelError> {
        let rejections = self.set_addresses(placement, lifetime).await?;

        // A link-local address can be on several interfaces. Success on this one must not clear
        // the rejection on another.
        let mut attempted: BTreeSet<_> = placement.vips.iter().map(|vip| vip.address).collect();
        attempted.retain(|address| {
            let rejected_on = self.rejected.get(address);
            rejected_on.is_none_or(|index| *index == placement.interface.index)
        });

        self.report_rejections(attempted, rejections);
        Ok(())
    }

    /// Reports those of the `attempted` addresses whose result has changed.
    fn report_rejections(&mut self, attempted: BTreeSet<IpAddr>, rejections: Vec<Rejection>) {
        let mut rejections: BTreeMap<_, _> = rejections
            .into_iter()
            .map(|rejection| (rejection.address, rejection))
            .collect();

        let mut changes = BTreeMap::new();
        for address in attempted {
            let rejection = rejections.remove(&address);
            let previous = match &rejection {
                Some(rejection) => self.rejected.insert(address, rejection.interface),
                None => self.rejected.remove(&address),
            };
            if previous.is_some() != rejection.is_some() {
                changes.insert(address, rejection.map(|new| HostError::new(new.error)));
            }
        }

        if !changes.is_empty() {
            self.send_event(Event::Rejections(changes));
        }
    }

    async fn add_routes(&mut self, set: &AddressSet) {
        for routing in &set.routing {
            self.routes.add(routing).await;
        }
    }
}

/// Returns those IPv4 `vips` that `assigned` lists before the host's first address in their subnet.
///
/// The result is in reverse order, so that their removal promotes only the host's address.
fn find_leading_vips(assigned: &[AssignedAddress], vips: &[Vip]) -> Vec<Vip> {
    let held: BTreeMap<_, _> = vips.iter().map(|vip| (vip.identity(), *vip)).collect();

    // The VIPs of each subnet, until an address of the host ends the list.
    let mut undecided: BTreeMap<_, Vec<Vip>> = BTreeMap::new();
    let mut decided = BTreeSet::new();
    let mut leading = Vec::new();
    for found in assigned {
        let subnet = found.vip.network();
        let has_subnet = found.vip.address.is_ipv4() && found.vip.attributes.peer.is_none();
        if !has_subnet || decided.contains(&subnet) {
            continue;
        }

        if let Some(vip) = held.get(&found.vip.identity())
            && found.origin.is_own_vip()
        {
            undecided.entry(subnet).or_default().push(*vip);
        } else if found.origin != Origin::Vip {
            decided.insert(subnet);
            leading.extend(undecided.remove(&subnet).unwrap_or_default());
        }
    }

    leading.reverse();
    leading
}

/// The progress of renewing the lifetimes of all held addresses.
#[derive(Default)]
struct Refresh {
    /// The placements still to refresh, with the next one last.
    remaining: Vec<Placement>,
    /// The placements whose refresh has failed, and is repeated at `retry_at`.
    failed: Vec<Placement>,
    retry_at: Option<Instant>,
    lifetime: Duration,
}

impl Refresh {
    /// Begins a refresh of `placements`. If the previous refresh is unfinished, this one starts
    /// where that stopped, so that the last addresses cannot starve.
    fn restart(&mut self, mut placements: Vec<Placement>, lifetime: Duration) {
        let next = self.remaining.last();
        if let Some(index) = placements
            .iter()
            .position(|placement| Some(placement) == next)
        {
            placements.rotate_left(index + 1);
        }

        *self = Self {
            remaining: placements,
            lifetime,
            ..Self::default()
        };
    }

    fn postpone(&mut self, failed: Placement) {
        self.failed.push(failed);
        self.retry_at
            .get_or_insert(Instant::now() + REFRESH_RETRY_INTERVAL);
    }

    fn retry(&mut self) {
        self.remaining.append(&mut self.failed);
        self.retry_at = None;
    }

    /// Keeps the refresh from adding addresses again after their removal.
    fn exclude(&mut self, removed: &Placement) {
        for placement in self.remaining.iter_mut().chain(&mut self.failed) {
            if placement.interface != removed.interface {
                continue;
            }
            placement
                .vips
                .retain(|vip| !removed.vips.iter().any(|other| other.is_same_address(vip)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_model::address::Interface;
    use hamesh_testing::veth::{LONG_LIFETIME, ip, with_veth_pair};
    use hamesh_testing::wait_until;
    use std::net::Ipv4Addr;
    use std::thread;
    use tokio::runtime::Builder;

    const SECOND: Duration = Duration::from_secs(1);

    /// One placement for each of `count` addresses.
    fn placements(interface: &Interface, count: u32) -> Vec<Placement> {
        let vips =
            (0..count).map(|number| Vip::new(Ipv4Addr::from(0x0a09_0100 + number).into(), 32));
        vips.map(|vip| Placement {
            interface: interface.clone(),
            vips: vec![vip],
        })
        .collect()
    }

    struct Fixture {
        netlink: Netlink,
        responses: mpsc::UnboundedReceiver<Response>,
        eth0: Interface,
    }

    /// Runs the worker on the test's thread, so that it only advances while the test awaits.
    fn with_worker(test: impl AsyncFnOnce(Fixture) + Send + 'static) {
        with_veth_pair(async |_| {
            let (sender, responses) = mpsc::unbounded_channel();
            let (netlink, worker) =
                Worker::new(Handle::current(), sender, watch::Sender::default()).unwrap();
            let eth0 = worker
                .links
                .get("eth0", &[])
                .await
                .unwrap()
                .unwrap()
                .interface;
            netlink.set_lease_deadline(lease_now() + LONG_LIFETIME);
            tokio::select! {
                () = worker.run() => panic!("the worker stopped"),
                () = test(Fixture { netlink, responses, eth0 }) => {}
            }
        });
    }

    impl Fixture {
        fn set(&self, count: u32) -> AddressSet {
            AddressSet {
                placements: placements(&self.eth0, count),
                routing: Vec::new(),
            }
        }

        async fn perform(&mut self, operation: Operation) {
            self.netlink
                .send(Request::Perform(OperationId(0), operation));
            assert!(matches!(
                self.responses.recv().await,
                Some(Response::Event(Event::Completed(_, Ok(()))))
            ));
        }

        async fn start_refresh(&mut self, count: u32) {
            let refresh =
                Operation::RefreshAddresses(placements(&self.eth0, count), 2 * LONG_LIFETIME);
            self.netlink.send(Request::Perform(OperationId(0), refresh));

            // Requests are answered in order, and the refresh itself sends no response.
            self.perform(Operation::RemoveAddresses(self.set(0))).await;
            assert!(self.netlink.take_refresh_result().is_some());
        }

        /// Blocks the worker while it lists the test's addresses.
        fn assigned(&self) -> Vec<AssignedAddress> {
            let list = async { link::connect().unwrap().1.list(&self.eth0).await.unwrap() };
            let run = || {
                Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .unwrap()
                    .block_on(list)
            };
            let all = thread::scope(|scope| scope.spawn(run).join().unwrap());
            all.into_iter()
                .filter(|address| address.vip.prefix_len == 32)
                .collect()
        }

        fn count_refreshed(&self) -> usize {
            self.assigned()
                .iter()
                .filter(|address| address.lifetime > Some(LONG_LIFETIME * 3 / 2))
                .count()
        }
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn deleted_address_is_restored() {
        with_worker(async |mut test| {
            test.perform(Operation::AddAddresses(test.set(3), LONG_LIFETIME))
                .await;
            ip("addr del 10.9.1.1/32 dev eth0");
            test.perform(Operation::RestoreAddresses(test.set(3), LONG_LIFETIME))
                .await;
            assert_eq!(test.assigned().len(), 3);
        });
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn failed_refresh_is_repeated_without_a_new_request() {
        with_worker(async |mut test| {
            test.eth0.index = 77;
            test.start_refresh(1).await;
            tokio::time::sleep(REFRESH_RETRY_INTERVAL / 2).await;

            ip("link add veth0 index 77 type veth peer name veth1");
            let refreshed = async {
                while test.count_refreshed() == 0 {
                    tokio::time::sleep(REFRESH_RETRY_INTERVAL).await;
                }
            };
            let result = tokio::time::timeout(hamesh_testing::TIMEOUT, refreshed).await;
            assert!(result.is_ok(), "the refresh was not repeated");
        });
    }

    #[test]
    fn only_vips_before_the_first_host_address_of_their_subnet_are_leading() {
        let vip = |subnet, host| Vip::new(Ipv4Addr::new(10, subnet, 0, host).into(), 24);
        let assigned = [
            (vip(1, 100), Origin::Vip),
            (vip(2, 100), Origin::Vip),
            (vip(3, 1), Origin::Foreign),
            (vip(1, 101), Origin::Vip),
            (vip(3, 100), Origin::Vip),
            (vip(1, 1), Origin::Foreign),
            (vip(1, 102), Origin::Vip),
            (vip(1, 2), Origin::Foreign),
        ]
        .map(|(vip, origin)| AssignedAddress {
            vip,
            origin,
            usable: true,
            lifetime: None,
        });
        let held = [
            vip(1, 100),
            vip(1, 101),
            vip(1, 102),
            vip(2, 100),
            vip(3, 100),
        ];

        assert_eq!(
            find_leading_vips(&assigned, &held),
            [vip(1, 101), vip(1, 100)]
        );
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn host_address_that_is_added_again_becomes_the_source() {
        with_worker(async |mut test| {
            let set = AddressSet {
                placements: vec![Placement {
                    interface: test.eth0.clone(),
                    vips: vec![Vip::new([10, 9, 0, 100].into(), 24)],
                }],
                routing: Vec::new(),
            };
            let source = || {
                let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
                socket.connect("10.9.0.2:9").unwrap();
                socket.local_addr().unwrap().ip()
            };
            sysctl::promote_secondaries("eth0").unwrap();
            test.perform(Operation::AddAddresses(set.clone(), LONG_LIFETIME))
                .await;

            ip("addr del 10.9.0.1/24 dev eth0");
            ip("addr add 10.9.0.1/24 dev eth0");
            assert_eq!(source(), Ipv4Addr::new(10, 9, 0, 100));

            test.perform(Operation::RestoreAddresses(set, LONG_LIFETIME))
                .await;
            assert_eq!(source(), Ipv4Addr::new(10, 9, 0, 1));
            std::net::UdpSocket::bind("10.9.0.100:0").expect("the VIP is assigned");
        });
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn expired_lease_prevents_refresh_and_restore() {
        with_worker(async |mut test| {
            test.netlink.set_lease_deadline(lease_now());
            test.start_refresh(1).await;
            test.perform(Operation::RestoreAddresses(test.set(1), LONG_LIFETIME))
                .await;
            assert!(test.assigned().is_empty());
        });
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn long_refresh_continues_across_renewals() {
        with_worker(async |mut test| {
            test.perform(Operation::AddAddresses(test.set(200), LONG_LIFETIME))
                .await;
            let first_deadline = lease_now() + SECOND;
            test.netlink.set_lease_deadline(first_deadline);
            test.start_refresh(200).await;
            test.netlink.set_lease_deadline(lease_now() + LONG_LIFETIME);
            thread::sleep(lease_now().until(first_deadline) + SECOND / 100);
            assert!(test.count_refreshed() < 200, "the refresh was too short");

            wait_until("all addresses are refreshed", async || {
                test.count_refreshed() == 200
            })
            .await;
        });
    }

    #[test]
    #[ignore = "needs network namespaces"]
    fn removal_overtakes_a_refresh_and_is_not_undone() {
        with_worker(async |mut test| {
            test.perform(Operation::AddAddresses(test.set(1000), LONG_LIFETIME))
                .await;
            test.start_refresh(1000).await;
            test.perform(Operation::RemoveAddresses(test.set(1))).await;
            assert!(
                test.count_refreshed() < 999,
                "the removal waited for the refresh"
            );
            wait_until("the other addresses are refreshed", async || {
                test.count_refreshed() == 999
            })
            .await;
            test.perform(Operation::RemoveAddresses(test.set(0))).await;
            assert_eq!(test.assigned().len(), 999);
        });
    }

    #[test]
    fn restarted_refresh_continues_at_the_same_address() {
        let all = placements(
            &Interface {
                index: 1,
                name: "eth0".to_owned(),
            },
            4,
        );
        let mut refresh = Refresh::default();
        refresh.restart(all.clone(), SECOND);
        assert_eq!(refresh.remaining, all);
        refresh.remaining.truncate(2);
        refresh.restart(all.clone(), SECOND);
        assert_eq!(refresh.remaining, [&all[2..], &all[..2]].concat());
    }
}
