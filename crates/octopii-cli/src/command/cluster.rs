//! `octopii cluster`.

mod backup;
mod leadership;
mod removal;
mod restore;
mod rotation;
mod status;

use std::path::Path;
use std::time::SystemTime;

use octopii::identity::{
    CertificateHash, ClusterAuthority, IssuedSummary, PeerRole, RevocationSubject, RevokeRequest,
    Rights,
};
use octopii::raft::{BackupOptions, MembershipChange};
use octopii::transfer::display_path;
use octopii::vfs::{RealVfs, create_file_durable};
use octopii::{Client, NodeId};
use serde_json::json;

use self::backup::BackupJob;
use crate::args::{ClusterCommand, Targeted};
use crate::context::CommandContext;
use crate::exit::{Failure, one_line};
use crate::members::ClusterStatus;
use crate::output::log::ADVICE;
use crate::output::{
    CommandLine, Output, WithFileName, confirm, relative_time, unix_seconds, with_rights,
};

pub(crate) async fn run(
    cx: &mut CommandContext,
    args: Targeted<ClusterCommand>,
) -> Result<(), Failure> {
    let output = cx.output;
    let timeout = args.target.timeout;
    let identity = args.target.identity.clone();
    let mut client = || args.target.client(cx);
    let change = match args.command {
        ClusterCommand::Status { wait, may_stop } => {
            return status::show(&client()?, output, wait, may_stop).await;
        }
        ClusterCommand::Init { authority, operator } => return init(output, &authority, &operator),
        ClusterCommand::Rotate { issuer, member } => {
            return rotation::rotate(&client()?, output, issuer, &member).await;
        }
        ClusterCommand::Revoke { id, certificate, authority, yes, at_receivers } => {
            let subject = certificate.map(Revoked::Certificate).or(id.map(Revoked::Node));
            let subject = subject.ok_or_else(|| Failure::failed("name the node to revoke"))?;
            let request = revoke_request(subject, authority.as_deref())?;
            let client = client()?;
            if at_receivers {
                return revoke_at_receivers(&client, output, &request).await;
            }
            confirm_for_member(&client, subject, yes).await?;
            return revoke(&client, output, subject, &request).await;
        }
        ClusterCommand::ReplaceAuthority { authority, out } => {
            return replace_authority(output, &authority, &out);
        }
        ClusterCommand::Revoked => return revoked(&client()?, output).await,
        ClusterCommand::Issued { id } => return issued(&client()?, output, id).await,
        ClusterCommand::Issue { authority, id, role, out, rights } => {
            return issue(
                output,
                &authority,
                id,
                role,
                rights.rights().map_err(Failure::failed)?,
                &out,
            );
        }
        ClusterCommand::Backup { file, releases, no_releases, force } => {
            let mut options = BackupOptions::default();
            if no_releases || releases.is_some() {
                options = options.without_releases();
            }
            if force {
                options = options.force();
            }
            let job = BackupJob {
                client: &client()?,
                options,
                releases: releases.as_deref(),
                is_forced: force,
            };
            return job.save(output, &file).await;
        }
        ClusterCommand::Restore { file, data_dir, releases, force } => {
            return restore::restore(output, &file, &data_dir, releases, force);
        }
        ClusterCommand::Recover { data_dir, releases_dir, yes, force } => {
            let recovery = restore::open_recovery(&data_dir, identity.as_deref(), force)?;
            return restore::recover(output, recovery, releases_dir.as_deref(), yes);
        }
        ClusterCommand::Add { id, addr } => MembershipChange::Add { id, addr },
        ClusterCommand::Promote { id } => MembershipChange::Promote { id },
        ClusterCommand::Remove { member, force } => {
            let client = client()?;
            let cluster = ClusterStatus::query(&client).await?;
            let id = status::member_id(&cluster, member)?;
            if force {
                return removal::force(&client, output, &cluster, id, None, timeout).await;
            }
            MembershipChange::Remove { id }
        }
        ClusterCommand::Replace { old, new, force } => {
            let client = client()?;
            let cluster = ClusterStatus::query(&client).await?;
            let old = status::member_id(&cluster, old)?;
            let new = match new {
                Some(new) => new,
                None => status::spare(&client, &cluster, old).await?,
            };
            if force {
                return removal::force(&client, output, &cluster, old, Some(new), timeout).await;
            }
            MembershipChange::Replace { old, new }
        }
        ClusterCommand::Move { id, addr } => MembershipChange::Move { id, addr },
        ClusterCommand::TransferLeader { id, wait: false } => {
            MembershipChange::TransferLeader { to: id }
        }
        ClusterCommand::TransferLeader { id, wait: true } => {
            leadership::transfer_and_wait(&client()?, id, timeout).await?;
            output.result("ok", &json!({ "ok": true }));
            return Ok(());
        }
    };
    // Two clients would have the same node id.
    cx.close().await;
    args.target.client(cx)?.change_membership(&change).await?;
    output.result("ok", &json!({ "ok": true }));
    Ok(())
}

