//! Resolves the host names that members advertise, and keeps the results up to date.

use hamesh_kernel::thread::lock;
use hamesh_state::address::{DialAddress, LinkAddress};
use hamesh_state::paths::ResolvedNames;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Mutex;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;

/// The pause between two lookups of a name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

/// Resolves host names periodically, with one task per name so that a slow lookup delays no other.
#[derive(Default)]
pub(super) struct Resolver {
    /// The latest results, which the endpoints subscribe to.
    pub names: watch::Sender<ResolvedNames>,
    tasks: Mutex<BTreeMap<LinkAddress, AbortHandle>>,
}

impl Resolver {
    /// Resolves the names among `links` from now on, and no others.
    pub fn set_links<'a>(
        &self,
        links: impl IntoIterator<Item = &'a LinkAddress>,
        runtime: &Handle,
    ) {
        let mut tasks = lock(&self.tasks);
        let named: Vec<_> = links
            .into_iter()
            .filter(|link| link.advertise.socket_address().is_none())
            .collect();

        for (link, task) in tasks.extract_if(.., |link, _| !named.contains(&link)) {
            task.abort();
            self.names
                .send_if_modified(|names| names.0.remove(&link).is_some());
        }

        for link in named {
            let start = || {
                runtime
                    .spawn(refresh(link.clone(), self.names.clone()))
                    .abort_handle()
            };
            tasks.entry(link.clone()).or_insert_with(start);
        }
    }
}

/// Resolves `link` every [`LOOKUP_INTERVAL`], and publishes the result in `names`.
///
/// A failed lookup keeps the previous result, so that a DNS outage disconnects no member.
async fn refresh(link: LinkAddress, names: watch::Sender<ResolvedNames>) {
    let mut is_failing = false;
    loop {
        let result = resolve(&link).await;
        match &result {
            Ok(address) => {
                let changed = names.send_if_modified(|names| {
                    let previous = names.0.insert(link.clone(), *address);
                    previous != Some(*address)
                });
                if changed {
                    tracing::info!(name = %link.advertise, %address, "resolved a member's name");
                }
            }
            Err(_) if is_failing => {}
            Err(error) => {
                tracing::warn!(name = %link.advertise, %error, "cannot resolve a member's name");
            }
        }

        is_failing = result.is_err();
        tokio::time::sleep(LOOKUP_INTERVAL).await;
    }
}

/// Returns the address to dial for `link`. For a name, this is its lowest address in the family of
/// `link.listen`.
///
/// # Errors
/// The system's resolver fails, or finds no address of that family.
pub async fn resolve(link: &LinkAddress) -> io::Result<SocketAddr> {
    let name = match &link.advertise {
        DialAddress::Ip(address) => return Ok(*address),
        DialAddress::Name(host, port) => (host.clone(), *port),
    };

    // Use a plain thread. getaddrinfo cannot be cancelled, so as a blocking task it would delay the
    // shutdown of the runtime.
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new()
        .name("resolve".into())
        .spawn(move || drop(sender.send(name.to_socket_addrs())))?;
    let addresses = result.await.map_err(io::Error::other)??;

    let family = if link.listen.is_ipv4() {
        "IPv4"
    } else {
        "IPv6"
    };
    let lowest = addresses
        .filter(|address| address.is_ipv4() == link.listen.is_ipv4())
        .min();
    lowest.ok_or_else(|| io::Error::other(format!("the name has no {family} address")))
}
