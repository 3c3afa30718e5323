//! Drives an [`Applicant`]: answers the other hosts, surveys them, and requests an invitation.

use super::applicant::{Applicant, Candidacy, Decision, Disagreement, Obstacle, Report, Survey};
use super::exchange::{self, ExchangeError, Responder};
use super::key::ClusterSecret;
use super::message::{Refusal, Request, Response};
use super::promise::Promise;
use crate::join::listener::{ListenError, Listener};
use crate::join::token::JoinToken;
use crate::pki::authority::{AuthorityError, PrivateKey};
use crate::pki::tls;
use futures_util::future::{BoxFuture, join_all};
use hamesh_kernel::random;
use hamesh_kernel::thread::lock;
use hamesh_state::address::{LinkAddress, MeshAddress};
use hamesh_state::command::{ClusterId, Role};
use std::collections::BTreeSet;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::sleep;

/// The pause between two surveys.
const SURVEY_INTERVAL: Duration = Duration::from_millis(200);

/// The settings of an applicant.
pub struct Rendezvous<'a> {
    /// The contents of `--secret-file`, which also determine the role.
    pub secret: &'a ClusterSecret,
    /// `--peers`.
    pub peers: &'a BTreeSet<SocketAddr>,
    /// `[node] name`.
    pub name: &'a str,
    /// `[node] listen` and `advertise`.
    pub address: &'a MeshAddress,
}

/// The result of [`meet_peers`].
pub enum Meeting {
    /// A director has issued this token.
    Invited(Box<JoinToken>),
    /// This host may found the cluster, after its test of the VIPs and [`collect_promises`].
    Candidate(Candidacy),
}

