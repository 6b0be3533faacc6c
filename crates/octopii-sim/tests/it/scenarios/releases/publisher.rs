//! The software of a publisher: random orders, each followed by an audit of the record and the
//! holders.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use octopii::release::{Release, Releases, Version};
use octopii::{Code, Status};
use octopii_testkit::{Machine, Outcome, Rng};
use octopii_transport::Identity;
use tokio::time::sleep;

use super::machines::connect;
use super::model::{KEEP, NAME};
use super::{PUBLISHERS, World, tree};

const POLL: Duration = Duration::from_millis(50);

pub(super) async fn run(machine: Machine, identity: Identity, world: Rc<World>) -> Outcome {
    let (releases, mut rng) = (connect(&machine, &identity).await?, machine.rng("orders"));
    while !world.is_ending.get() {
        sleep(POLL + Duration::from_millis(rng.below(100))).await;
        if world.wanted.get() > 0 {
            world.wanted.update(|wanted| wanted - 1);
            match Box::pin(act(&machine, &releases, &world, &mut rng)).await {
                Ok(()) => world.succeeded.update(|count| count + 1),
                Err(error) => tracing::info!("{}: {error}", machine.name()),
            }
            audit(&releases, &world).await?;
        }
    }
    world.idle.update(|idle| idle + 1);
    if machine.name() == PUBLISHERS[0] {
        Box::pin(conclude(&releases, &world)).await?;
    }
    std::future::pending().await
}

/// Puts, stages, uses or undoes a version.
async fn act(
    machine: &Machine,
    releases: &Releases,
    world: &World,
    rng: &mut Rng,
) -> Result<(), Status> {
    let known: Vec<_> = world.model.lock().acknowledged.iter().rev().take(3).copied().collect();
    let kind = if known.len() < 2 { 0 } else { rng.below(8) };
    let begin = |build| Some(world.model.lock().begin_order(build));
    let (order, ended) = match kind {
        0..6 => {
            let (build, source) = write_source(machine, world, rng)?;
            let (put, is_staged) = (releases.put(NAME, source).keep(KEEP), kind >= 4);
            let (order, put) =
                if is_staged { (None, put.stage()) } else { (begin(Some(build)), put) };
            let ended = put.await.map(|published| published.version());
            if let Ok(version) = ended {
                let mut model = world.model.lock();
                model.identify(version, build).unwrap();
                model.acknowledged.insert(version);
            }
            (order, ended)
        }
        6 => {
            let version = rng.pick(&known);
            let build = world.model.lock().build_of(version);
            (begin(build), releases.switch_to(NAME, version, None).await.map(|()| version))
        }
        _ => (begin(None), releases.undo(NAME).await),
    };
    tracing::info!("{}: order of kind {kind} ends with {ended:?}", machine.name());
    match (&ended, order) {
        (Err(error), _) if !machine.is_on() || error.code.is_outcome_unknown() => {}
        (Err(error), _)
            if ![Code::Unavailable, Code::Aborted, Code::NotFound, Code::FailedPrecondition]
                .contains(&error.code) =>
        {
            panic!("no fault explains this error: {error}");
        }
        (_, Some(order)) => world.model.lock().end_order(order, ended.as_ref().ok().copied()),
        (_, None) => {}
    }
    ended.map(drop)
}

/// Writes a new build, or sometimes the last one again. Returns its number and its path.
fn write_source(
    machine: &Machine,
    world: &World,
    rng: &mut Rng,
) -> Result<(usize, PathBuf), Status> {
    let builds = &mut world.model.lock().builds;
    if !rng.one_in(6) {
        let number = u8::try_from(builds.len()).unwrap();
        builds.push(tree::build(number, builds.last().unwrap().clone(), rng));
    }
    let source = PathBuf::from(format!("/source-{:x}", rng.next()));
    let written = tree::write(&*machine.vfs(), &source, builds.last().unwrap());
    assert!(written.is_ok() || !machine.is_on(), "{written:?}");
    // After a power cut, the machine has a new file system until the end of the step.
    machine
        .is_on()
        .then(|| (builds.len() - 1, source))
        .ok_or_else(|| Status::new(Code::Unavailable, "no power"))
}

/// Checks the record and its holders, unless the cluster is out of reach.
async fn audit(releases: &Releases, world: &World) -> Result<Option<Release>, String> {
    let acknowledged = world.model.lock().acknowledged.clone();
    let release = match releases.status(NAME).await {
        Err(error) if error.code == Code::NotFound && !acknowledged.is_empty() => {
            return Err(error.message);
        }
        Err(_) => return Ok(None),
        Ok(release) => release,
    };
    world.model.lock().check_record(&release, &acknowledged)?;
    let doubts = world.model.lock().doubt_holders(&release);
    // A version can have lost its record since the read.
    if !doubts.is_empty()
        && let Ok(later) = releases.status(NAME).await
    {
        for ((version, node), doubt) in doubts {
            if later
                .versions()
                .iter()
                .any(|it| it.version() == version && it.holders().contains(&node))
            {
                return Err(format!("a holder has no durable copy: {doubt}"));
            }
        }
    }
    Ok(Some(release))
}

/// Waits until every member has a sound copy of every version, and then keeps the head up to date.
async fn conclude(releases: &Releases, world: &World) -> Outcome {
    while world.idle.get() < PUBLISHERS.len() {
        sleep(POLL).await;
    }
    // `verify` reads only committed versions. That of a dead publisher must end with its lease.
    while !releases.status(NAME).await.is_ok_and(|it| it.versions().iter().all(Version::committed))
    {
        sleep(10 * POLL).await;
    }
    loop {
        let findings = releases.verify(NAME, None).await;
        if findings.as_ref().is_ok_and(|all| all.iter().all(|it| it.error().is_none())) {
            break;
        }
        tracing::info!("the members are not complete: {findings:?}");
        sleep(10 * POLL).await;
    }
    world.model.lock().expect_repairs();
    loop {
        // An order with an unknown outcome can still arrive.
        world.head.set(audit(releases, world).await?.and_then(|release| release.current()));
        sleep(20 * POLL).await;
    }
}
