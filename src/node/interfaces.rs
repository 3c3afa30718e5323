//! The thread beside the lane that speaks route netlink: it changes addresses, one order after the other, and tells what has
//! become of interfaces.
//!
//! The lane waits for none of it but in a reload: it has leases to renew, and the kernel changes addresses one by one. Orders keep
//! their order, but that a refresh waits for whatever else comes; it leaves out what is removed meanwhile.

use super::director::Occurred;
use crate::config::UpDownDelays;
use crate::kernel::address::Addresses;
use crate::model::address::{Interface, Vip};
use crate::kernel::link::{self, LinkChange, Links, LinkMonitor};
use crate::model::link::Link;
use crate::kernel::routing::Routes;
use crate::model::route::Routing;
use crate::kernel::{KernelError, realtime};
use crate::track::debounce::Debounce;
use anyhow::Context;
use futures_util::FutureExt;
use hamesh_fencing::clock::LeaseInstant;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep;

/// More orders than a second brings. A refresh that does not fit comes again.
const QUEUE: usize = 256;
/// Changes that come together are looked at together.
const TOGETHER: Duration = Duration::from_millis(5);
/// Before an interface is looked at again of which the kernel could not be asked.
const AGAIN: Duration = Duration::from_millis(200);

type Done = oneshot::Sender<Result<(), KernelError>>;
/// Comes when an order is obeyed, and not at all where there was no room for it, or the thread has ended.
pub(crate) type Answer = oneshot::Receiver<Result<(), KernelError>>;
/// Why there is none.
pub(crate) const UNANSWERED: &str = "the thread that changes addresses is busy or has ended";
/// Addresses, and where they are to be.
pub(crate) type Places = Vec<(Interface, Vec<Vip>)>;

/// What is looked at.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sight {
    /// The interfaces.
    pub(crate) names: Vec<String>,
    /// What is nobody's own address there.
    pub(crate) vips: Vec<IpAddr>,
    /// How long they must be otherwise to count so.
    pub(crate) delays: BTreeMap<String, UpDownDelays>,
}

enum Order {
    Place(Places, Vec<Routing>, Duration, Done),
    Remove(Interface, Vec<Vip>, Done),
    Raise(Interface, Done),
    RemoveDevice(String, Done),
    Route(Routing, Done),
    Unroute(Routing, Done),
    Refresh(Places, Duration),
    Restore(Interface, Vec<Vip>, Duration),
    Reroute(Vec<Routing>),
    LookAt(Sight),
}

/// Gives orders to the thread; it ends with the last of these.
#[derive(Clone, Debug)]
pub(crate) struct Interfaces {
    orders: mpsc::Sender<Order>,
    /// The end of the lease, after which nothing is refreshed or put back.
    deadline: watch::Sender<LeaseInstant>,
}

impl Interfaces {
    /// Starts the thread in this thread's network namespace. It tells of what is in `sight`.
    ///
    /// # Errors
    /// No thread, or no route netlink.
    pub(crate) async fn start(sight: Sight, tell: mpsc::Sender<Occurred>) -> anyhow::Result<Self> {
        let (orders, queue) = mpsc::channel(QUEUE);
        let (begun, beginning) = oneshot::channel();
        let (deadline, lease) = watch::channel(LeaseInstant::default());
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let thread = std::thread::Builder::new().name("interfaces".to_owned());
        thread.spawn(move || {
            realtime::enable(realtime::NETLINK_THREAD_PRIORITY);
            runtime.block_on(async {
                // One each: the kernel is busy when asked for two lists at once by one.
                let opened = link::connect().and_then(|both| Ok((both, link::connect()?.0, LinkMonitor::start()?)));
                let ((links, addresses), watched, watch) = match opened {
                    Ok(opened) => opened,
                    // Whoever started this says it.
                    Err(error) => return drop(begun.send(Err(error))),
                };
                begun.send(Ok(())).ok();
                let (looked_at, look) = watch::channel(sight);
                tokio::spawn(watch_links(watch, watched, look, tell));
                obey(queue, addresses, links, looked_at, lease).await;
            });
        })?;
        beginning.await?.context("cannot speak route netlink")?;
        Ok(Self { orders, deadline })
    }