/// An error from [`meet_peers`].
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum MeetingError {
    #[error(transparent)]
    Disagreement(Disagreement),
    #[error("{0} {1}")]
    Refused(SocketAddr, Refusal),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Key(#[from] AuthorityError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The running [`Applicant`], as its listener and its surveys share it.
struct Host {
    secret: ClusterSecret,
    data_dir: PathBuf,
    applicant: Mutex<Applicant>,
}

/// Waits until this host has an invitation or may found the cluster, for as long as that takes.
///
/// This host becomes no candidate while `is_vip_in_use`. `report` receives the obstacles after each
/// survey. The caller must hold the lock of `data_dir`, which must have no identity.
pub async fn meet_peers(
    rendezvous: &Rendezvous<'_>,
    data_dir: &Path,
    is_vip_in_use: impl Fn() -> bool,
    report: impl FnMut(&[Obstacle]),
) -> Result<Meeting, MeetingError> {
    let listed = rendezvous.find_own_entry();
    let applicant = Applicant::new(
        rendezvous.secret.role(),
        listed.map(|(entry, _)| entry),
        rendezvous.peers.clone(),
        u64::from_be_bytes(random::bytes()?),
        Promise::load(data_dir)?,
    );
    let host = Arc::new(Host {
        secret: rendezvous.secret.clone(),
        data_dir: data_dir.to_owned(),
        applicant: Mutex::new(applicant),
    });

    let listener = listed.map(|(_, link)| listen(link, &host)).transpose()?;
    let result = rendezvous.run_surveys(&host, is_vip_in_use, report).await;
    if let Some(listener) = listener {
        listener.close().await;
    }

    // The applicant has accepted this cluster, so a promise for another one is void.
    if let Ok(Meeting::Invited(token)) = &result
        && Promise::load(data_dir)?.is_some_and(|promise| promise.cluster != token.cluster)
    {
        Promise::discard(data_dir)?;
    }
    result
}

/// Requests the promise of every other listed host to join `cluster`, which must be a new ID.
pub async fn collect_promises(
    secret: &ClusterSecret,
    candidacy: &Candidacy,
    cluster: ClusterId,
) -> Result<(), Obstacle> {
    let promise = Promise {
        founder: candidacy.founder,
        cluster,
    };

    let requests = candidacy.runs.iter().map(async |(&peer, &run)| {
        match exchange::call(secret, peer, &Request::Promise { promise, run }).await {
            Ok((_, Response::Promised)) => Ok(()),
            other => Err(explain_failure(peer, other)),
        }
    });
    join_all(requests).await.into_iter().collect()
}

/// Describes a `result` that is not the expected response.
fn explain_failure(peer: SocketAddr, result: Result<(Role, Response), ExchangeError>) -> Obstacle {
    match result {
        Ok((_, Response::Refused(refusal))) => Obstacle::Refused(peer, refusal),
        Ok(_) => Obstacle::Refused(peer, Refusal::Outdated),
        Err(error) => Obstacle::NoResponse(peer, error),
    }
}

fn listen(link: &LinkAddress, host: &Arc<Host>) -> Result<Listener, MeetingError> {
    let host = host.clone();
    let serve = move |connection| {
        let host = host.clone();
        async move { exchange::serve(&connection, &*host).await }
    };

    let key = PrivateKey::generate()?;
    Ok(Listener::open(
        &[link.listen],
        &key,
        tls::ALPN_SECRET,
        serve,
    )?)
}

impl Rendezvous<'_> {
    /// Returns the entry of the list that names this host, and the link that has it.
    pub fn find_own_entry(&self) -> Option<(SocketAddr, &LinkAddress)> {
        for &entry in self.peers {
            let mut links = self.address.links().iter();
            if let Some(link) = links.find(|link| is_address_of(link, entry)) {
                return Some((entry, link));
            }
        }

        None
    }

    async fn run_surveys(
        &self,
        host: &Host,
        is_vip_in_use: impl Fn() -> bool,
        mut report: impl FnMut(&[Obstacle]),
    ) -> Result<Meeting, MeetingError> {
        loop {
            let survey = self.survey().await;
            lock(&host.applicant).set_vip_in_use(is_vip_in_use());
            let decision = lock(&host.applicant).decide(&survey);

            let mut obstacles = Vec::new();
            match decision {
                Decision::Wait(found) => obstacles = found,
                Decision::Found(candidacy) => return Ok(Meeting::Candidate(candidacy)),
                Decision::Fail(cause) => return Err(MeetingError::Disagreement(cause)),
                Decision::Apply(directors) => {
                    for director in directors {
                        match self.request_invitation(host, director).await {
                            Ok(token) => return Ok(Meeting::Invited(Box::new(token))),
                            Err(Obstacle::Refused(_, refusal)) if is_final(&refusal) => {
                                return Err(MeetingError::Refused(director, refusal));
                            }
                            Err(obstacle) => obstacles.push(obstacle),
                        }
                    }
                }
            }

            report(&obstacles);
            sleep(SURVEY_INTERVAL).await;
        }
    }

    async fn survey(&self) -> Survey {
        let own = self.find_own_entry().map(|(entry, _)| entry);
        let others = self.peers.iter().filter(|peer| Some(**peer) != own);

        let queries = others.map(async |&peer| {
            let result = match exchange::call(self.secret, peer, &Request::Survey).await {
                Ok((proven, Response::Standing(standing))) => Ok(Report { proven, standing }),
                Ok(_) => Err(ExchangeError::Interrupted),
                Err(error) => Err(error),
            };
            (peer, result)
        });
        join_all(queries).await.into_iter().collect()
    }

    async fn request_invitation(
        &self,
        host: &Host,
        director: SocketAddr,
    ) -> Result<JoinToken, Obstacle> {
        let token = match self.request_token(director, self.name).await {
            // The member may have failed a moment ago. The join waits for its lease to end, and only
            // a token states how long that takes. A token is not bound to a name.
            Err(Obstacle::Refused(_, Refusal::NameInUse { address, .. }))
                if address.first() != self.address.first() =>
            {
                self.request_token(director, "").await?
            }
            result => result?,
        };

        let accepted = lock(&host.applicant).accept_invitation(director, token.cluster);
        accepted.map_err(Obstacle::Promised)?;
        Ok(token)
    }

    async fn request_token(&self, director: SocketAddr, name: &str) -> Result<JoinToken, Obstacle> {
        let role = self.secret.role();
        let request = Request::Invite {
            name: name.to_owned(),
            role,
        };

        let text = match exchange::call(self.secret, director, &request).await {
            Ok((proven, Response::Invited(text))) if proven == role => text,
            other => return Err(explain_failure(director, other)),
        };
        JoinToken::parse(&text)
            .map_err(|error| Obstacle::Refused(director, Refusal::NotReady(error.to_string())))
    }
}

/// Whether waiting cannot end `refusal`.
fn is_final(refusal: &Refusal) -> bool {
    match refusal {
        Refusal::Outdated | Refusal::Promised(_) | Refusal::NotReady(_) => false,
        // This host has the member's address, so the cluster has yet to notice a rebuild.
        Refusal::NameInUse { .. } => false,
        Refusal::WitnessSecret | Refusal::Revoked | Refusal::Removed(_) => true,
    }
}

fn is_address_of(link: &LinkAddress, address: SocketAddr) -> bool {
    link.listen == address || link.advertise.socket_address() == Some(address)
}

impl Host {
    fn answer(&self, proven: Role, request: &Request) -> Result<Response, Refusal> {
        let mut applicant = lock(&self.applicant);
        match *request {
            Request::Survey => Ok(Response::Standing(applicant.standing()?)),
            Request::Invite { .. } => Err(Refusal::Outdated),
            Request::Promise { promise, run } => {
                applicant.make_promise(proven, promise, run)?;
                promise
                    .store(&self.data_dir)
                    .map_err(|error| Refusal::NotReady(error.to_string()))?;
                Ok(Response::Promised)
            }
        }
    }
}

impl Responder for Host {
    fn secret(&self) -> BoxFuture<'_, Option<ClusterSecret>> {
        Box::pin(ready(Some(self.secret.clone())))
    }

    fn respond<'a>(
        &'a self,
        _secret: &'a ClusterSecret,
        proven: Role,
        request: Request,
    ) -> BoxFuture<'a, Response> {
        let response = self.answer(proven, &request);
        Box::pin(ready(response.unwrap_or_else(Response::Refused)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::UdpSocket;

    /// An applicant on the loopback interface.
    struct Peer {
        secret: ClusterSecret,
        address: SocketAddr,
        data_dir: tempfile::TempDir,
    }

    impl Peer {
        /// Each test uses its own values of `number`, so that no other one takes the port.
        fn new(number: u8, secret: &str) -> Self {
            let socket = UdpSocket::bind(SocketAddr::from(([127, 0, 125, number], 0))).unwrap();
            Self {
                secret: ClusterSecret::parse(&secret.repeat(32)).unwrap(),
                address: socket.local_addr().unwrap(),
                data_dir: tempfile::tempdir().unwrap(),
            }
        }

        async fn meet(&self, other: &Self) -> Result<Meeting, MeetingError> {
            let rendezvous = Rendezvous {
                secret: &self.secret,
                peers: &[self.address, other.address].into(),
                name: "lb",
                address: &self.address.into(),
            };
            meet_peers(&rendezvous, self.data_dir.path(), || false, |_| {}).await
        }
    }

    #[tokio::test]
    async fn lower_host_obtains_a_stored_promise() {
        let [lower, higher] = [1, 2].map(|number| Peer::new(number, "s"));

        let founding = async {
            let Ok(Meeting::Candidate(candidacy)) = lower.meet(&higher).await else {
                panic!("the lower host is no candidate");
            };
            collect_promises(&lower.secret, &candidacy, ClusterId(5)).await
        };
        tokio::select! {
            result = founding => result.unwrap(),
            _ = higher.meet(&lower) => panic!("the higher host has stopped waiting"),
        }

        let promise = Promise::load(higher.data_dir.path()).unwrap().unwrap();
        assert_eq!(promise.founder, lower.address);
        assert_eq!(promise.cluster, ClusterId(5));
    }

    #[tokio::test]
    async fn other_secret_is_an_error() {
        let first = Peer::new(3, "s");
        let second = Peer::new(4, "t");

        let result = tokio::select! {
            result = first.meet(&second) => result,
            result = second.meet(&first) => result,
        };
        assert!(matches!(
            result,
            Err(MeetingError::Disagreement(Disagreement::Secret(_)))
        ));
    }
}
