//! Tests of `check_replicated` with hash maps.

use std::collections::{BTreeSet, HashMap, HashSet};

use octopii::Replicated;
use octopii::raft::testing::{Violation, check_replicated};
use serde::{Deserialize, Serialize};

#[derive(Default, Clone, Serialize, Deserialize)]
struct Jobs {
    waiting: HashSet<u32>,
    #[serde(skip)]
    added: u32,
}

#[derive(Serialize, Deserialize)]
enum Command {
    AddAll,
    AsMap,
    AsSet,
    AsList,
    Any,
    CountAdded,
}

#[derive(Serialize, Deserialize)]
enum Reply {
    Map(HashMap<u32, Vec<u32>>),
    Set(HashSet<u32>),
    List(Vec<u32>),
    Number(Option<u32>),
}

impl Replicated for Jobs {
    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, command: Command) -> Reply {
        match command {
            Command::AddAll => {
                self.waiting.extend(0..200);
                self.added += 200;
                Reply::Number(None)
            }
            Command::AsMap => {
                Reply::Map(self.waiting.iter().map(|job| (*job, vec![1, 2])).collect())
            }
            Command::AsSet => Reply::Set(self.waiting.clone()),
            Command::AsList => Reply::List(self.waiting.iter().copied().collect()),
            Command::Any => Reply::Number(self.waiting.iter().next().copied()),
            Command::CountAdded => Reply::Number(Some(self.added)),
        }
    }
}

fn check(command: Command) -> Result<(), Violation> {
    let show = |jobs: &Jobs| format!("{:?}", BTreeSet::from_iter(&jobs.waiting));
    check_replicated(&Jobs::default(), &[Command::AddAll, command], show)
}

#[test]
fn hash_map_or_set_in_a_reply_is_accepted() {
    assert_eq!(check(Command::AsMap), Ok(()));
    assert_eq!(check(Command::AsSet), Ok(()));
}

#[test]
fn dependence_on_their_order_is_told_from_an_incomplete_snapshot() {
    assert_eq!(check(Command::AsList), Err(Violation::NotDeterministic(1)));
    assert_eq!(check(Command::Any), Err(Violation::NotDeterministic(1)));
    assert_eq!(check(Command::CountAdded), Err(Violation::SnapshotDiffers(1)));
}
