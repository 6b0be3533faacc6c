//! Counts the bytes that commands read from a store with heads, and from one of an earlier release.

use super::*;
use crate::protocol::version;
use crate::store::lsm::read_cost::bytes_read_by;
use crate::store::state::StateView;
use crate::{
    Condition, KeyRange, KvCommand, KvQuery, KvResponse, KvStore, KvTransaction, Operation,
};

const VALUE: usize = 200_000;

/// The lease of the keys `a/0`, `a/1` and `b/0`.
const LEASE: u64 = 1 << 40;

fn run(state: &mut StateView, command: &KvCommand) -> Bytes {
    let mut events = Vec::new();
    let reply = state.apply(
        &KvStore,
        state.revision() + 1,
        version::LATEST,
        &command.encode(),
        &mut events,
    );
    state.extend_history(&events, u64::MAX).unwrap();
    reply.unwrap()
}

fn transaction(conditions: Vec<Condition>, step: Operation) -> KvCommand {
    KvCommand::Transaction(KvTransaction { conditions, then: vec![step], otherwise: Vec::new() })
}

fn put(key: &str, len: usize, lease: Option<u64>) -> Operation {
    Operation::Put { key: key.into(), value: vec![7; len], lease }
}

/// Returns a state in memory, and the changes that lead to it.
fn filled(leases: usize) -> (StateView, StoreChanges) {
    let mut state = StateView::new(Arc::new(StoreChanges::new()), LEASE - 1);
    for _ in 0..leases {
        run(&mut state, &KvCommand::GrantLease(Duration::from_secs(9)));
    }
    for key in (0..8).flat_map(|n| [format!("a/{n}"), format!("b/{n}")]) {
        let lease = ["a/0", "a/1", "b/0"].contains(&&*key).then_some(LEASE);
        run(&mut state, &transaction(Vec::new(), put(&key, VALUE, lease)));
    }
    let changes = state.begin_checkpoint();
    (state, changes)
}

fn write_without_heads(store: &LsmStore, changes: &StoreChanges) {
    let mut ingestion = store.keyspace.start_ingestion().unwrap();
    for (key, value) in changes {
        value.iter().try_for_each(|value| ingestion.write(key.clone(), &value[..])).unwrap();
    }
    ingestion.finish().unwrap();
}

/// Asserts that each command reads less than a value, or at most `values`, and has the same effect
/// as in memory.
#[track_caller]
fn check(store: &LsmStore, memory: &StateView, commands: &[KvCommand], values: usize) {
    for (at, command) in commands.iter().enumerate() {
        let (mut memory, mut state) =
            (memory.clone(), StateView::new(store.view(), memory.revision()));
        let expected = run(&mut memory, command);
        let read = bytes_read_by(|| assert_eq!(run(&mut state, command), expected));
        assert!(read < ((values + 1) * VALUE) as u64, "command {at} has read {read} bytes");
        assert!(state.begin_checkpoint() == memory.begin_checkpoint(), "command {at}");
        assert_eq!(state.deleted_bytes, memory.deleted_bytes, "command {at}");
    }
}

fn removals() -> [KvCommand; 4] {
    let remove = |keys| transaction(Vec::new(), Operation::Delete(keys));
    [
        remove("a/".into()),
        remove(KeyRange::key("a/1")),
        remove(KeyRange::key("a/2")),
        KvCommand::RevokeLease(LEASE),
    ]
}

fn overwrites() -> [KvCommand; 2] {
    let unchanged = Condition::Revision { key: "a/0".into(), revision: LEASE + 1 };
    [
        transaction(Vec::new(), put("a/1", 1, None)),
        transaction(vec![unchanged], put("b/7", 1, Some(LEASE))),
    ]
}

#[test]
fn overwrites_and_removals_read_no_value() {
    let (dir, (memory, changes)) = (tempfile::tempdir().unwrap(), filled(1));
    let check_all =
        |store: &LsmStore| check(store, &memory, &[&removals()[..], &overwrites()].concat(), 0);
    let mut store = LsmStore::open(dir.path(), 1 << 20).unwrap();
    store.apply(&changes).unwrap();
    assert_eq!(RealVfs.read_dir(&store.keyspace.path().join(TABLES_FOLDER)).unwrap().len(), 1);
    check_all(&store);
    store.compactor.join().unwrap();
    store.keyspace.tree.major_compact(1 << 20, SeqNo::MAX).unwrap();
    check_all(&store);
    store.stage(memory.content()).unwrap();
    store.commit_staged("header".into()).unwrap();
    drop(store);
    check_all(&LsmStore::open(dir.path(), 1 << 20).unwrap());
}

