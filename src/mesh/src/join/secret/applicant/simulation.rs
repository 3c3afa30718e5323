//! Runs hosts with the same command step by step, under crashes, rebuilds and lost messages.

use super::tests::host;
use super::*;
use std::mem;

/// Enough steps of each host for five to form a cluster.
const ROUNDS_TO_CONVERGE: usize = 100;

#[derive(Clone, Copy, Debug)]
enum Event {
    Step,
    /// A step whose request is lost.
    LostRequest,
    /// A step whose request takes effect, but whose response is lost.
    LostResponse,
    Crash,
    /// A crash that erases the disk.
    Rebuild,
}

/// The position of a host's command.
#[derive(Debug, Default)]
enum Process {
    #[default]
    Stopped,
    Surveying(Applicant, Survey),
    Applying(Applicant, SocketAddr),
    /// It has a token from this director.
    Invited(SocketAddr, ClusterId),
    /// The promises that are missing.
    Collecting(Promise, BTreeMap<SocketAddr, RunId>),
    /// It has been admitted or has all promises, and has yet to store its identity.
    Installing(ClusterId),
    /// The daemon runs.
    Serving,
}

#[derive(Debug)]
struct Host {
    role: Role,
    cluster: Option<ClusterId>,
    promise: Option<Promise>,
    process: Process,
}

struct Site {
    hosts: BTreeMap<SocketAddr, Host>,
    last_id: u64,
}

impl Site {
    fn new(roles: &[Role]) -> Self {
        let hosts = (1..).zip(roles).map(|(number, &role)| {
            let state = Host {
                role,
                cluster: None,
                promise: None,
                process: Process::Stopped,
            };
            (host(number), state)
        });

        Self {
            hosts: hosts.collect(),
            last_id: 0,
        }
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        self.hosts.keys().copied().collect()
    }

    fn host(&mut self, address: SocketAddr) -> &mut Host {
        self.hosts.get_mut(&address).unwrap()
    }

    fn apply(&mut self, address: SocketAddr, event: Event) {
        let process = mem::take(&mut self.host(address).process);
        match event {
            Event::Crash => {}
            Event::Rebuild => {
                self.host(address).cluster = None;
                self.host(address).promise = None;
            }
            Event::Step | Event::LostRequest | Event::LostResponse => {
                self.host(address).process = self.step(address, process, event);
            }
        }

        let mut clusters = BTreeSet::new();
        for host in self.hosts.values() {
            clusters.extend(host.cluster.map(|cluster| cluster.0));
            if let Process::Installing(cluster) = host.process {
                clusters.insert(cluster.0);
            }
        }
        assert!(clusters.len() <= 1, "two clusters: {:#?}", self.hosts);
    }

    fn step(&mut self, own: SocketAddr, process: Process, event: Event) -> Process {
        let is_answered = matches!(event, Event::Step);
        match process {
            Process::Stopped | Process::Serving => self.start(own),
            Process::Surveying(applicant, survey) => {
                self.continue_survey(own, applicant, survey, is_answered)
            }
            Process::Applying(mut applicant, director) => match self.cluster_served_by(director) {
                Some(it) if is_answered && applicant.accept_invitation(director, it).is_ok() => {
                    self.host(own).promise.take_if(|old| old.cluster != it);
                    Process::Invited(director, it)
                }
                Some(_) | None => Process::Surveying(applicant, Survey::new()),
            },
            Process::Invited(director, cluster) => {
                if is_answered && self.cluster_served_by(director) == Some(cluster) {
                    Process::Installing(cluster)
                } else {
                    Process::Stopped
                }
            }
            Process::Collecting(promise, mut runs) => {
                let Some((peer, run)) = runs.pop_first() else {
                    return Process::Installing(promise.cluster);
                };

                let is_delivered = !matches!(event, Event::LostRequest);
                if is_delivered && self.request_promise(peer, promise, run) && is_answered {
                    Process::Collecting(promise, runs)
                } else {
                    Process::Stopped
                }
            }
            Process::Installing(cluster) => {
                self.host(own).cluster = Some(cluster);
                Process::Stopped
            }
        }
    }

    fn start(&mut self, own: SocketAddr) -> Process {
        self.last_id += 1;
        let peers = self.hosts.keys().copied().collect();

        let host = &self.hosts[&own];
        if host.cluster.is_some() {
            return Process::Serving;
        }
        let applicant = Applicant::new(host.role, Some(own), peers, self.last_id, host.promise);
        Process::Surveying(applicant, Survey::new())
    }

