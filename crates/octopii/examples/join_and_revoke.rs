//! Manages the nodes of a cluster with its own authority. `cargo run --example join_and_revoke`
//!
//! - A node joins with a token.
//! - A handler checks the role of the calling node.
//! - A running node replaces its key.
//! - A revoked node loses its access.

use std::error::Error;
use std::time::Duration;

use octopii::identity::{ClusterAuthority, PeerRole, RevocationSubject, TokenRequest};
use octopii::rpc::{Context, Router};
use octopii::{Client, Code, Config, IdentitySource, OctopiiNode, OctopiiRuntime, Status};

fn main() -> Result<(), Box<dyn Error>> {
    let home = tempfile::tempdir()?;
    // Same as `octopii cluster init`. The file permits the admission of nodes, so it has mode 0600.
    // Store it on one well-guarded machine.
    let authority = ClusterAuthority::generate()?;
    let file = home.path().join("authority.pem");
    octopii::vfs::create_file_durable(
        &octopii::vfs::RealVfs,
        &file,
        authority.to_pem().as_bytes(),
    )?;

    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        // This node issues certificates, beginning with its own. Its handler serves only members.
        let mut router = Router::new();
        router.register("whoami", |context: Context, (): ()| async move {
            match context.peer.role {
                PeerRole::Member => Ok(context.peer.node_id),
                role => Err(Status::new(
                    Code::PermissionDenied,
                    format!("the role {role} is not permitted"),
                )),
            }
        });
        let issuing = Config {
            authority: Some(file),
            node_id: Some(1),
            consensus: false,
            ..Config::new(home.path().join("issuing"))
        };
        let issuing = OctopiiNode::builder(issuing).router(router).start(&runtime).await?;

        // An operator creates a token, as `octopii token create` does.
        let operator = authority.issue_as(1 << 61, PeerRole::Operator)?;
        let operator =
            Client::new(&runtime, &operator, vec![issuing.local_addr()], Duration::from_secs(5))?;
        let request = TokenRequest {
            role: PeerRole::Member.to_string(),
            lifetime_secs: 600,
            node_id: None,
            addresses: vec![issuing.local_addr().to_string()],
        };
        let token = operator.create_token(&request).await?;

        // A node joins with the token, as `octopii node --join FILE` does. Its private key never
        // leaves the node.
        let joining = Config {
            identity: IdentitySource::Token(token.expose().parse()?),
            consensus: false,
            ..Config::new(home.path().join("joining"))
        };
        let joined = OctopiiNode::start(joining, &runtime).await?;
        let peer = joined.peer(issuing.local_addr());
        let seen: u64 = peer.call("whoami", &(), Duration::from_secs(5)).await?;
        assert_eq!(seen, joined.node_id());
        println!("node {seen} has joined, and its certificate identifies it");

        // The running node replaces its key, and its old certificate is revoked.
        let old = joined.identity().hash();
        let new = joined.rotate_identity(Some(issuing.local_addr().into())).await?;
        issuing.revoke(&authority.revoke(RevocationSubject::Certificate(old), 0)?).await?;
        let seen = ask(&peer).await?;
        println!("node {seen} now uses certificate {new}");

        // The node itself is revoked.
        issuing.revoke(&authority.revoke(RevocationSubject::Node(seen), 0)?).await?;
        let refused = ask(&peer).await.expect_err("the node is revoked");
        println!("node {seen} is refused: {}", refused.message);

        operator.close().await;
        joined.shutdown().await;
        issuing.shutdown().await;
        Ok(())
    })
}

/// Repeats the call if the connection was closed during the first attempt. The next connection uses
/// the current certificate.
async fn ask(peer: &octopii::Peer) -> Result<u64, Status> {
    match peer.call("whoami", &(), Duration::from_secs(5)).await {
        Err(_) => peer.call("whoami", &(), Duration::from_secs(5)).await,
        answered => answered,
    }
}