#[test]
fn values_of_an_earlier_release_are_removed_unread() {
    let (dir, (memory, changes)) = (tempfile::tempdir().unwrap(), filled(1));
    let mut store = LsmStore::open(dir.path(), 1 << 20).unwrap();
    write_without_heads(&store, &changes);
    assert_eq!(
        store.view().head(b"\x01ka/0").unwrap(),
        Some(ValueHead { len: 24 + VALUE, numbers: None })
    );
    check(&store, &memory, &removals(), 0);
    check(&store, &memory, &overwrites(), 2);

    let state = StateView::new(store.view(), memory.revision());
    let ask = |query: Bytes| KvResponse::decode(&state.query(&KvStore, &query).unwrap()).unwrap();
    let end = KvResponse::Value(Some("a/6".into()));
    assert!(
        bytes_read_by(|| assert_eq!(ask(KeyRange::prefix("a/").page_end_query()), end))
            < VALUE as u64
    );
    assert!(KvQuery::decode(&KeyRange::prefix("a/").page_end_query()).is_err());

    // A value gets its head when the collector moves it.
    store.collect_garbage(u64::MAX, 0, 0).unwrap();
    check(&store, &memory, &overwrites(), 0);
}

/// The search ends before it has reached the keys of the last lease.
#[test]
fn values_are_read_if_a_search_of_the_leases_costs_more() {
    let (dir, (mut memory, changes)) = (tempfile::tempdir().unwrap(), filled(500));
    memory.end_checkpoint(Arc::new(changes.clone()));
    run(&mut memory, &transaction(Vec::new(), put("a/2", VALUE, Some(LEASE + 499))));
    let (store, mut all) = (LsmStore::open(dir.path(), 1 << 20).unwrap(), changes);
    all.extend(memory.begin_checkpoint());
    memory = StateView::new(Arc::new(all.clone()), memory.revision());
    write_without_heads(&store, &all);
    check(&store, &memory, &removals()[1..3], 1);
}

#[test]
fn history_is_trimmed_unread() {
    let (dir, (memory, changes)) = (tempfile::tempdir().unwrap(), filled(1));
    let mut store = LsmStore::open(dir.path(), 1 << 20).unwrap();
    store.apply(&changes).unwrap();
    let mut state = StateView::new(store.view(), memory.revision());
    assert!(bytes_read_by(|| state.trim_history(2 * VALUE as u64).unwrap()) < VALUE as u64);
    assert_eq!(state.history_start().unwrap(), memory.revision() - 1);
}

#[test]
fn each_pointer_gets_the_head_of_its_own_value() {
    let dir = tempfile::tempdir().unwrap();
    let lens = [0, 23, 24, 255, 256, 300, 5000];
    let value = |n: u8| {
        Bytes::from_iter((0..lens[usize::from(n) % 7]).map(|at: usize| n.wrapping_mul(at as u8)))
    };
    let keys = || (0..3).flat_map(|space| (0..=255).map(move |n| [space, n]));
    let changes = keys()
        .map(|key| (StoreKey::from(key), (key[1] % 11 != 0).then(|| value(key[1]))))
        .collect();
    let mut store = LsmStore::open(dir.path(), 1 << 20).unwrap();
    store.apply(&changes).unwrap();
    let view = store.view();
    for (key, value) in changes {
        let mut expected = value.as_deref().map(ValueHead::of);
        expected
            .iter_mut()
            .filter(|head| key[0] != 1 && head.len >= 256)
            .for_each(|head| head.numbers = None);
        assert_eq!(
            (view.head(&key).unwrap(), view.get(&key).unwrap()),
            (expected, value),
            "{key:?}"
        );
    }
    drop((view, store));

    std::fs::remove_dir_all(dir.path().join("keyspaces/1/blobs")).unwrap();
    StoreVerifier::new(dir.path()).record_failure();
    assert_eq!(
        LsmStore::open(dir.path(), 1 << 20).err().unwrap().kind(),
        io::ErrorKind::InvalidData
    );
}

#[test]
fn one_long_value_does_not_double_a_large_write() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, value) =
        (LsmStore::open(dir.path(), 1 << 20).unwrap(), |len| Some(Bytes::from(vec![7; len])));
    store
        .apply(
            &(0..=255)
                .map(|n| (StoreKey::from([1, n]), value(if n == 9 { 300 } else { 100 })))
                .collect(),
        )
        .unwrap();
    assert!(store.keyspace.path().join("tables/0").exists());
    assert_eq!(store.view().head(&[1, 9]).unwrap(), Some(ValueHead { len: 300, numbers: None }));
}