    /// Orders of these are taken by nobody.
    #[cfg(test)]
    pub(crate) fn of_nobody() -> Self {
        Self { orders: mpsc::channel(1).0, deadline: watch::Sender::default() }
    }

    /// Has addresses set for `ttl`, and then what is routed by them. It is ordered when this returns.
    pub(crate) fn place(
        &self,
        places: Places,
        routing: Vec<Routing>,
        ttl: Duration,
    ) -> impl Future<Output = Result<(), String>> + Send + use<> {
        heard(self.order(|done| Order::Place(places, routing, ttl, done)))
    }

    /// Has addresses taken off. It is ordered when this returns.
    pub(crate) fn clear(&self, interface: &Interface, vips: &[Vip]) -> Answer {
        self.order(|done| Order::Remove(interface.clone(), vips.to_vec(), done))
    }

    /// Has routes and rules removed. It is ordered when this returns.
    pub(crate) fn clear_routing(&self, routing: &Routing) -> Answer {
        self.order(|done| Order::Unroute(routing.clone(), done))
    }

    /// As [`Addresses::set`].
    pub(crate) async fn set(&self, interface: &Interface, vips: &[Vip], ttl: Duration) -> Result<(), String> {
        self.ask(|done| Order::Place(vec![(interface.clone(), vips.to_vec())], Vec::new(), ttl, done)).await
    }

    /// As [`Routes::set`].
    pub(crate) async fn route(&self, routing: &Routing) -> Result<(), String> {
        if routing.is_empty() { Ok(()) } else { self.ask(|done| Order::Route(routing.clone(), done)).await }
    }

    /// As [`Routes::remove`].
    pub(crate) async fn unroute(&self, routing: &Routing) -> Result<(), String> {
        if routing.is_empty() { Ok(()) } else { self.ask(|done| Order::Unroute(routing.clone(), done)).await }
    }

    /// As [`Links::raise`].
    pub(crate) async fn raise(&self, device: &Interface) -> Result<(), String> {
        self.ask(|done| Order::Raise(device.clone(), done)).await
    }

    /// As [`Links::remove`].
    pub(crate) async fn remove_device(&self, name: &str) -> Result<(), String> {
        self.ask(|done| Order::RemoveDevice(name.to_owned(), done)).await
    }

    /// What is held is refreshed and put back until then. Of thousands of VIPs the last has its turn when the lease was renewed
    /// more than once.
    pub(crate) fn live_until(&self, deadline: LeaseInstant) {
        self.deadline.send_replace(deadline);
    }

    /// Lets addresses live on for `ttl`. All at once: a thousand orders would not fit. Returns whether this one did.
    pub(crate) fn refresh(&self, all: Places, ttl: Duration) -> bool {
        self.hint(Order::Refresh(all, ttl))
    }

    /// Puts back what of `vips` is not there. Returns whether it will.
    pub(crate) fn restore(&self, interface: &Interface, vips: &[Vip], ttl: Duration) -> bool {
        self.hint(Order::Restore(interface.clone(), vips.to_vec(), ttl))
    }

    /// Puts back what of `routing` is not there. All at once, as [`Self::refresh`].
    pub(crate) fn reroute(&self, routing: Vec<Routing>) {
        if !routing.is_empty() {
            self.hint(Order::Reroute(routing));
        }
    }

    /// Tells of this from now on, and of all of it at once.
    pub(crate) fn look_at(&self, sight: Sight) {
        self.hint(Order::LookAt(sight));
    }

    async fn ask(&self, order: impl FnOnce(Done) -> Order) -> Result<(), String> {
        let (done, answer) = oneshot::channel();
        // What is not taken is dropped with its `done`, which the answer shows.
        self.orders.send(order(done)).await.ok();
        heard(answer).await
    }

    /// As [`Self::ask`], without waiting for room.
    fn order(&self, order: impl FnOnce(Done) -> Order) -> Answer {
        let (done, answer) = oneshot::channel();
        self.orders.try_send(order(done)).ok();
        answer
    }

