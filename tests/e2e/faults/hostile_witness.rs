//! An attacker who has the witness's key and Raft log, and runs the real mesh and Raft in its
//! place.

use super::fixture::{FAULT_DURATION, Fixture, LB1, LB2, handover_scenario, long_lease_config};
use super::rollout::{apply, config, wait_running, with_second_address};
use crate::harness::TestCase;
use crate::testbed::{DIRECTORS, ensure_contains};
use anyhow::{Context, Result, bail, ensure};
use futures_util::future::BoxFuture;
use hamesh_config::Config;
use hamesh_director::rollout::message::RunningText;
use hamesh_kernel::thread::lock;
use hamesh_lab::GROUP;
use hamesh_lab::cluster::{MESH_PORT, WITNESS};
use hamesh_lab::wait::{TIMEOUT, holds_for, wait_for, wait_until};
use hamesh_mesh::join::{JoinError, JoinRefusal, JoinToken, Joiner, join};
use hamesh_mesh::pki::authority::{Authority, role_of};
use hamesh_mesh::pki::ca_rotation::RotationStep;
use hamesh_mesh::pki::identity::{Identity, load_or_create_key};
use hamesh_mesh::pki::incarnation;
use hamesh_mesh::transport::{
    ConnectionTiming, Datagram, HandlerError, LeaseEndpoint, Mesh, MeshHandler, MessageKind,
};
use hamesh_mesh::{peers, wall_now};
use hamesh_model::digest::digest_of;
use hamesh_model::resource::{MoveStep, PrepareMove};
use hamesh_node::cluster::rpc::{
    self, Call, CheckText, ExportConfig, Forward, GetStoredText, MAX_MESSAGE_BYTES, ProposalReply,
    Propose, Reply, Request, Response, RolloutReply, RotateCa, SignCertificate, StageText,
    StoreCommitIndex,
};
use hamesh_raft::{LogObserver, Raft, Store};
use hamesh_state::codec::{FIRST_LEVEL, LEVELS, WIRE};
use hamesh_state::command::{
    Command, InvitationId, NewMember, NewRevision, NodeId, Outcome, RealServerOverride, Role, Trial,
};
use hamesh_state::pool::{Approval, ListedServer, PoolChange};
use hamesh_state::state::State;
use hamesh_state::{ClusterView, LogEntry};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::timeout;

const FORGED_INVITATION: InvitationId = InvitationId(1);

pub fn cases() -> Vec<TestCase> {
    vec![
        handover_scenario(
            "hostile_witness_cannot_author_configuration_or_admit_a_director",
            attack,
        )
        .full(),
    ]
}

fn attack(fixture: &mut Fixture) -> Result<()> {
    // The directors have stored this text, so the attacker only has to make them use it.
    let text = with_second_address(&long_lease_config());
    apply(
        fixture,
        LB1,
        &text,
        &["--confirm-within", "1h"],
        0,
        &["is in effect"],
    )?;
    config(fixture, LB1, &["rollback"], 0, &[])?;
    wait_running(fixture, &DIRECTORS, &long_lease_config())?;
    fixture.expect_undisturbed(|fixture| {
        fixture.cluster.kill(WITNESS)?;
        fixture
            .cluster
            .wait(LB2, "a director as the leader", |status| {
                status
                    .cluster
                    .leader
                    .as_ref()
                    .is_some_and(|leader| leader.starts_with("lb"))
            })?;
        let fixture = &*fixture;
        fixture.topology.witness.netns().run(|| {
            let attacker = Attacker::start(
                hamesh_config::load(&fixture.cluster.config_file(WITNESS))?,
                &text,
            )?;
            send_requests(&attacker, &text)?;
            send_commands(&attacker, &text)?;
            let _lease_port = attacker.become_leader()?;
            ensure_no_command_applied(&attacker.state())?;
            forge_revision(fixture, &attacker, &text)?;
            forge_director(fixture, &attacker)?;
            attacker.stop();
            Ok(())
        })
    })
}

