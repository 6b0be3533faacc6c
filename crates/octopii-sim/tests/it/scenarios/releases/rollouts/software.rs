//! The software of the followers and of the operator.

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use octopii::release::{Batch, Installed, Release, Releases, SwitchOptions};
use octopii::{Code, Status};
use octopii_testkit::{Machine, Outcome, Rng};
use octopii_transfer::TransferOptions;
use octopii_transport::Identity;
use octopii_vfs::internal::read_file;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::model::{Behaviour, Model};
use super::{PAYLOAD, Request, SMALL, World};
use crate::scenarios::releases::machines::{connect, connect_with};
use crate::scenarios::releases::model::{KEEP, NAME, SITE};
use crate::scenarios::releases::tree::{self, BUILD, Entry, Tree};

const POLL: Duration = Duration::from_millis(100);

/// Time limit of a command.
const HOOK_TIMEOUT: Duration = Duration::from_secs(3);

/// The hooks of one follower.
#[derive(Clone)]
struct Hooks {
    machine: Machine,
    model: Arc<Mutex<Model>>,
    rng: Arc<Mutex<Rng>>,
}

/// A command runs until this is dropped.
struct Running(Hooks);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.model.lock().end_command(self.0.machine.name());
    }
}

impl Hooks {
    fn behaviour(&self, installed: &Installed) -> Result<Behaviour, String> {
        let build = read_file(&*self.machine.vfs(), &installed.path().join(BUILD), 1)
            .map_err(|e| e.to_string())?;
        Ok(self.model.lock().identify(installed.version(), build[0]))
    }

    async fn check(self, installed: Installed) -> Result<(), String> {
        match self.behaviour(&installed)? {
            Behaviour::IsRefused(only) if only.is_none_or(|host| host == self.machine.name()) => {
                Err("it is refused".to_owned())
            }
            _ => Ok(()),
        }
    }

    async fn exec(self, installed: Installed) -> Result<(), String> {
        let host = self.machine.name();
        let version = installed.version();
        if !self.machine.is_on() {
            return Err("it has no power".to_owned());
        }
        let behaviour = self.behaviour(&installed)?;
        self.model.lock().begin_command(host, version).unwrap();
        let _running = Running(self.clone());
        let restart = Duration::from_millis(20 + self.rng.lock().below(300));
        let is_hit = |only: Option<&str>| only.is_none_or(|only| only == host);
        let (time, fails) = match behaviour {
            Behaviour::Hangs(only) if is_hit(only) => (HOOK_TIMEOUT, true),
            Behaviour::Fails(only) => (restart, is_hit(only)),
            _ => (restart, false),
        };
        sleep(time).await;
        if fails {
            self.model.lock().fail(version);
            return Err("it is broken".to_owned());
        }
        self.model.lock().succeed(host, version);
        Ok(())
    }
}

pub(super) async fn follower(
    machine: Machine,
    identity: Identity,
    model: Arc<Mutex<Model>>,
) -> Outcome {
    // As the command does, a follower can fill its disk.
    let options = TransferOptions { min_free_space: 0, ..TransferOptions::default() };
    let follow =
        connect_with(&machine, &identity, options).await?.follow(NAME, SITE).label(machine.name());
    let follow = if machine.name() == SMALL { follow.keep(2) } else { follow };
    let hooks =
        Hooks { machine: machine.clone(), model, rng: Arc::new(Mutex::new(machine.rng("hook"))) };
    let checking = hooks.clone();
    let name = machine.name().to_owned();
    let follow =
        follow.check(move |it| checking.clone().check(it)).exec(move |it| hooks.clone().exec(it));
    let follow = follow.on_event(move |event| tracing::info!("{name}: {event:?}"));
    Err(format!("{} has ended: {:?}", machine.name(), follow.await).into())
}

/// Carries out each request, and keeps the status up to date.
pub(super) async fn operator(machine: Machine, identity: Identity, world: Rc<World>) -> Outcome {
    let releases = connect(&machine, &identity).await?;
    loop {
        if let Some(request) = world.request.get() {
            let before = world.release.borrow().clone();
            let mut now = before.clone();
            // A blind repetition would continue a rollout that has halted meanwhile.
            while let Err(error) =
                Box::pin(carry_out(&machine, &releases, request, now.as_ref())).await
            {
                tracing::info!("{request:?} has failed: {error}");
                sleep(20 * POLL).await;
                now = status(&releases).await;
                let rollout =
                    |it: &Option<Release>| it.as_ref().and_then(Release::rollout).cloned();
                if !matches!(request, Request::Undo) && rollout(&now) != rollout(&before) {
                    break;
                }
            }
            world.release.replace(status(&releases).await);
            world.request.set(None);
        }
        sleep(POLL).await;
        let release = status(&releases).await;
        if world.request.get().is_none() {
            release.iter().for_each(|release| world.model.lock().see_status(release));
            world.release.replace(release);
        }
    }
}

async fn status(releases: &Releases) -> Option<Release> {
    loop {
        match releases.status(NAME).await {
            Err(error) if error.code != Code::NotFound => sleep(POLL).await,
            release => return release.ok(),
        }
    }
}

async fn carry_out(
    machine: &Machine,
    releases: &Releases,
    request: Request,
    known: Option<&Release>,
) -> Result<(), Status> {
    let in_batches = |batch: Option<Batch>| {
        batch.into_iter().fold(SwitchOptions::default(), SwitchOptions::batch)
    };
    match request {
        Request::Put { build, batch, undoes_on_failure } => {
            let options = if undoes_on_failure {
                in_batches(batch).undo_on_failure()
            } else {
                in_batches(batch)
            };
            let source = write_source(machine, build, PAYLOAD);
            releases.put(NAME, source).keep(KEEP).switch_options(options).await.map(drop)
        }
        Request::PutOversized => {
            let error =
                releases.put(NAME, write_source(machine, u8::MAX, 4 * PAYLOAD)).await.unwrap_err();
            assert!(matches!(error.code, Code::ResourceExhausted | Code::Unavailable), "{error}");
            if error.message.contains("nothing was sent") { Ok(()) } else { Err(error) }
        }
        Request::Use { version, batch } => {
            releases.switch_with(NAME, version, None, in_batches(batch)).await
        }
        // The rollout can still end first. `undo` then leads to the version before it.
        Request::Undo if known.and_then(Release::rollout).is_some_and(|it| it.is_open()) => {
            releases.undo(NAME).await.map(drop)
        }
        Request::Undo => Ok(()),
    }
}

fn write_source(machine: &Machine, build: u8, size: u64) -> PathBuf {
    let source = PathBuf::from(format!("/source-{build}"));
    if machine.vfs().metadata(&source).is_err() {
        let payload = tree::random_file(&mut machine.rng(&format!("build {build}")), size as usize);
        let files = Tree::from([
            (BUILD.into(), Entry::File(0o444, vec![build])),
            ("payload".into(), payload),
        ]);
        tree::write(&*machine.vfs(), &source, &files).unwrap();
    }
    source
}