    fn hint(&self, order: Order) -> bool {
        let taken = self.orders.try_send(order).is_ok();
        if !taken {
            tracing::warn!("not done: {UNANSWERED}");
        }
        taken
    }
}

async fn heard(answer: Answer) -> Result<(), String> {
    answer.await.map_err(|_| UNANSWERED.to_owned())?.map_err(|error| error.to_string())
}

async fn obey(
    mut queue: mpsc::Receiver<Order>,
    addresses: Addresses,
    links: Links,
    looked_at: watch::Sender<Sight>,
    lease: watch::Receiver<LeaseInstant>,
) {
    let is_over = || LeaseInstant::now().reached(*lease.borrow());
    let routes = Routes::new(links.clone());
    let mut refresh = Refresh::default();
    loop {
        let order = match queue.try_recv() {
            Err(TryRecvError::Empty) if !refresh.rest.is_empty() => {
                if is_over() {
                    refresh.rest.clear();
                }
                say(refresh.next(&addresses).await);
                continue;
            }
            Err(TryRecvError::Empty) => queue.recv().await,
            order => order.ok(),
        };
        let Some(order) = order else { return };
        match order {
            // Whoever asked and is gone has no use for the answer.
            Order::Place(places, routing, ttl, done) => {
                let placed = place(&addresses, &places, ttl).await;
                for routing in routing.iter().filter(|_| placed.is_ok()) {
                    // What the others could not add either would leave the VIPs with nobody.
                    if let Err(error) = routes.set(routing).await {
                        tracing::error!(%error, "claimed without a route or rule of its own");
                    }
                }
                done.send(placed).ok();
            }
            Order::Remove(interface, vips, done) => {
                refresh.leave_out(&interface, &vips);
                done.send(addresses.remove(&interface, &vips).await).ok();
            }
            Order::Route(routing, done) => drop(done.send(routes.set(&routing).await)),
            Order::Unroute(routing, done) => drop(done.send(routes.remove(&routing).await)),
            Order::Raise(device, done) => drop(done.send(links.set_up(&device).await)),
            Order::RemoveDevice(name, done) => drop(done.send(links.remove(&name).await)),
            Order::LookAt(sight) => drop(looked_at.send(sight)),
            Order::Restore(..) | Order::Reroute(_) if is_over() => {}
            Order::Refresh(all, ttl) => refresh.begin(all, ttl),
            Order::Reroute(routing) => {
                for routing in routing {
                    say(routes.set(&routing).await);
                }
            }
            Order::Restore(interface, vips, ttl) => say(restore(&addresses, &interface, &vips, ttl).await),
        }
    }
}

async fn place(addresses: &Addresses, places: &Places, ttl: Duration) -> Result<(), KernelError> {
    for (interface, vips) in places {
        addresses.set(interface, vips, ttl).await?;
    }
    Ok(())
}

fn say(refreshed: Result<(), KernelError>) {
    if let Err(error) = refreshed {
        tracing::error!(%error, "addresses or routes not refreshed");
    }
}

/// What is left of a refresh. A thousand VIPs take longer than a claim or a renewal may wait, so whatever else is ordered comes
/// first.
#[derive(Default)]
struct Refresh {
    rest: Places,
    ttl: Duration,
}

impl Refresh {
    /// Whoever waits since the last time is the next.
    fn begin(&mut self, mut all: Places, ttl: Duration) {
        if let Some(next) = self.rest.last()
            && let Some(next) = all.iter().position(|place| place == next)
        {
            all.rotate_left(next + 1);
        }
        *self = Self { rest: all, ttl };
    }

    /// Refreshes what is in the next place.
    async fn next(&mut self, addresses: &Addresses) -> Result<(), KernelError> {
        let Some((interface, vips)) = self.rest.pop() else { return Ok(()) };
        addresses.set(&interface, &vips, self.ttl).await
    }

    /// What is removed is not to come back.
    fn leave_out(&mut self, interface: &Interface, removed: &[Vip]) {
        for (_, vips) in self.rest.iter_mut().filter(|(place, _)| place == interface) {
            vips.retain(|vip| !removed.iter().any(|gone| gone.is_same_address(vip)));
        }
    }
}