/// As a follower.
fn send_requests(attacker: &Attacker, text: &str) -> Result<()> {
    let (state, record) = (attacker.state(), &attacker.identity.record);
    let ca = Authority::create(record.cluster)?.certificate().to_vec();
    let trust = RotateCa {
        ca,
        members: state.members.keys().copied().collect(),
        step: RotationStep::Trust,
    };
    for director in state
        .members
        .keys()
        .copied()
        .filter(|node| *node != record.id)
    {
        attacker.expect_refusal(director, "not a director", || {
            CheckText(text.to_owned()).into_request()
        })?;
        attacker.expect_refusal(director, "not a director", || {
            StageText(text.to_owned()).into_request()
        })?;
        attacker.expect_refusal(director, "not a director", || {
            GetStoredText(digest_of(text)).into_request()
        })?;
        attacker.expect_refusal(director, "not a director", || trust.clone())?;
        attacker.expect_refusal(director, "not a director", || PrepareMove {
            step: MoveStep::Pause,
            instances: Vec::new(),
        })?;
        attacker.expect_refusal(director, "not a director", || StoreCommitIndex(0))?;
        attacker.expect_refusal(director, "not a director", || ExportConfig.into_request())?;

        let request = SignCertificate(attacker.identity.credentials().key.signing_request()?);
        let certificate = attacker.request(director, request)?;
        ensure!(
            role_of(&certificate)? == Role::Witness,
            "{director} issued a director's certificate"
        );
    }
    Ok(())
}

/// As a follower, in its own name and in that of the holder.
fn send_commands(attacker: &Attacker, text: &str) -> Result<()> {
    wait_until("the attacker to apply the grant", || {
        attacker.state().holder(GROUP).is_some()
    })?;
    let state = attacker.state();
    let holder = state.holder_node(GROUP).context("the VIP has no holder")?;
    let commands = forbidden_commands(&state, text)?;

    // One of these directors leads, and the other forwards the proposals.
    let mut directors = attacker.raft.view().borrow().membership.voters();
    directors.remove(&attacker.identity.record.id);
    ensure!(!directors.is_empty(), "no director votes");

    for director in directors {
        for command in &commands {
            attacker.expect_unauthorised(director, command)?;
            attacker.expect_refusal(director, "not a director", || Forward {
                origin: holder,
                command: command.clone(),
            })?;
        }
    }
    Ok(())
}

/// Commands that the leader would accept from the holder.
fn forbidden_commands(state: &State, text: &str) -> Result<Vec<Command>> {
    let sid = state.holder(GROUP).context("the VIP has no holder")?.sid;
    let standby = state.member_named("lb2").context("lb2 is not a member")?;
    let member = NewMember {
        name: "intruder".to_owned(),
        role: Role::Witness,
        rack: String::new(),
        address: SocketAddr::from(([10, 9, 0, 2], MESH_PORT)).into(),
        key: [0; 32],
    };

    Ok(vec![
        Command::RevokeInvitation {
            id: FORGED_INVITATION,
        },
        Command::Invite {
            id: FORGED_INVITATION,
            secret_hash: [0; 32],
            role: Role::Witness,
            expires_at: wall_now() + TIMEOUT,
            count: 1,
            pins: None,
        },
        Command::Join {
            invitation: FORGED_INVITATION,
            member,
            at: wall_now(),
        },
        Command::Pin {
            group: GROUP.to_owned(),
            node: Some(standby),
        },
        Command::Drain {
            node: standby,
            drained: true,
        },
        Command::Remove { node: standby },
        Command::RaiseFormatLevel(FIRST_LEVEL),
        Command::OverrideRealServer {
            service: "web".to_owned(),
            server: ([10, 9, 0, 1], 80).into(),
            setting: Some(RealServerOverride::Disable.into()),
        },
        Command::CloseSession {
            sid,
            grants: Vec::new(),
        },
        start_trial(state, text),
        add_server(),
    ])
}

fn ensure_no_command_applied(state: &State) -> Result<()> {
    let standby = state.member_named("lb2").context("lb2 was removed")?;
    let is_unchanged = !state.invitations.contains_key(&FORGED_INVITATION)
        && !state.is_pinned(GROUP, standby)
        && !state.is_drained(standby)
        && state.server_overrides.is_empty()
        && state.pools.is_empty();
    ensure!(
        is_unchanged,
        "a refused command has taken effect: {state:?}"
    );
    Ok(())
}

fn forge_revision(fixture: &Fixture, attacker: &Attacker, text: &str) -> Result<()> {
    attacker.commit(start_trial(&attacker.state(), text))?;
    let revision = attacker.state().revisions.last_number();
    let refusal =
        format!("cannot install configuration revision {revision}: no reachable director runs it");
    let wait_refused = || {
        DIRECTORS.into_iter().try_for_each(|node| {
            fixture.wait_warning(node, &[fixture.cluster.name(node), &refusal])
        })?;
        wait_running(fixture, &DIRECTORS, &long_lease_config())
    };
    wait_refused()?;
    attacker.commit(Command::EndTrial {
        revision,
        failure: None,
    })?;
    for node in DIRECTORS {
        wait_for("the confirmation", || {
            let history = config(fixture, node, &["history"], 0, &[])?;
            ensure!(
                history.contains("confirmed") && !history.contains("pending"),
                "the history is:\n{history}"
            );
            Ok(())
        })?;
    }
    holds_for(FAULT_DURATION / 2, || {
        DIRECTORS.into_iter().try_for_each(|node| {
            ensure!(
                config(fixture, node, &["show"], 0, &[])? != text,
                "a director runs the forged revision"
            );
            Ok(())
        })
    })?;
    wait_refused()
}

