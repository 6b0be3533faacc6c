mod rollouts;

use std::sync::Arc;

use super::*;
use crate::kv::access::message::AccessCommand;
use crate::kv::machine::KvStore;
use crate::kv::message::KvCommand;
use crate::protocol::member::Member;
use crate::protocol::types::{Membership, StoredMembership};
use crate::store::StoreChanges;

/// A store with the voters 1, 2 and 3, and the learner 4.
struct Store {
    state: StateView,
    members: BTreeMap<NodeId, u64>,
    version: u32,
}

impl Store {
    fn new() -> Self {
        let members = (1..=4).map(|node| (node, 10 * node)).collect();
        Self {
            state: StateView::new(Arc::new(StoreChanges::new()), 1),
            members,
            version: version::LATEST,
        }
    }

    fn run(&mut self, command: &[u8]) -> Result<u64, String> {
        let member = |incarnation| Member { addr: "127.0.0.1:1".parse().unwrap(), incarnation };
        let nodes: BTreeMap<_, _> =
            self.members.iter().map(|(node, own)| (*node, member(*own))).collect();
        let membership =
            StoredMembership::new(None, Membership::new(vec![[1, 2, 3].into()], nodes).unwrap());
        let revision = self.state.revision() + 1;
        let applied = self.state.apply_among(
            &KvStore,
            revision,
            self.version,
            Some(&membership),
            command,
            &mut Vec::new(),
        );
        applied.map(|_| revision).map_err(|error| error.to_string())
    }

    fn change(&mut self, name: &str, change: Change) -> Result<u64, String> {
        self.run(&AccessCommand::Release(name.to_owned(), change).encode())
    }

    fn record(&self) -> ReleaseRecord {
        records(&self.state, Some("site")).unwrap().pop().unwrap_or_default()
    }

    fn numbers(&self) -> Vec<u64> {
        self.record().versions.into_keys().collect()
    }

    fn begin(&mut self, holders: &[NodeId]) -> u64 {
        let version =
            self.change("site", Change::Begin { content: Content::default(), created: 0 }).unwrap();
        for &node in holders {
            self.change("site", Change::Hold { version, node }).unwrap();
        }
        version
    }

    fn order(&mut self, version: u64, is_staged: bool) -> Result<u64, String> {
        self.change(
            "site",
            Change::Use { version, ordered: self.record().ordered, is_staged, keep: Some(1) },
        )
    }

    fn put(&mut self) -> u64 {
        let version = self.begin(&[1, 2]);
        self.order(version, false).map(|_| version).unwrap()
    }
}

#[test]
fn a_commit_needs_a_majority_of_the_current_voters() {
    let mut store = Store::new();
    let version = store.begin(&[1, 4]);
    assert!(store.order(version, false).unwrap_err().contains("no majority"));
    store.change("site", Change::Hold { version, node: 2 }).unwrap();
    // Node 2 has another log now, as after a recovery.
    store.members.insert(2, 99);
    assert!(store.order(version, false).unwrap_err().contains("no majority"));
    assert!(!store.record().versions[&version].is_committed);
    store.members.insert(2, 20);
    store.order(version, false).unwrap();
    assert_eq!(store.record().head, Some(version));
}

#[test]
fn a_late_copy_cannot_move_the_head() {
    let mut store = Store::new();
    let (first, second) = (store.put(), store.put());
    let undo = Change::Use {
        version: first,
        ordered: store.record().ordered,
        is_staged: false,
        keep: None,
    };
    store.change("site", undo.clone()).unwrap();
    store.order(second, false).unwrap();
    store.change("site", undo).unwrap_err();
    assert_eq!((store.record().head, store.record().previous), (Some(second), Some(first)));
}

#[test]
fn collection_spares_head_predecessor_staged_unfinished_and_pinned_versions() {
    let mut store = Store::new();
    let (unfinished, staged) = (store.begin(&[1]), store.begin(&[1, 2]));
    store.order(staged, true).unwrap();
    let [_, previous, head] = [(); 3].map(|()| store.put());
    assert_eq!(store.numbers(), [unfinished, staged, previous, head]);
    store.change("site", Change::Remove(Some(head))).unwrap_err();

    let pin = store.change("", Change::Pin).unwrap();
    let next = store.put();
    store.change("site", Change::Remove(None)).unwrap_err();
    store.change("site", Change::End(pin)).unwrap_err();
    assert_eq!(store.numbers(), [unfinished, staged, previous, head, next]);
    store.change("", Change::End(pin)).unwrap();
    store.order(next, false).unwrap();
    assert_eq!(store.numbers(), [unfinished, staged, head, next]);
}

