//! The work that needs the cluster: writes, locks and a release. None of it may fail.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::try_join_all;
use octopii::release::Releases;
use octopii::{Kv, OctopiiNode};
use octopii_testkit::{Machine, Outcome, Rng};
use tokio::time::sleep;

use super::plan::Plan;
use super::world::{Operation, Phase, Verdict, World};
use crate::member::NODES;
use crate::scenarios::releases::tree::{self, Tree};

pub(super) const LOCK_TTL: Duration = Duration::from_secs(3);

pub(super) const RELEASE: &str = "site";

const POLL: Duration = Duration::from_millis(100);

pub(super) fn release_content(plan: &Plan) -> Tree {
    let mut rng = Rng::new(0);
    let mut files = tree::build(0, Tree::new(), &mut rng);
    if plan.has_large_release {
        files.insert("large".into(), tree::random_file(&mut rng, tree::LARGE));
    }
    files
}

/// Returns the directory in which a member keeps the files of a version of the release.
pub(super) fn release_dir(version: u64) -> PathBuf {
    format!("/data/releases/{RELEASE}/versions/{version}/files").into()
}

/// Makes this member the leader, and raises the cluster version.
pub(super) async fn take_the_lead(node: &OctopiiNode, world: &World) {
    while let Err(error) = try_to_lead(node).await {
        tracing::debug!("the cluster is still forming: {error}");
        sleep(POLL).await;
    }
    world.is_upgraded.set(true);
}

async fn try_to_lead(node: &OctopiiNode) -> Outcome {
    node.joined().await?;
    node.upgrade().await?;
    Ok(node.transfer_leader(node.node_id()).await?)
}

/// Writes keys for as long as the laggard is cut off.
pub(super) async fn write_keys(kv: Kv, world: &World) {
    world.phases().reached(Phase::CutOff).await;
    let writing = async {
        while world.phase() == Phase::CutOff {
            let key = format!("key-{}", world.written_keys.borrow().len());
            kv.put(&key, key.clone()).await?;
            world.written_keys.borrow_mut().push(key);
        }
        Ok(())
    };
    world.track(operation("a write", "writes", true), writing).await;
}

/// Checks that the state of this member has every acknowledged key.
pub(super) async fn audit_keys(machine: &Machine, node: &OctopiiNode, world: &World) {
    world.phases().reached(Phase::Audit).await;
    let keys = world.written_keys.borrow().clone();
    let reading = async {
        let own_state = node.stale_kv(node.current_revision().await?);
        let values = try_join_all(keys.iter().map(|key| own_state.get(key))).await?;
        for (key, (_, value)) in keys.iter().zip(values) {
            if value.as_deref() != Some(key.as_bytes()) {
                return Err(format!("{key} has the value {value:?}").into());
            }
        }
        Ok(())
    };
    world.track(operation("the audit of keys", machine.name(), false), reading).await;
}

/// Takes a lock before the load, and holds it until the audit.
pub(super) async fn hold_lock(machine: &Machine, kv: Kv, world: &World) {
    world.phases().reached(Phase::Formed).await;
    let lock = kv.lock_with_ttl(machine.name(), LOCK_TTL).await.expect("the lock is free");
    world.held_locks.update(|held| held + 1);

    tokio::select! {
        biased;
        () = lock.lost() => return world.violate("a lease is lost", machine.name()),
        () = world.phases().reached(Phase::Audit) => {}
    }
    let releasing = async {
        if !lock.release_checked().await? {
            return Err("the cluster has ended the lease".into());
        }
        Ok(())
    };
    let name = format!("lock of {}", machine.name());
    world.track(operation("an unlock", &name, false), releasing).await;
}

/// Publishes a version, and waits until every member holds it.
pub(super) async fn publish(machine: &Machine, releases: Releases, world: &World) {
    world.phases().reached(Phase::CutOff).await;
    let publishing = async {
        sleep(world.plan.release_delay).await;
        tree::write(&*machine.vfs(), Path::new("/source"), &release_content(&world.plan))?;
        let published = releases.put(RELEASE, "/source").await?;
        world.published_version.set(Some(published.version()));
        wait_for_holders(&releases).await
    };
    world.track(operation("the release", RELEASE, true), publishing).await;
}

async fn wait_for_holders(releases: &Releases) -> Verdict {
    while releases.status(RELEASE).await?.versions()[0].holders().len() < NODES.len() {
        sleep(POLL).await;
    }
    Ok(())
}

fn operation(kind: &str, name: &str, must_end_under_load: bool) -> Operation {
    Operation { kind: kind.to_owned(), name: name.to_owned(), must_end_under_load }
}