fn init(output: Output, path: &Path, operator_path: &Path) -> Result<(), Failure> {
    let authority = ClusterAuthority::generate().map_err(Failure::failed)?;
    let operator = authority.issue_as(OPERATOR, PeerRole::Operator).map_err(Failure::failed)?;
    if let Some(taken) = [path, operator_path].into_iter().find(|path| path.exists()) {
        return Err(already_exists(taken));
    }
    write_secret(path, &authority.to_pem())?;
    write_secret(operator_path, &operator.to_pem()).inspect_err(|_| {
        // Remove the unused authority, so that the next attempt can create it. If this fails, the
        // next attempt reports the existing file.
        let _ = std::fs::remove_file(path);
    })?;
    crate::issued::record(authority.cluster(), OPERATOR, PeerRole::Operator);
    output.result(
        format_args!(
            "cluster {}: authority in {}, identity of an operator in {}; keep both secret",
            authority.cluster(),
            display_path(path),
            display_path(operator_path)
        ),
        &json!({ "cluster": authority.cluster().to_string() })
            .with_name("authority", path)
            .with_name("operator", operator_path),
    );
    Ok(())
}

/// Creates the files for replacing an authority, and an identity for the operator. The issuing node
/// runs with each of the three authorities in turn, and every node replaces its certificate after
/// each step.
fn replace_authority(output: Output, authority: &Path, out: &Path) -> Result<(), Failure> {
    let old = read_authority(authority)?;
    let new = old.successor().map_err(Failure::failed)?;
    let announcing = old.with_successor(&new).map_err(Failure::failed)?;
    let operator = new.issue_as(OPERATOR, PeerRole::Operator).map_err(Failure::failed)?;
    let files = [
        ("authority", "octopii-authority-1-announce.pem", announcing.to_pem()),
        ("authority", "octopii-authority-2-transition.pem", new.to_pem()),
        ("authority", "octopii-authority-3-final.pem", new.without_predecessors().to_pem()),
        ("operator", "octopii-operator-new.pem", operator.to_pem()),
    ];
    if let Some(taken) = files.iter().map(|(_, name, _)| out.join(name)).find(|path| path.exists())
    {
        return Err(already_exists(&taken));
    }
    for (kind, name, text) in &files {
        let path = out.join(name);
        write_secret(&path, text)?;
        output.result(display_path(&path), &json!({}).with_name(kind, &path));
    }
    output.line(
        "Do three rounds, one for each numbered file above. In each round, restart the issuing \
         node (the node that signs certificates) with --authority FILE, then run `octopii cluster \
         rotate` for every node. Rotate the issuing node last.\n\
         Between the first and the second round, give every client a new identity, issued with \
         octopii-authority-2-transition.pem. A client's old identity stops working in the second \
         round.\n\
         The operator's old identity stops working too: from the second round on, use --identity \
         octopii-operator-new.pem\n\
         After the third round, replace every copy of the old authority with \
         octopii-authority-3-final.pem",
    );
    Ok(())
}

/// Id of the first operator. Runbooks revoke it by this number. As a power of two, it is exact as a
/// double too.
const OPERATOR: NodeId = 1 << 61;

/// What `cluster revoke` names.
#[derive(Clone, Copy)]
enum Revoked {
    Node(NodeId),
    Certificate(CertificateHash),
}