#[test]
fn only_unfinished_versions_and_followers_end_with_their_leases() {
    let mut store = Store::new();
    let (head, unfinished) = (store.put(), store.begin(&[1, 2]));
    let follower =
        store.change("site", Change::FollowerStatusV1(FollowerReport::default())).unwrap();
    let renewed = store
        .change(
            "site",
            Change::FollowerStatusV1(FollowerReport {
                current: Some(head),
                ..FollowerReport::default()
            }),
        )
        .unwrap();
    assert_eq!(followers(&store.state, "site").unwrap()[0].lease, follower);
    for (lease, renewed) in [(head, head), (unfinished, unfinished), (follower, renewed)] {
        store.run(&KvCommand::ExpireLease { lease, renewed }.encode()).unwrap();
    }
    assert_eq!((store.numbers(), followers(&store.state, "site").unwrap()), (vec![head], vec![]));
    store.order(unfinished, false).unwrap_err();
    store.change("site", Change::Remove(None)).unwrap();
    assert_eq!(store.state.range(b"", None).count(), 0);
}

#[test]
fn new_voters_must_hold_the_versions_unless_they_are_given_up() {
    let mut store = Store::new();
    let version = store.put();
    let is_allowed = |store: &Store, voters: &[NodeId], removed| {
        let voters = voters.iter().copied().collect();
        check_voters(&store.state, &store.members, &voters, removed).unwrap().is_none()
    };
    assert!(is_allowed(&store, &[1, 2, 4], Some(3)));
    assert!(!is_allowed(&store, &[1, 3], Some(2)) && !is_allowed(&store, &[1, 2, 3, 4], None));
    let lease = store.change("", Change::Waive(2)).unwrap();
    store.run(&KvCommand::RevokeLease(lease).encode()).unwrap_err();
    store.run(&KvCommand::ExpireLease { lease, renewed: lease }.encode()).unwrap();
    assert!(!is_allowed(&store, &[1, 3], Some(2)));
    store.change("", Change::Waive(2)).unwrap();
    assert!(is_allowed(&store, &[1, 3], Some(2)) && !is_allowed(&store, &[2, 3], Some(1)));
    for node in [1, 2] {
        store.change("site", Change::Lack { version, node, trouble: String::new() }).unwrap();
    }
    assert!(is_allowed(&store, &[2, 3], Some(1)));
    assert!(store.order(version, false).unwrap_err().contains("no member holds"));
    store.put();
    assert!(!is_allowed(&store, &[1, 3], Some(2)));
}

#[test]
fn an_earlier_cluster_version_and_wrong_names_are_rejected() {
    let (mut store, begin) =
        (Store::new(), Change::Begin { content: Content::default(), created: 0 });
    for name in ["", "..", "a/b", "Site", "-a", "a b", &"a".repeat(65)] {
        assert!(store.change(name, begin.clone()).unwrap_err().contains("not a valid release"));
    }
    store.version = version::FOURTH - 1;
    assert!(store.change("site", begin).unwrap_err().contains("cluster version"));
}

#[test]
fn versions_that_followers_serve_stay_up_to_a_limit() {
    let (mut store, mut all) = (Store::new(), Vec::new());
    for id in 0..20 {
        all.push(store.put());
        store
            .change(
                "site",
                Change::FollowerStatusV1(FollowerReport {
                    id,
                    current: all.last().copied(),
                    ..FollowerReport::default()
                }),
            )
            .unwrap();
    }
    assert_eq!(store.numbers(), all[20 - usize::from(store.record().keep) - 8..]);
}

#[test]
fn first_holder_after_a_recovery_clears_the_errors() {
    let mut store = Store::new();
    let version = store.put();
    store.members.extend([(1, 98), (2, 99)]);
    store
        .change("site", Change::Lack { version, node: 3, trouble: "it has no copy".into() })
        .unwrap();
    store.change("site", Change::Hold { version, node: 1 }).unwrap();
    assert!(store.record().versions[&version].troubles.is_empty());
}

#[test]
fn head_of_a_restored_backup_is_no_refused_version() {
    for is_restored in [false, true] {
        let mut store = Store::new();
        let (first, head) = (store.put(), store.put());
        let current = Some(if is_restored { 999 } else { first });
        let report =
            FollowerReport { current, refused: [head].into(), ..FollowerReport::default() };
        store.change("site", Change::FollowerStatusV1(report)).unwrap();
        store.put();
        assert_eq!(store.record().previous, Some(if is_restored { head } else { first }));
    }
}
