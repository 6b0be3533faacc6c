//! The rest of a member's process takes nearly all descriptors for a while.
//!
//! Pushes wait meanwhile, and writes may fail. Afterwards the member must serve again, without a
//! restart.

use std::path::Path;
use std::time::Duration;

use futures_util::future::try_join_all;
use octopii::OctopiiNode;
use octopii_testkit::Machine;
use tokio::time::sleep;

use super::names;
use super::plan::MIRROR;
use super::world::{Operation, Phase, Verdict, World, content, create_file};

/// Long enough for a checkpoint.
pub(super) const SHORTAGE: Duration = Duration::from_secs(2);

/// More than any shortage leaves descriptors for.
const PUSHES: usize = 6;

const SOURCE: &str = "/sources/shortage";

pub(super) async fn run(machine: &Machine, node: &OctopiiNode, world: &World) {
    if world.plan.shortage.is_none_or(|it| it.member != machine.name()) {
        return;
    }
    create_file(&*machine.vfs(), Path::new(SOURCE), &content(SOURCE, 100)).unwrap();
    world.phases().reached(Phase::WithoutDescriptors).await;

    let operation = |kind: &str| Operation {
        kind: kind.to_owned(),
        name: kind.to_owned(),
        must_end_under_load: false,
    };
    let peer = names::address(machine, &world.plan, MIRROR);
    let push = |number: usize| node.transfer(SOURCE, &peer).name(number.to_string()).into_future();
    let pushing = async { Ok(try_join_all((0..PUSHES).map(push)).await.map(drop)?) };
    tokio::join!(
        biased;
        world.track(operation("a push without descriptors"), pushing),
        world.track(operation("a write after a lack of descriptors"), write(node, world)),
    );
}

async fn write(node: &OctopiiNode, world: &World) -> Verdict {
    let kv = node.kv();
    while world.phase() == Phase::WithoutDescriptors {
        if let Err(error) = kv.put("shortage", "during").await {
            tracing::debug!("a write is refused: {error}");
            sleep(SHORTAGE / 10).await;
        }
    }
    while let Err(error) = kv.put("shortage", "after").await {
        tracing::info!("the member does not serve yet: {error}");
        sleep(SHORTAGE / 2).await;
    }
    Ok(())
}