fn revoke_request(subject: Revoked, authority: Option<&Path>) -> Result<RevokeRequest, Failure> {
    Ok(match (authority, subject) {
        (Some(path), _) => {
            let now = unix_seconds(SystemTime::now());
            let subject = match subject {
                Revoked::Node(id) => RevocationSubject::Node(id),
                Revoked::Certificate(hash) => RevocationSubject::Certificate(hash),
            };
            let revocation = read_authority(path)?.revoke(subject, now).map_err(Failure::failed)?;
            RevokeRequest::Signed(revocation.to_bytes().to_vec())
        }
        (None, Revoked::Node(id)) => RevokeRequest::Node(id),
        (None, Revoked::Certificate(hash)) => RevokeRequest::Certificate(hash.to_string()),
    })
}

/// Warns, and asks on a terminal, if the revocation bars a member or ends the quorum. After a
/// theft, it can still be right.
async fn confirm_for_member(
    client: &Client,
    subject: Revoked,
    is_confirmed: bool,
) -> Result<(), Failure> {
    let cluster = ClusterStatus::query(client).await?;
    let (verdict, reports) = cluster.judge(client).await;
    let id = match subject {
        Revoked::Node(id) => Some(id),
        Revoked::Certificate(hash) => {
            reports.iter().find(|it| it.certificate == hash.to_string()).map(|it| it.node_id)
        }
    };
    let Some(member) = cluster.members.iter().find(|member| Some(member.id) == id) else {
        return Ok(());
    };
    let id = member.id;
    let declined = if let Some((left, voters)) = verdict.lacks_quorum_without(id) {
        tracing::warn!(
            target: ADVICE,
            "revoking node {id} stops all reads and writes: without it, only {left} of {voters} \
             voters work, which is not enough for a quorum. A revocation cannot be undone"
        );
        "nothing was revoked: to keep a quorum, first start the missing voters or replace the node \
         that you want to revoke. To revoke it now and stop all reads and writes, confirm with \
         --yes"
    } else {
        tracing::warn!(
            target: ADVICE,
            "node {id} is a member of the cluster, at {}: revoking it shuts it out of the \
             cluster. A revocation cannot be undone",
            member.addr
        );
        "nothing was revoked: to revoke only a client that has the same id, pass the client's \
         certificate with --certificate. To ban the member permanently, confirm with --yes"
    };
    if is_confirmed { Ok(()) } else { confirm("Revoke it anyway?", declined) }
}

async fn revoke(
    client: &Client,
    output: Output,
    subject: Revoked,
    request: &RevokeRequest,
) -> Result<(), Failure> {
    client.revoke(request).await?;
    let others = match subject {
        Revoked::Certificate(hash) => other_certificates(client, &hash.to_string()).await,
        Revoked::Node(_) => None,
    };
    let still_valid =
        others.as_ref().map(|(id, others)| json!({ "node": id, "certificates": others }));
    output.result("ok", &json!({ "ok": true, "still_valid": still_valid }));
    match (others, subject) {
        (Some((id, others)), _) if !others.is_empty() => {
            for other in &others {
                output.line(format_args!("still valid for node {id}: {}", certificate_line(other)));
            }
            output.line(format_args!(
                "`{}` revokes all of these certificates, and bans the node permanently",
                CommandLine::new("cluster revoke")
                    .arg(id)
                    .typed(|name| matches!(name, "node" | "identity" | "authority"))
            ));
        }
        (None, Revoked::Certificate(_)) => {
            output.line(
                "no issuing node has a record of this certificate, so it is unknown whether its \
                 owner has other valid certificates",
            );
        }
        _ => {}
    }
    Ok(())
}

/// Receivers do not talk to each other, so each one needs the revocation. A failure does not stop
/// the others.
async fn revoke_at_receivers(
    client: &Client,
    output: Output,
    request: &RevokeRequest,
) -> Result<(), Failure> {
    let mut failed = None;
    for peer in client.nodes() {
        let addr = peer.to_string();
        match client.revoke_at(peer, request).await {
            Ok(()) => {
                output.result(format_args!("{addr}  ok"), &json!({ "addr": addr, "ok": true }));
            }
            Err(status) => {
                let object = json!({ "addr": addr, "ok": false, "error": status.message });
                output
                    .result(format_args!("{addr}  failed: {}", one_line(&status.message)), &object);
                failed = Some(status);
            }
        }
    }
    failed.map_or(Ok(()), |status| Err(status.into()))
}

