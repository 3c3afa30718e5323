//! The join protocol between a real client and server.

use super::*;
use crate::join::*;
use crate::pki::authority::KeyHash;
use crate::pki::identity::{IdentityError, peers, read_members};
use hamesh_model::digest::sha256;
use hamesh_state::codec::{LEVELS, LevelRange};
use hamesh_state::command::{Command, InvitationId, Leadership, NewMember, Outcome, WallTime};
use hamesh_state::state::State;
use std::assert_matches;
use std::path::Path;
use std::sync::OnceLock;

const CLUSTER_TOML: &str = "[lease]\nprofile = \"default\"\n";

/// A single-node cluster without Raft.
struct FakeRegistrar {
    authority: Arc<Authority>,
    mesh: OnceLock<Mesh>,
    state: Mutex<FakeState>,
}

struct FakeState {
    replicated: State,
    clock_ahead: Duration,
    /// Simulates a lost response: the join is applied, but the client cannot decode the result.
    corrupt_responses: bool,
}

impl FakeRegistrar {
    fn new(authority: Arc<Authority>) -> Arc<Self> {
        let state = FakeState {
            replicated: State::default(),
            clock_ahead: Duration::ZERO,
            corrupt_responses: false,
        };
        Arc::new(Self {
            authority,
            mesh: OnceLock::new(),
            state: Mutex::new(state),
        })
    }

    fn apply(&self, command: &Command) -> Outcome {
        self.state
            .lock()
            .unwrap()
            .replicated
            .apply(1, Leadership::default(), command)
    }

    /// The number of members besides the first.
    fn joined(&self) -> usize {
        self.state().members.len() - 1
    }
}

fn director(name: &str, address: SocketAddr, key: KeyHash) -> NewMember {
    NewMember {
        name: name.into(),
        role: Role::Director,
        rack: "r1".into(),
        address: address.into(),
        key,
    }
}

impl Registrar for FakeRegistrar {
    fn state(&self) -> Arc<State> {
        Arc::new(self.state.lock().unwrap().replicated.clone())
    }

    fn is_running(&self, node: NodeId) -> bool {
        node == NodeId(1)
    }

    fn explain_lost_quorum(&self) -> Option<String> {
        None
    }

    fn now(&self) -> WallTime {
        wall_now() + self.state.lock().unwrap().clock_ahead
    }

    fn dial_back(
        &self,
        link: usize,
        address: SocketAddr,
        key: KeyHash,
    ) -> BoxFuture<'_, Result<(), ConnectError>> {
        Box::pin(async move { self.mesh.get().unwrap().dial_back(link, address, key).await })
    }

    fn propose(
        &self,
        id: InvitationId,
        member: NewMember,
        at: WallTime,
    ) -> BoxFuture<'_, Result<NodeId, HandlerError>> {
        let outcome = self.apply(&Command::Join {
            invitation: id,
            member,
            at,
        });
        let Outcome::Joined(node) = outcome else {
            panic!("{outcome:?}")
        };
        Box::pin(std::future::ready(Ok(node)))
    }

    fn authority(&self) -> Result<Arc<Authority>, HandlerError> {
        Ok(self.authority.clone())
    }

    fn cluster_file(&self) -> BoxFuture<'_, FileCopy> {
        Box::pin(async { cluster_file() })
    }
}

fn cluster_file() -> FileCopy {
    FileCopy {
        text: CLUSTER_TOML.into(),
        mode: 0o400,
    }
}

/// Joins and installs the identity, as `hamesh join` does.
async fn join(token: &JoinToken, joiner: &Joiner) -> Result<Joined, JoinError> {
    let joined = crate::join::join(token, joiner).await?;
    joined.install(&joiner.data_dir)?;
    Ok(joined)
}

struct JoinHandler(Arc<FakeRegistrar>);

impl MeshHandler for JoinHandler {
    fn handle_call(
        &self,
        _: NodeId,
        _: MessageKind,
        body: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, HandlerError>> {
        Box::pin(std::future::ready(Ok(body)))
    }

    fn handle_message(&self, _: NodeId, _: MessageKind, _: Vec<u8>) {}

    fn handle_join(&self, _: SocketAddr, body: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        let registrar = self.0.clone();
        Box::pin(async move {
            let response = handle_request(&body, &*registrar).await;
            let corrupt = registrar.state.lock().unwrap().corrupt_responses;
            if corrupt && registrar.joined() > 0 {
                b"?".to_vec()
            } else {
                response
            }
        })
    }
}

/// One running member, and a directory for joining nodes.
struct Fixture {
    registrar: Arc<FakeRegistrar>,
    mesh: Mesh,
    listen: SocketAddr,
    cluster: ClusterId,
    key: KeyHash,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new(id: u128) -> Self {
        Self::with_reported_cluster_id(id, None)
    }

