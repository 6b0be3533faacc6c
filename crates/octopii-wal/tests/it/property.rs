//! Runs scripts without faults. The log must match the model with every durability and committer.

use octopii_vfs::sim::{Rng, SimDisk as Disk};
use octopii_wal::{Committer, Options};

use crate::crash::any_options;
use crate::model::{self, Action};
use crate::seeds::{RunPosition, for_each_seed, mix, sweep};
use crate::session::{Failure, History, Session};

/// Runs a script, compares the log with the model after each action, then closes and reopens the
/// log.
fn follows_the_model(options: &Options, actions: &[Action]) -> Result<(), Failure> {
    let (disk, mut history) = (Disk::with_dir("/wal"), History::new());
    let mut session = Session::open(&disk, options.clone(), &mut history)?;
    for action in actions {
        session.step(action)?;
        session.check()?;
    }
    session.step(&Action::Reopen { close: true })
}

/// Removes the actions that are not necessary for the failure.
fn shorten(mut actions: Vec<Action>, fails: impl Fn(&[Action]) -> bool) -> Vec<Action> {
    let mut chunk = actions.len().div_ceil(2);
    while chunk > 0 {
        let mut at = 0;
        while at < actions.len() {
            let mut shorter = actions.clone();
            shorter.drain(at..(at + chunk).min(actions.len()));
            if fails(&shorter) {
                actions = shorter;
            } else {
                at += chunk;
            }
        }
        chunk /= 2;
    }
    actions
}

fn run(seed: u64, committer: Committer) {
    let mut rng = Rng::new(mix(seed, 9));
    let options = Options { committer, ..any_options(&mut rng) };
    let script = [model::slow_script, model::script, model::removing_script][seed as usize % 3];
    let actions = script(&mut rng, 60);
    if let Err(failure) = follows_the_model(&options, &actions) {
        let shorter = shorten(actions, |actions| follows_the_model(&options, actions).is_err());
        let last = follows_the_model(&options, &shorter).err().unwrap_or(failure);
        panic!("{last}\nshortened script, with {options:?}:\n{shorter:#?}");
    }
}

#[test]
fn caller_commits_match_the_model() {
    let run = |seed, _: &RunPosition| run(seed, Committer::Caller);
    for_each_seed("caller_commits_match_the_model", sweep(60, 300), run);
}

#[test]
fn thread_commits_match_the_model() {
    let run = |seed, _: &RunPosition| run(seed, Committer::Thread);
    for_each_seed("thread_commits_match_the_model", sweep(30, 150), run);
}

#[test]
fn failing_scripts_are_shortened() {
    let actions = model::script(&mut Rng::new(1), 200);
    let syncs = |actions: &[Action]| actions.iter().filter(|a| matches!(a, Action::Sync)).count();
    assert!(syncs(&actions) > 3);
    let shorter = shorten(actions, |actions| syncs(actions) >= 3);
    assert_eq!((shorter.len(), syncs(&shorter)), (3, 3));
}