/// Returns the node of a certificate, with its other valid certificates. `None` if no issuing node
/// answers or has a record of the certificate.
async fn other_certificates(client: &Client, hash: &str) -> Option<(NodeId, Vec<IssuedSummary>)> {
    let list = client.issued(None).await.ok()?;
    let id = list.entries.iter().find(|entry| entry.certificate == hash)?.node_id;
    let good =
        |entry: &IssuedSummary| entry.node_id == id && entry.certificate != hash && !entry.revoked;
    Some((id, list.entries.into_iter().filter(good).collect()))
}

async fn issued(client: &Client, output: Output, id: Option<NodeId>) -> Result<(), Failure> {
    let list = client.issued(id).await?;
    let mut limited = client.issued_rights().await?;
    for entry in &list.entries {
        let (limits, object) = with_rights(
            &limited.remove(&entry.certificate).unwrap_or_default(),
            json!(entry),
            "expires",
        );
        output.result(
            format_args!("node {:>7}  {}{limits}", entry.node_id, certificate_line(entry)),
            &object,
        );
    }
    if list.dropped > 0 {
        output.line(format_args!(
            "{} older certificates are not listed, because the issuing node has dropped them from \
             its records to make room for newer ones",
            list.dropped
        ));
    }
    Ok(())
}

fn certificate_line(entry: &IssuedSummary) -> String {
    let from = entry.from.as_deref().unwrap_or("this node");
    format!(
        "{}  {:<8} {:<7} {from:<21} {}{}",
        entry.certificate,
        entry.role,
        entry.by.as_str(),
        relative_time(entry.at),
        if entry.revoked { ", revoked" } else { "" }
    )
}

async fn revoked(client: &Client, output: Output) -> Result<(), Failure> {
    for entry in client.revoked().await? {
        let line = match (&entry.node_id, &entry.certificate) {
            (Some(id), _) => format!("node {id}"),
            (None, hash) => format!("certificate {}", hash.as_deref().unwrap_or("?")),
        };
        output.result(line, &json!(entry));
    }
    Ok(())
}

fn issue(
    output: Output,
    authority: &Path,
    id: NodeId,
    role: PeerRole,
    rights: Rights,
    out: &Path,
) -> Result<(), Failure> {
    let authority = read_authority(authority)?;
    write_secret(out, &authority.issue_with(id, role, &rights).map_err(Failure::failed)?.to_pem())?;
    let earlier = crate::issued::record(authority.cluster(), id, role);
    // A certificate with an end is renewed under its id.
    let is_renewal = |other: &PeerRole| *other == role && rights.expires().is_some();
    if let Some(other) = earlier.iter().find(|other| !is_renewal(other)) {
        tracing::warn!(
            target: ADVICE,
            "the id {id} was given out before, with the role {other}: revoking the id would ban \
             both identities. Use another id, unless the new identity replaces the earlier one"
        );
    }
    let (limits, object) =
        with_rights(&rights, json!({ "node": id, "role": role.to_string() }), "expires");
    output.result(
        format_args!("identity of {role} {id}{limits} in {}; keep it secret", display_path(out)),
        &object.with_name("identity", out),
    );
    Ok(())
}

fn read_authority(path: &Path) -> Result<ClusterAuthority, Failure> {
    octopii::internal::read_authority(&RealVfs, path).map_err(Failure::failed)?.ok_or_else(|| {
        Failure::failed(format!(
            "{}: no such file; `octopii cluster init` creates an authority",
            path.display()
        ))
    })
}

fn already_exists(path: &Path) -> Failure {
    Failure::failed(format!(
        "{} already exists: move it away, or choose another name",
        path.display()
    ))
}

fn write_secret(path: &Path, text: &str) -> Result<(), Failure> {
    create_file_durable(&RealVfs, path, text.as_bytes()).map_err(|e| match e.kind() {
        std::io::ErrorKind::AlreadyExists => already_exists(path),
        _ => Failure::failed(format!("{}: {e}", path.display())),
    })
}