    /// Starts a member whose responses contain the cluster ID `other`, if given.
    fn with_reported_cluster_id(id: u128, other: Option<ClusterId>) -> Self {
        let cluster = TestCluster::new(id, 1);
        let key = cluster.members[&NodeId(1)].key;
        let identity = cluster.identities[&NodeId(1)].clone();
        let listen = cluster.address(1);
        let registrar = FakeRegistrar::new(Arc::new(cluster.authority));
        registrar.apply(&Command::Bootstrap {
            cluster: other.unwrap_or(cluster.id),
            name: "edge".into(),
            epoch: cluster.epoch,
            first_member: director("lb1", listen, key),
            tie_breaker: None,
        });
        let mesh = Mesh::bind(
            &listen.into(),
            identity,
            1,
            TEST_TIMING,
            Arc::new(JoinHandler(registrar.clone())),
        )
        .unwrap();
        mesh.set_members(cluster.members);
        assert!(registrar.mesh.set(mesh.clone()).is_ok());
        Self {
            registrar,
            mesh,
            listen,
            cluster: cluster.id,
            key,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    fn random_token(&self, role: Role) -> JoinToken {
        JoinToken::generate(role, self.cluster, vec![self.listen], vec![self.key]).unwrap()
    }

    fn invite(&self, role: Role) -> JoinToken {
        let (token, expires_at) = (
            self.random_token(role),
            wall_now() + Duration::from_hours(1),
        );
        let authority = &self.registrar.authority;
        let secret = authority.director_secret(token.invitation, expires_at, token.secret);
        self.commit(JoinToken { secret, ..token }, expires_at)
    }

    fn commit(&self, token: JoinToken, expires_at: WallTime) -> JoinToken {
        let (id, secret_hash, role) = (token.invitation, token.secret_hash(), token.role);
        self.registrar.apply(&Command::Invite {
            id,
            secret_hash,
            role,
            expires_at,
            count: 1,
            pins: None,
        });
        JoinToken {
            config_hash: Some(sha256(CLUSTER_TOML.as_bytes())),
            ..token
        }
    }

    fn joiner(&self, name: &str) -> Joiner {
        Joiner {
            data_dir: self.dir.path().join(name),
            missing_cluster_file: Some(self.dir.path().join(format!("{name}.cluster.toml"))),
            name: name.into(),
            role: Role::Director,
            rack: "r1".into(),
            address: address().into(),
            dial_back_lease_port: true,
        }
    }

    /// Asserts that the join fails and changes nothing on either side. Returns the error message.
    async fn assert_join_fails(&self, token: &JoinToken, joiner: &Joiner) -> String {
        let joined = self.registrar.joined();
        let message = join(token, joiner).await.unwrap_err().to_string();
        assert_eq!(self.registrar.joined(), joined, "{message}");
        assert_matches!(
            Identity::load(&joiner.data_dir),
            Err(IdentityError::NotAMember(_)),
            "{message}"
        );
        let left: Vec<String> = files(&joiner.data_dir);
        assert!(
            left.iter().all(|name| name == "node.key"),
            "{message}: {left:?}"
        );
        println!("{message}");
        message
    }

    async fn close(self) {
        self.mesh.close().await;
    }
}

fn files(dir: &Path) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return Vec::new();
    };
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

#[tokio::test]
async fn only_the_key_of_a_former_member_is_reported_as_removed() {
    let fixture = Fixture::new(29);
    let mut joiner = fixture.joiner("lb2");
    let used = fixture.invite(Role::Director);
    let node = join(&used, &joiner).await.unwrap().record.id;
    let key = Identity::load(&joiner.data_dir)
        .unwrap()
        .credentials()
        .key
        .clone();

    let unused = fixture.invite(Role::Director);
    assert!(!was_removed(&used, &joiner, &key).await);
    assert!(!was_removed(&unused, &joiner, &key).await);

    joiner.name = "an invalid name".into();
    assert!(!was_removed(&unused, &joiner, &key).await);

    joiner.name = "lb2".into();
    fixture.registrar.apply(&Command::Remove { node });
    let token = fixture.invite(Role::Director);
    assert!(was_removed(&token, &joiner, &key).await);
    fixture.close().await;
}

#[tokio::test]
async fn joined_node_connects_to_mesh() {
    let fixture = Fixture::new(30);
    let joiner = fixture.joiner("lb2");
    let token = fixture.invite(Role::Director);
    let joined = join(&JoinToken::parse(&token.encode()).unwrap(), &joiner)
        .await
        .unwrap();
    assert_eq!(joined.record.id, NodeId(2));
    assert_eq!(joined.cluster_file, Some(cluster_file()));
    let identity = Identity::load(&joiner.data_dir).unwrap();
    assert_eq!(identity.record, joined.record);
    assert!(
        identity.credentials().authority.is_some(),
        "a director receives the CA key"
    );
    assert_eq!(read_members(&joiner.data_dir).unwrap(), joined.members);
    assert_eq!(joined.members.len(), 2);
    let echo = Arc::new(Echo::default());
    let mesh = Mesh::bind(&joiner.address, Arc::new(identity), 1, TEST_TIMING, echo).unwrap();
    mesh.set_members(joined.members);
    fixture.mesh.set_members(peers(&fixture.registrar.state()));
    wait_for_peers(mesh.connectivity(), "connected", all_connected).await;
    let again = join(&token, &joiner).await.unwrap_err().to_string();
    assert!(
        again.contains("belongs to node lb2 of cluster edge"),
        "{again}"
    );
    mesh.close().await;
    fixture.close().await;
}

#[tokio::test]
async fn failed_join_reports_cause_and_changes_nothing() {
    let fixture = Fixture::new(32);
    let state =
        |change: &dyn Fn(&mut FakeState)| change(&mut fixture.registrar.state.lock().unwrap());
    let joiner = fixture.joiner("lb2");

    let unknown = fixture.random_token(Role::Director);
    assert!(
        fixture
            .assert_join_fails(&unknown, &joiner)
            .await
            .contains("does not recognise the token")
    );
    let wrong_secret = JoinToken {
        secret: [0; 32],
        ..fixture.invite(Role::Director)
    };
    assert!(
        fixture
            .assert_join_fails(&wrong_secret, &joiner)
            .await
            .contains("does not recognise the token"),
        "valid ID, wrong secret"
    );

    let expired = fixture.invite(Role::Director);
    let ended = wall_now() - Duration::from_secs(750);
    state(&|state| {
        state
            .replicated
            .invitations
            .get_mut(&expired.invitation)
            .unwrap()
            .expires_at = ended;
    });
    assert!(
        fixture
            .assert_join_fails(&expired, &joiner)
            .await
            .contains("expired 12m 3")
    );

    let used = fixture.invite(Role::Director);
    let member = director("lb7", address(), [1; 32]);
    fixture.registrar.apply(&Command::Join {
        invitation: used.invitation,
        member,
        at: wall_now(),
    });
    assert!(
        fixture
            .assert_join_fails(&used, &joiner)
            .await
            .contains("already used by lb7")
    );

    let witness = fixture.invite(Role::Witness);
    assert!(
        fixture
            .assert_join_fails(&witness, &joiner)
            .await
            .contains("for a witness, but this node is a director")
    );
    let relabeled = JoinToken {
        role: Role::Director,
        ..witness
    };
    assert!(
        fixture
            .assert_join_fails(&relabeled, &joiner)
            .await
            .contains("for a witness"),
        "the cluster also checks the role"
    );

    let good = fixture.invite(Role::Director);
    let duplicate_name = Joiner {
        name: "lb1".into(),
        ..joiner.clone()
    };
    assert!(
        fixture
            .assert_join_fails(&good, &duplicate_name)
            .await
            .contains("the name lb1 belongs to the member at")
    );
    let other_role = Joiner {
        role: Role::Witness,
        ..duplicate_name
    };
    let error = fixture
        .assert_join_fails(&fixture.invite(Role::Witness), &other_role)
        .await;
    assert!(
        error.contains("the name lb1 belongs to a director"),
        "{error}"
    );
    let invalid_name = Joiner {
        name: "lb 2".into(),
        ..joiner.clone()
    };
    assert!(
        fixture
            .assert_join_fails(&good, &invalid_name)
            .await
            .contains("1 to 63 letters")
    );
    let taken = Joiner {
        address: fixture.listen.into(),
        ..joiner.clone()
    };
    assert!(
        fixture
            .assert_join_fails(&good, &taken)
            .await
            .contains("cannot listen on")
    );

    state(&|state| state.clock_ahead = Duration::from_secs(552));
    assert!(
        fixture
            .assert_join_fails(&good, &joiner)
            .await
            .contains("9m 12s behind the cluster's (limit 30s)")
    );
    state(&|state| state.clock_ahead = Duration::ZERO);

    let unreachable = JoinToken {
        addresses: vec![address()],
        ..good.clone()
    };
    assert!(
        fixture
            .assert_join_fails(&unreachable, &joiner)
            .await
            .contains(&format!(
                "cannot reach {}: nothing listens on its port",
                unreachable.addresses[0]
            ))
    );

    join(&good, &joiner)
        .await
        .expect("the token is still unused");
    fixture.close().await;
}

#[tokio::test]
async fn token_is_not_sent_to_impostor_with_the_ca_key() {
    let fixture = Fixture::new(33);
    let (authority, key) = (
        &fixture.registrar.authority,
        PrivateKey::generate().unwrap(),
    );
    let certificate = authority.sign_own(&key, NodeId(1), Role::Director).unwrap();
    let credentials = Credentials::new(
        fixture.cluster,
        key,
        certificate,
        authority.certificate().clone(),
        None,
    )
    .unwrap();
    let record = TestCluster::new(33, 1).identities[&NodeId(1)]
        .record
        .clone();
    let (listen, echo) = (address(), Arc::new(Echo::default()));
    let impostor = Mesh::bind(
        &listen.into(),
        Arc::new(Identity::new(record, credentials)),
        1,
        TEST_TIMING,
        echo.clone(),
    )
    .unwrap();
    let joiner = fixture.joiner("lb2");
    let token = fixture.invite(Role::Director);
    let misled = JoinToken {
        addresses: vec![listen],
        ..token.clone()
    };
    let message = fixture.assert_join_fails(&misled, &joiner).await;
    assert!(
        message.contains("does not match the token") && message.contains("was not sent"),
        "{message}"
    );

    let with_alternative = JoinToken {
        addresses: vec![listen, fixture.listen],
        ..token
    };
    join(&with_alternative, &joiner)
        .await
        .expect("the next director has a key from the token");
    assert!(echo.received_nothing());
    impostor.close().await;
    fixture.close().await;
}

#[tokio::test]
async fn response_for_other_cluster_is_rejected() {
    let fixture = Fixture::with_reported_cluster_id(37, Some(ClusterId(5)));
    let joiner = fixture.joiner("lb2");
    let error = join(&fixture.invite(Role::Director), &joiner)
        .await
        .unwrap_err();
    assert_matches!(error, JoinError::WrongCluster { .. }, "{error}");
    assert_eq!(files(&joiner.data_dir), ["node.key"]);
    fixture.close().await;
}

#[tokio::test]
async fn unreachable_or_incompatible_joiner_is_refused() {
    let fixture = Fixture::new(34);
    let token = fixture.invite(Role::Director);
    let joiner = fixture.joiner("lb2");
    // The joiner's address is either silent or leads to another host, as it could behind NAT.
    let other = PrivateKey::generate().unwrap();
    let request = |listen: SocketAddr| JoinRequest {
        levels: LEVELS,
        invitation: token.invitation,
        secret: token.secret,
        csr: PrivateKey::generate().unwrap().signing_request().unwrap(),
        name: joiner.name.clone(),
        role: Role::Director,
        rack: "r1".into(),
        address: listen.into(),
        dial_back_lease_port: false,
        wall: wall_now(),
        step: JoinStep::Admit,
    };
    let silent = address();
    let transport = quic::transport_config(&TEST_TIMING).unwrap();
    let server = tls::joiner_server(&other, tls::ALPN_DIAL_BACK, transport).unwrap();
    let wrong = quinn::Endpoint::server(server, address()).unwrap();
    let accepting = wrong.clone();
    tokio::spawn(async move {
        while let Some(incoming) = accepting.accept().await {
            assert!(incoming.await.is_err(), "the member aborts the handshake");
        }
    });
    for (listen, expected) in [
        (silent, "timed out"),
        (wrong.local_addr().unwrap(), "UnknownIssuer"),
    ] {
        let response = admit(&request(listen), &*fixture.registrar).await;
        let JoinResponse::Refused(JoinRefusal::JoinerUnreachable { address, reason }) = response
        else {
            panic!("{response:?}")
        };
        assert_eq!(address, listen);
        assert!(reason.contains(expected), "{reason}");
    }
    let supported = LevelRange {
        oldest: LEVELS.newest + 1,
        newest: LEVELS.newest + 1,
    };
    let response = admit(
        &JoinRequest {
            levels: supported,
            ..request(silent)
        },
        &*fixture.registrar,
    )
    .await;
    assert_matches!(
        response,
        JoinResponse::Refused(JoinRefusal::UnsupportedLevel { .. })
    );
    assert_eq!(fixture.registrar.joined(), 0);
    wrong.close(0u32.into(), b"");
    fixture.close().await;
}

#[tokio::test]
async fn retry_after_lost_response_keeps_node_id() {
    let fixture = Fixture::new(35);
    let joiner = fixture.joiner("lb2");
    let token = fixture.invite(Role::Director);
    fixture.registrar.state.lock().unwrap().corrupt_responses = true;
    let lost = join(&token, &joiner).await.unwrap_err();
    assert_matches!(lost, JoinError::ResponseLost { .. }, "{lost}");
    assert!(
        lost.to_string().contains("run the same command again"),
        "{lost}"
    );
    assert_eq!(fixture.registrar.joined(), 1);
    fixture.registrar.state.lock().unwrap().corrupt_responses = false;
    assert_eq!(join(&token, &joiner).await.unwrap().record.id, NodeId(2));
    assert_eq!(fixture.registrar.joined(), 1);
    let other_joiner = fixture.joiner("lb3");
    assert!(
        fixture
            .assert_join_fails(&token, &other_joiner)
            .await
            .contains("already used by lb2")
    );
    fixture.close().await;
}

#[tokio::test]
async fn invitation_without_the_ca_key_admits_only_a_witness() {
    let fixture = Fixture::new(36);
    let expires_at = wall_now() + Duration::from_hours(1);
    let forge = |role| fixture.commit(fixture.random_token(role), expires_at);
    let director = fixture.joiner("lb2");
    assert!(
        fixture
            .assert_join_fails(&forge(Role::Director), &director)
            .await
            .contains("does not recognise")
    );

    let extended = fixture.invite(Role::Director);
    fixture.registrar.apply(&Command::RevokeInvitation {
        id: extended.invitation,
    });
    assert!(
        fixture
            .assert_join_fails(&extended, &director)
            .await
            .contains("may have been revoked")
    );
    let extended = fixture.commit(extended, expires_at * 2);
    assert!(
        fixture
            .assert_join_fails(&extended, &director)
            .await
            .contains("does not recognise")
    );

    let witness = Joiner {
        role: Role::Witness,
        ..fixture.joiner("witness")
    };
    join(&forge(Role::Witness), &witness).await.unwrap();
    assert!(!witness.data_dir.join("ca.key").exists());
    fixture.close().await;
}

#[tokio::test]
async fn ca_key_with_id_and_expiry_does_not_yield_a_token() {
    let fixture = Fixture::new(64);
    let joiner = fixture.joiner("lb2");
    let token = fixture.invite(Role::Director);
    let expires_at = fixture.registrar.state().invitations[&token.invitation].expires_at;

    let authority = &fixture.registrar.authority;
    let guess = fixture.random_token(Role::Director).secret;
    let forged = JoinToken {
        secret: authority.director_secret(token.invitation, expires_at, guess),
        ..token.clone()
    };
    assert_ne!(forged.secret, token.secret);

    let error = fixture.assert_join_fails(&forged, &joiner).await;
    assert!(error.contains("does not recognise"), "{error}");

    join(&token, &joiner).await.unwrap();
    fixture.close().await;
}

#[tokio::test]
async fn secret_with_changed_random_part_admits_no_director() {
    let fixture = Fixture::new(65);
    let mut token = fixture.invite(Role::Director);
    let id = token.invitation;
    let expires_at = fixture.registrar.state().invitations[&id].expires_at;

    // A leading witness can replace the invitation, so that the hash matches.
    fixture.registrar.apply(&Command::RevokeInvitation { id });
    token.secret[0] ^= 1;
    let forged = fixture.commit(token, expires_at);

    let joiner = fixture.joiner("lb2");
    let error = fixture.assert_join_fails(&forged, &joiner).await;
    assert!(error.contains("does not recognise"), "{error}");
    fixture.close().await;
}

#[tokio::test]
async fn config_that_differs_from_the_token_fails_the_join() {
    let fixture = Fixture::new(38);
    let joiner = fixture.joiner("lb2");
    let token = JoinToken {
        config_hash: Some(sha256(b"# original")),
        ..fixture.invite(Role::Director)
    };
    assert!(
        fixture
            .assert_join_fails(&token, &joiner)
            .await
            .contains("copy the file from a director")
    );
    let with_own_file = Joiner {
        missing_cluster_file: None,
        ..joiner
    };
    let joined = join(&token, &with_own_file).await;
    assert_eq!(joined.expect("the token is unused").cluster_file, None);
    fixture.close().await;
}

#[tokio::test]
async fn token_without_hash_copies_no_config() {
    let fixture = Fixture::new(39);
    let joiner = fixture.joiner("lb2");
    let token = JoinToken {
        config_hash: None,
        ..fixture.invite(Role::Director)
    };
    assert_eq!(join(&token, &joiner).await.unwrap().cluster_file, None);
    fixture.close().await;
}