    /// Queries one more host, or decides.
    fn continue_survey(
        &mut self,
        own: SocketAddr,
        mut applicant: Applicant,
        mut survey: Survey,
        is_answered: bool,
    ) -> Process {
        let mut peers = self.addresses().into_iter();
        if let Some(peer) = peers.find(|peer| *peer != own && !survey.contains_key(peer)) {
            let report = self.report(own, peer).filter(|_| is_answered);
            survey.insert(peer, report.ok_or(ExchangeError::Unreachable));
            return Process::Surveying(applicant, survey);
        }

        match applicant.decide(&survey) {
            Decision::Wait(_) => Process::Surveying(applicant, Survey::new()),
            Decision::Apply(directors) => Process::Applying(applicant, directors[0]),
            Decision::Found(Candidacy { founder, runs }) => {
                self.last_id += 1;
                let cluster = ClusterId(self.last_id.into());
                Process::Collecting(Promise { founder, cluster }, runs)
            }
            // A survey can span the end of one cluster and the founding of the next.
            Decision::Fail(_) => Process::Stopped,
        }
    }

    fn report(&mut self, own: SocketAddr, peer: SocketAddr) -> Option<Report> {
        let standing = match self.applicant(peer) {
            Some(applicant) => applicant.standing().ok()?,
            None => Standing::Member(self.cluster_served_by(peer)?),
        };

        let proven = match self.hosts[&own].role {
            Role::Director => self.hosts[&peer].role,
            Role::Witness => Role::Witness,
        };
        Some(Report { proven, standing })
    }

    fn request_promise(&mut self, peer: SocketAddr, promise: Promise, run: RunId) -> bool {
        let proven = self.hosts[&peer].role;
        let is_made = self
            .applicant(peer)
            .is_some_and(|applicant| applicant.make_promise(proven, promise, run).is_ok());

        if is_made {
            self.host(peer).promise = Some(promise);
        }
        is_made
    }

    fn applicant(&mut self, address: SocketAddr) -> Option<&mut Applicant> {
        let process = &mut self.host(address).process;
        if let Process::Surveying(applicant, _) | Process::Applying(applicant, _) = process {
            return Some(applicant);
        }
        None
    }

    fn cluster_served_by(&self, address: SocketAddr) -> Option<ClusterId> {
        let host = &self.hosts[&address];
        let admits = host.role == Role::Director && matches!(host.process, Process::Serving);
        host.cluster.filter(|_| admits)
    }

    /// Runs all hosts without faults. All must then serve, unless only a witness is left of a cluster.
    fn converge(&mut self) {
        for _ in 0..ROUNDS_TO_CONVERGE {
            for address in self.addresses() {
                self.apply(address, Event::Step);
            }
        }

        let members: Vec<_> = self
            .hosts
            .values()
            .filter(|it| it.cluster.is_some())
            .collect();
        let lacks_director = matches!(&members[..], [only] if only.role == Role::Witness);
        assert!(
            members.len() == self.hosts.len() || lacks_director,
            "{:#?}",
            self.hosts
        );
    }
}

const FAULTS: [Event; 4] = [
    Event::LostRequest,
    Event::LostResponse,
    Event::Crash,
    Event::Rebuild,
];
const SITES: [&[Role]; 4] = [
    &[Role::Director; 2],
    &[Role::Director; 3],
    &[Role::Witness, Role::Director, Role::Director],
    &[Role::Director; 5],
];

#[test]
fn fault_of_any_host_at_any_step_leaves_one_cluster() {
    for roles in SITES {
        let addresses = Site::new(roles).addresses();
        let schedule: Vec<_> = addresses.repeat(6 * roles.len());

        for steps in 0..schedule.len() {
            for &victim in &addresses {
                for fault in FAULTS {
                    let mut site = Site::new(roles);
                    for &address in &schedule[..steps] {
                        site.apply(address, Event::Step);
                    }

                    site.apply(victim, fault);
                    site.converge();
                }
            }
        }
    }
}

#[test]
fn random_schedules_leave_one_cluster() {
    for seed in 0..600 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut site = Site::new(random.choice(SITES).unwrap());
        let addresses = site.addresses();

        // A host runs several steps at a time, so that others stall in the middle of a round.
        for _ in 0..300 {
            let address = *random.choice(&addresses).unwrap();
            if random.u8(..5) == 0 {
                site.apply(address, random.choice(FAULTS).unwrap());
            }
            for _ in 0..random.u8(..8) {
                site.apply(address, Event::Step);
            }
        }
        site.converge();
    }
}