async fn restore(addresses: &Addresses, interface: &Interface, vips: &[Vip], ttl: Duration) -> Result<(), KernelError> {
    let present: BTreeSet<_> = addresses.list(interface).await?.iter().map(|present| present.vip.identity()).collect();
    let missing: Vec<Vip> = vips.iter().filter(|vip| !present.contains(&vip.identity())).copied().collect();
    if missing.is_empty() {
        return Ok(());
    }
    tracing::warn!(interface = %interface.name, ?missing, "somebody has removed addresses that are held; putting them back");
    addresses.set(interface, &missing, ttl).await
}

/// Says what has become of the interfaces after whatever changes.
async fn watch_links(mut watch: LinkMonitor, links: Links, mut look: watch::Receiver<Sight>, tell: mpsc::Sender<Occurred>) {
    let mut debounce = Debounce::default();
    // What was told of each last: its index, or that it is not there.
    let mut indices: BTreeMap<String, Option<u32>> = BTreeMap::new();
    // Where an address has changed and nothing else has.
    let mut only: Option<BTreeSet<u32>> = None;
    loop {
        only = only.filter(|_| matches!(look.has_changed(), Ok(false)));
        let Sight { names, vips, delays } = look.borrow_and_update().clone();
        debounce = Debounce::new(&delays).with_state_of(debounce);
        let index = |name: &String| indices.get(name).copied().flatten();
        let known = |wanted: &u32| names.iter().any(|name| index(name) == Some(*wanted));
        // That of another interface may be the one of a virtual MAC.
        only = only.filter(|only| only.iter().all(known));
        let mut unanswered = false;
        for name in &names {
            let index = indices.get(name).copied().flatten();
            if only.as_ref().is_some_and(|only| index.is_none_or(|index| !only.contains(&index))) {
                continue;
            }
            let occurred = match links.get(name, &vips).await {
                Ok(Some(link)) => {
                    indices.insert(name.clone(), Some(link.interface.index));
                    let up = debounce.update(LeaseInstant::now(), name, link.up);
                    Occurred::Link(Link { up, ..link })
                }
                Ok(None) => {
                    if indices.insert(name.clone(), None) != Some(None) {
                        tracing::warn!(interface = %name, "there is no such interface");
                    }
                    debounce.remove(name);
                    Occurred::LinkGone(name.clone())
                }
                // It is as it was, as far as anybody knows.
                Err(error) => {
                    tracing::warn!(%error, "asking again");
                    unanswered = true;
                    continue;
                }
            };
            if tell.send(occurred).await.is_err() {
                return;
            }
        }
        let told = tokio::select! {
            change = watch.next() => change,
            changed = look.changed() => changed.ok().map(|()| LinkChange::Overrun),
            () = turning(&debounce) => Some(LinkChange::Overrun),
            () = sleep(AGAIN), if unanswered => Some(LinkChange::Overrun),
        };
        let Some(change) = told else { return tracing::error!("interfaces are not watched any more") };
        let mut changes = vec![change];
        if unanswered {
            changes.push(LinkChange::Overrun);
        }
        sleep(TOGETHER).await;
        while let Some(Some(change)) = watch.next().now_or_never() {
            changes.push(change);
        }
        // Nothing of one that went is in the one of its name that may be there already.
        let is_gone = |index: &u32| changes.contains(&LinkChange::Removed(*index));
        for (name, _) in indices.extract_if(.., |_, index| index.as_ref().is_some_and(is_gone)) {
            debounce.remove(&name);
            if tell.send(Occurred::LinkGone(name)).await.is_err() {
                return;
            }
        }
        let address = |change| match change {
            LinkChange::Address(index) => Some(index),
            LinkChange::Link(_) | LinkChange::Removed(_) | LinkChange::RoutingRemoved | LinkChange::Overrun => None,
        };
        only = changes.into_iter().map(address).collect();
    }
}

/// Waits until something counts that has only been seen yet.
pub(super) async fn turning(debounce: &Debounce) {
    match debounce.next_deadline() {
        Some(due) => sleep(LeaseInstant::now().until(due)).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
