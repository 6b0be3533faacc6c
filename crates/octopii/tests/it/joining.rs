//! Tests of joining with a token. An avoidable error must use up neither the token nor the data
//! directory.

use std::path::Path;

use octopii::identity::{
    ClusterAuthority, JoinClusterError, JoinToken, PeerRole, RevocationSubject, RevokeRequest,
    Rights, TokenRequest, TokenState,
};
use octopii::{
    Client, Code, Config, DataDirError, IdentitySource, OctopiiNode, OctopiiRuntime, StartError,
};
use octopii_testkit::{DEADLINE, eventually};
use octopii_transport::{Executor, NodeKey};
use tempfile::{TempDir, tempdir};

use crate::write_secret;

/// An issuing node and an operator's client.
struct IssuingCluster {
    home: TempDir,
    authority: ClusterAuthority,
    issuing: OctopiiNode,
    operator: Client,
}

impl IssuingCluster {
    async fn new(runtime: &OctopiiRuntime) -> Self {
        let home = tempdir().unwrap();
        let authority = ClusterAuthority::generate().unwrap();
        let file = home.path().join("authority.pem");
        write_secret(&file, &authority.to_pem());
        let config = Config {
            authority: Some(file),
            node_id: Some(1),
            consensus: false,
            ..Config::new(home.path().join("issuing"))
        };
        let issuing = OctopiiNode::start(config, runtime).await.unwrap();
        let operator = client(runtime, &authority, &issuing, PeerRole::Operator);
        Self { home, authority, issuing, operator }
    }

    fn request(&self, role: PeerRole) -> TokenRequest {
        TokenRequest {
            role: role.to_string(),
            lifetime_secs: 600,
            node_id: None,
            addresses: vec![self.issuing.local_addr().to_string()],
        }
    }

    async fn token(&self, role: PeerRole) -> JoinToken {
        self.operator.create_token(&self.request(role)).await.unwrap()
    }

    async fn state(&self, token: &JoinToken) -> TokenState {
        let id = token.verifier().short();
        self.operator.tokens().await.unwrap().iter().find(|t| t.id == id).unwrap().state
    }
}

fn client(
    runtime: &OctopiiRuntime,
    authority: &ClusterAuthority,
    node: &OctopiiNode,
    role: PeerRole,
) -> Client {
    let identity = authority.issue_as(1 << 61, role).unwrap();
    Client::new(runtime, &identity, vec![node.local_addr()], DEADLINE).unwrap()
}

fn joining(dir: &Path, token: &JoinToken, consensus: bool) -> Config {
    Config { identity: IdentitySource::Token(token.clone()), consensus, ..Config::new(dir) }
}

#[test]
fn wrong_role_costs_neither_token_nor_directory() {
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let cluster = IssuingCluster::new(&runtime).await;
        let dir = cluster.home.path().join("node");
        for role in [PeerRole::Client, PeerRole::Operator] {
            let token = cluster.token(role).await;
            let error = OctopiiNode::start(joining(&dir, &token, true), &runtime).await.unwrap_err();
            let told =
                matches!(&error, StartError::Join(JoinClusterError::RoleNotPermitted { role: r }) if *r == role);
            assert!(told, "{error}");
            assert_eq!(cluster.state(&token).await, TokenState::Waiting);
            assert!(!dir.join("identity.pem").exists());
        }
        let token = cluster.token(PeerRole::Member).await;
        // The initial members do not include this node.
        let mistaken = Config {
            node_id: Some(7),
            members: [(1, cluster.issuing.local_addr().into())].into(),
            ..joining(&dir, &token, true)
        };
        let error = OctopiiNode::start(mistaken, &runtime).await.unwrap_err();
        assert!(matches!(error, StartError::NotAMember(7)), "{error}");
        assert_eq!(cluster.state(&token).await, TokenState::Waiting);
        OctopiiNode::start(joining(&dir, &token, true), &runtime).await.unwrap();
        assert_eq!(cluster.state(&token).await, TokenState::Used);
        // Without consensus, every role is accepted.
        let token = cluster.token(PeerRole::Client).await;
        let dir = cluster.home.path().join("client");
        OctopiiNode::start(joining(&dir, &token, false), &runtime).await.unwrap();
    });
}

#[test]
fn directory_without_its_identity_accepts_no_other_node() {
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let cluster = IssuingCluster::new(&runtime).await;
        let dir = cluster.home.path().join("node");
        let token = cluster.token(PeerRole::Member).await;
        let node = OctopiiNode::start(joining(&dir, &token, false), &runtime).await.unwrap();
        node.shutdown().await;
        drop(node);
        let identity = dir.join("identity.pem");
        let lost = std::fs::read_to_string(&identity).unwrap();
        std::fs::remove_file(&identity).unwrap();
        let another = cluster.token(PeerRole::Member).await;
        let error = eventually("the directory is free", async || {
            match OctopiiNode::start(joining(&dir, &another, false), &runtime).await.unwrap_err() {
                StartError::Join(JoinClusterError::DataDir(DataDirError::Locked { .. })) => None,
                error => Some(error),
            }
        })
        .await;
        let told = matches!(
            error,
            StartError::Join(JoinClusterError::DataDir(DataDirError::IdentityLost { .. }))
        );
        assert!(told, "{error}");
        assert_eq!(cluster.state(&another).await, TokenState::Waiting);
        assert!(!identity.exists());
        // After a restore from a backup, the node starts and does not use the token.
        write_secret(&identity, &lost);
        OctopiiNode::start(joining(&dir, &another, false), &runtime).await.unwrap();
        assert_eq!(cluster.state(&another).await, TokenState::Waiting);
    });
}