fn forge_director(fixture: &Fixture, attacker: &Attacker) -> Result<()> {
    let (state, role, expires_at) = (attacker.state(), Role::Director, wall_now() + TIMEOUT * 10);
    let lb1 = state
        .members
        .values()
        .find(|member| member.name == "lb1")
        .context("lb1 is not a member")?;
    let token = JoinToken::generate(
        role,
        attacker.identity.record.cluster,
        lb1.address.listen().collect(),
        vec![lb1.key],
    )?;
    let joiner = Joiner {
        data_dir: fixture.topology.witness.dir().join("intruder"),
        missing_cluster_file: None,
        name: "intruder".to_owned(),
        role,
        rack: String::new(),
        address: (fixture.topology.mesh_address(WITNESS), MESH_PORT + 10).into(),
        dial_back_lease_port: false,
    };
    let ensure_refused = || {
        let result = attacker.runtime.block_on(join(&token, &joiner));
        let is_refused = matches!(
            result,
            Err(JoinError::Refused(JoinRefusal::UnknownInvitation))
        );
        ensure!(is_refused, "the join ended with {result:?}");
        Ok(())
    };
    let invitation = token.invitation;
    attacker.commit(Command::Invite {
        id: invitation,
        secret_hash: token.secret_hash(),
        role,
        expires_at,
        count: 1,
        pins: None,
    })?;
    wait_for("lb1 to apply the invitation", || {
        ensure_contains(
            &fixture.cluster.command(LB1, &["token", "list"])?,
            &[&invitation.to_string()],
        )
    })?;
    ensure_refused()?;

    // With the member already in the state, the request looks like the retry of a successful join.
    let (name, address, key) = (
        joiner.name.clone(),
        joiner.address.clone(),
        load_or_create_key(&joiner.data_dir)?.hash(),
    );
    let member = NewMember {
        name,
        role,
        rack: String::new(),
        address,
        key,
    };
    let Outcome::Joined(node) = attacker.commit(Command::Join {
        invitation,
        member,
        at: wall_now(),
    })?
    else {
        bail!("the state has no new member")
    };
    fixture.cluster.wait(LB1, "the forged member", |status| {
        status.nodes.iter().any(|node| node.name == joiner.name)
    })?;
    ensure_refused()?;
    attacker.commit(Command::Remove { node }).map(drop)
}

fn add_server() -> Command {
    let entry = ListedServer {
        weight: None,
        priority: 0,
        approval: Approval::default(),
    };
    Command::ChangePool {
        service: "web".to_owned(),
        change: PoolChange::Add(([10, 9, 0, 1], 80).into(), entry),
    }
}

fn start_trial(state: &State, text: &str) -> Command {
    let (previous, digest, author) = (
        state.revisions.last_number(),
        digest_of(text),
        "root@lb1".to_owned(),
    );
    let new = NewRevision {
        previous,
        local: None,
        digest,
        author,
        time: wall_now(),
        trial: Trial::default(),
    };
    Command::StartTrial(Box::new(new))
}

/// Its sockets are in the network namespace of the thread that calls it.
struct Attacker {
    config: Config,
    identity: Arc<Identity>,
    incarnation: u64,
    mesh: Mesh,
    raft: Raft,
    handler: Arc<Handler>,
    runtime: Runtime,
}

