//! `octopii cluster rotate`.

use octopii::raft::Member;
use octopii::{Address, Client, Code, NodeId, Status};
use serde_json::json;

use crate::exit::{Failure, one_line};
use crate::output::{CommandLine, Output};

/// Renews the members with these `ids`, or else the nodes of the client. A failure does not stop
/// the others.
pub(super) async fn rotate(
    client: &Client,
    output: Output,
    issuer: Option<Address>,
    ids: &[NodeId],
) -> Result<(), Failure> {
    let mut failed = None;
    let mut report = |node: &Address, rotated: Result<String, Status>| match rotated {
        Ok(hash) => output.result(
            format_args!("{node} has a new key with the certificate {hash}"),
            &json!({ "addr": node.to_string(), "certificate": hash }),
        ),
        Err(status) => {
            let outcome =
                if status.code == Code::Aborted { "is not done" } else { "keeps its key" };
            output.line(format_args!("{node} {outcome}: {}", one_line(&status.message)));
            failed = Some(status);
        }
    };
    if ids.is_empty() {
        for node in client.nodes() {
            report(node, client.rotate_identity_of(node, issuer.clone()).await);
        }
    } else {
        for member in find_members(client, ids).await? {
            let rotating = async {
                client.rotate_identity_of(client.reach(&member).await?, issuer.clone()).await
            };
            report(&member.addr, rotating.await);
        }
    }
    failed.map_or(Ok(()), |status| Err(status.into()))
}

async fn find_members(client: &Client, ids: &[NodeId]) -> Result<Vec<Member>, Failure> {
    let members = client.members().await?;
    let find = |id: &NodeId| {
        members.iter().find(|member| member.id == *id).cloned().ok_or_else(|| {
            let status = CommandLine::new("cluster status").same_peers();
            Failure::failed(format!(
                "node {id} is not a member, so nothing was changed: use an id from `{status}`"
            ))
        })
    };
    ids.iter().map(find).collect()
}