/// An attacker with the key of a member cannot use the authority's key.
#[test]
fn only_operators_use_the_authority() {
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let cluster = IssuingCluster::new(&runtime).await;
        for role in [PeerRole::Member, PeerRole::Client] {
            let taken = client(&runtime, &cluster.authority, &cluster.issuing, role);
            let waiting = cluster.token(PeerRole::Member).await;
            let told = [
                taken.create_token(&cluster.request(PeerRole::Operator)).await.map(drop),
                taken.revoke_token(&waiting.verifier().short()).await.map(drop),
                taken.revoke(&RevokeRequest::Node(1)).await,
                taken
                    .revoke(&RevokeRequest::Certificate(
                        cluster.issuing.identity().hash().to_string(),
                    ))
                    .await,
            ];
            for outcome in told {
                assert_eq!(outcome.unwrap_err().code, Code::PermissionDenied);
            }
            assert_eq!(cluster.state(&waiting).await, TokenState::Waiting);
        }
        assert!(cluster.issuing.revocations().is_empty());
        // Any member may forward a revocation that the authority has signed.
        let signed = cluster.authority.revoke(RevocationSubject::Node(9), 5).unwrap();
        let member = client(&runtime, &cluster.authority, &cluster.issuing, PeerRole::Member);
        member.revoke(&RevokeRequest::Signed(signed.to_bytes().to_vec())).await.unwrap();
        cluster.operator.revoke(&RevokeRequest::Node(10)).await.unwrap();
        assert_eq!(cluster.issuing.revocations().len(), 2);
    });
}

#[test]
fn tokens_never_reuse_ids() {
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let cluster = IssuingCluster::new(&runtime).await;
        let ask = async |id| {
            let request = TokenRequest { node_id: Some(id), ..cluster.request(PeerRole::Member) };
            cluster.operator.create_token(&request).await.map(drop).map_err(|status| status.code)
        };
        cluster.operator.revoke(&RevokeRequest::Node(9)).await.unwrap();
        assert_eq!(ask(1).await, Err(Code::FailedPrecondition), "the id of the issuing node");
        assert_eq!(ask(9).await, Err(Code::FailedPrecondition), "a revoked id");
        assert_eq!(ask(5).await, Ok(()));
        assert_eq!(ask(5).await, Err(Code::FailedPrecondition), "the id of another token");
        // The issuing node chooses the id when it creates the token, and lists it.
        let token = cluster.token(PeerRole::Member).await;
        let told = cluster.operator.tokens().await.unwrap();
        let told = told.iter().find(|t| t.id == token.verifier().short()).unwrap().node_id;
        let node =
            OctopiiNode::start(joining(&cluster.home.path().join("n"), &token, false), &runtime)
                .await;
        assert_eq!(node.unwrap().node_id(), told);
    });
}

#[test]
fn only_a_client_with_an_end_gets_a_second_token() {
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let cluster = IssuingCluster::new(&runtime).await;
        let ask = async |id, role, rights: &Rights| {
            let request = TokenRequest { node_id: Some(id), ..cluster.request(role) };
            cluster.operator.create_token_with(&request, rights).await.map_err(|status| status.code)
        };
        let executor = Executor::new(tokio::runtime::Handle::current());
        let (all, ending) = (Rights::default(), Rights::default().until(4_000_000_000));
        let (client, operator, member) = (PeerRole::Client, PeerRole::Operator, PeerRole::Member);
        for (id, role, rights) in [
            (5, client, &ending),
            (6, client, &ending),
            (7, client, &all),
            (8, operator, &all),
            (9, member, &all),
        ] {
            let (token, key) = (ask(id, role, rights).await.unwrap(), NodeKey::generate().unwrap());
            octopii_transport::join(&executor, &token, key, DEADLINE).await.unwrap();
        }
        cluster.operator.revoke(&RevokeRequest::Node(6)).await.unwrap();
        ask(10, client, &ending).await.unwrap();
        for (id, role) in [
            (5, member),
            (5, operator),
            (6, client),
            (7, client),
            (8, client),
            (9, client),
            (10, client),
        ] {
            assert_eq!(
                ask(id, role, &all).await.map(drop),
                Err(Code::FailedPrecondition),
                "{role} {id}"
            );
        }
        ask(5, client, &ending).await.unwrap();
    });
}