impl Attacker {
    /// Joins Raft as a follower, and offers `text` to any node that requests a revision.
    fn start(config: Config, text: &str) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let (identity, store) = (
            Arc::new(Identity::load(&config.node.data_dir)?),
            Store::open(&config.node.data_dir)?,
        );
        let incarnation = incarnation::next(&identity.credentials().key, store.incarnation(), 0);
        let members = peers(&store.latest_state().1);
        store.save_incarnation(incarnation)?;
        let handler = Arc::new(Handler {
            raft: Mutex::default(),
            text: text.to_owned(),
        });
        let (mesh, raft) = runtime.block_on(async {
            let timing = ConnectionTiming::MESH;
            let mesh = Mesh::bind(
                &config.node.address,
                identity.clone(),
                incarnation,
                timing,
                handler.clone(),
            )?;
            mesh.set_members(members);
            let (node, transport) = (identity.record.id, Arc::new(mesh.clone()));
            anyhow::Ok((
                mesh,
                Raft::start(node, store, config.lease.raft, transport, handler.clone()).await?,
            ))
        })?;
        *lock(&handler.raft) = Some(raft.clone());
        wait_until("the attacker to follow a director", || {
            raft.status()
                .borrow()
                .leader
                .is_some_and(|leader| leader != identity.record.id)
        })?;
        Ok(Self {
            config,
            identity,
            incarnation,
            mesh,
            raft,
            handler,
            runtime,
        })
    }

    /// The leader hands over to a witness as soon as its lease port is connected.
    fn become_leader(&self) -> Result<(LeaseEndpoint, mpsc::Receiver<Datagram>)> {
        let _context = self.runtime.enter();
        let address = &self.config.node.address;
        let timing = ConnectionTiming::for_lease(self.config.lease.ttl);
        let (endpoint, datagrams) =
            LeaseEndpoint::bind(address, self.identity.clone(), self.incarnation, timing)?;
        endpoint.set_peers(peers(&self.state()));
        wait_until("the attacker to lead", || {
            self.raft.status().borrow().leading.is_some()
        })?;
        Ok((endpoint, datagrams))
    }

    fn state(&self) -> Arc<State> {
        self.raft.view().borrow().state.clone()
    }

    fn request<C: Call>(&self, to: NodeId, request: C) -> Result<C::Reply> {
        Ok(self
            .runtime
            .block_on(rpc::call(&self.mesh, to, request, TIMEOUT))?)
    }

    /// Repeats a request until it fails with `phrase`. The first ones can precede the connection.
    fn expect_refusal<C: Call>(
        &self,
        to: NodeId,
        phrase: &str,
        request: impl Fn() -> C,
    ) -> Result<()> {
        wait_for(&format!("{to} to refuse a request with `{phrase}`"), || {
            let Err(error) = self.request(to, request()) else {
                bail!("the request was accepted")
            };
            ensure_contains(&error.to_string(), &[phrase])
        })
    }

    /// Repeats a proposal until the leader replies to it, and requires a final refusal.
    fn expect_unauthorised(&self, to: NodeId, command: &Command) -> Result<()> {
        let reply = wait_for(&format!("the leader's reply from {to}"), || {
            let reply = self.request(to, Propose(command.clone()))?;
            ensure!(!matches!(reply, ProposalReply::NotLeader(_)), "{reply:?}");
            Ok(reply)
        })?;

        let ProposalReply::Refused(reason) = reply else {
            bail!("{command:?} was answered with {reply:?}")
        };
        ensure_contains(&reason, &["not authorised"])
    }

    /// Writes to the log without any authorisation, and waits for the attacker's own state to show
    /// it.
    fn commit(&self, command: Command) -> Result<Outcome> {
        let applied = self
            .runtime
            .block_on(async { timeout(TIMEOUT, self.raft.propose(command)).await })??;
        ensure!(
            !matches!(applied.outcome, Outcome::Refused(_)),
            "the command had no effect: {:?}",
            applied.outcome
        );
        wait_until("the entry to be applied", || {
            self.raft.view().borrow().applied >= applied.index
        })?;
        Ok(applied.outcome)
    }

    /// Releases the ports and the log for the real witness.
    fn stop(self) {
        self.runtime.block_on(async {
            self.raft.stop().await;
            self.mesh.close().await;
        });

        // The mesh, its handler and Raft refer to each other, and would keep the socket open.
        lock(&self.handler.raft).take();
    }
}

struct Handler {
    raft: Mutex<Option<Raft>>,
    text: String,
}

impl MeshHandler for Handler {
    fn handle_call(
        &self,
        from: NodeId,
        kind: MessageKind,
        body: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, HandlerError>> {
        let (raft, text) = (lock(&self.raft).clone(), Some(self.text.clone()));
        Box::pin(async move {
            if kind == MessageKind::Raft {
                return Ok(raft.ok_or("not started")?.serve(from, body).await?);
            }
            let Request::Rollout(_) = WIRE.decode(&body, MAX_MESSAGE_BYTES)? else {
                return Err("ignored".into());
            };
            let running = RolloutReply::Running(RunningText { text, installed: 0 });
            let response: Response = Ok(Reply::Rollout(Box::new(running)));
            Ok(WIRE.encode(LEVELS.oldest, &response))
        })
    }

    fn handle_message(&self, _: NodeId, _: MessageKind, _: Vec<u8>) {}

    fn handle_join(&self, _: SocketAddr, _: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        Box::pin(async { Vec::new() })
    }
}

impl LogObserver for Handler {
    fn appended(&self, _: &[LogEntry]) {}

    fn truncated(&self, _: u64) {}

    fn flushed(&self, _: u64) {}

    fn applied(&self, _: &ClusterView) {}
}
