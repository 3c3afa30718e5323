use super::*;
use crate::testing::TIMEOUT;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::Builder;
use tokio::time::sleep;

/// Starts a claim. The test replaces the IPVS thread, and completes the claim through the sender.
fn start_claim(balance: &IpvsHandle) -> (BoxFuture<'static, ()>, oneshot::Sender<()>) {
    let (sender, orders) = channel();
    balance.0.orders.set(sender).unwrap();
    let mut claim = balance.activate(vec!["web".to_owned()]).boxed();
    let Ok(Order::Serve(_, done)) = orders.try_recv() else { panic!("expected Order::Serve") };
    assert!((&mut claim).now_or_never().is_none());
    (claim, done)
}

/// Lets the claim check for progress exactly once. Returns whether it stopped waiting.
async fn ends_at_next_check(claim: &mut BoxFuture<'static, ()>) -> bool {
    sleep(PATIENCE).await;
    claim.now_or_never().is_some()
}

fn during_kernel_call(test: impl AsyncFnOnce(&IpvsHandle)) {
    let (balance, runtime) = (IpvsHandle::default(), Builder::new_current_thread().enable_time().build().unwrap());
    balance.0.progress.ask(|| runtime.block_on(test(&balance)));
}

#[tokio::test]
async fn claim_waits_while_the_thread_computes() {
    let (mut claim, done) = start_claim(&IpvsHandle::default());
    assert!(!ends_at_next_check(&mut claim).await);
    done.send(()).unwrap();
    assert!(claim.now_or_never().is_some());
}

#[test]
fn claim_stops_waiting_when_a_kernel_call_hangs() {
    during_kernel_call(async |balance| {
        let (mut claim, _done) = start_claim(balance);
        assert!(ends_at_next_check(&mut claim).await);
    });
}

#[test]
#[ignore = "slow"]
fn claim_waits_up_to_its_limit_while_the_kernel_makes_progress() {
    during_kernel_call(async |balance| {
        let start = Instant::now();
        let (mut claim, _done) = start_claim(balance);
        balance.0.progress.goes_on();
        while !ends_at_next_check(&mut claim).await {
            assert!(start.elapsed() < TIMEOUT, "the claim never ends");
            balance.0.progress.goes_on();
        }
        assert!(start.elapsed() >= LONGEST);
    });
}

#[tokio::test]
async fn disabled_ipvs_starts_no_thread_and_delays_no_claim() {
    let config = crate::node::configured(
        r#"
        [vip.web]
        interface = "eth0"
        vrid = 51
        addresses = ["203.0.113.10/24"]
        [service.web]
        vip = "web"
        listen = "203.0.113.10:80"
        forwarding = "nat"
        server = [{ address = "10.0.5.11:80" }]
        "#,
    );
    let balance = IpvsHandle::new(IpvsMode::Disabled);
    balance.begin(&config, BTreeSet::new()).unwrap();
    assert!(balance.0.orders.get().is_none());
    assert!(balance.activate(vec!["web".to_owned()]).now_or_never().is_some());
}
