use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::kv::access::idempotency::{BATCH, LIFETIME, MAX_TOKEN_WEIGHT};
use crate::kv::access::message::{
    AccessCommand, GuardedReply, HttpToken, Idempotency, TokenRefusal,
};
use crate::kv::access::tokens::{self, MAX_TOKENS};
use crate::kv::keys;
use crate::protocol::version;
use crate::protocol::wire;
use crate::store::StoreChanges;
use crate::{KvCommand, KvReply, KvStore, KvTransaction, MachineError, Operation, StateView};

struct TestStore(StateView);

fn token(id: u64, expires: u64) -> HttpToken {
    let hash = std::array::from_fn(|at| id.to_be_bytes()[at % 8]);
    HttpToken { hash, expires, ..HttpToken::default() }
}

fn run(then: Vec<Operation>) -> KvCommand {
    KvCommand::Transaction(KvTransaction { then, ..KvTransaction::default() })
}

fn put(value: impl Into<Vec<u8>>) -> KvCommand {
    run(vec![Operation::Put { key: b"a".to_vec(), value: value.into(), lease: None }])
}

impl TestStore {
    /// Creates a store with the tokens 1 and 2.
    fn new() -> Self {
        let mut store = Self(StateView::new(Arc::new(StoreChanges::new()), 1));
        for id in [1, 2] {
            store.apply(&AccessCommand::Create { token: token(id, 100), now: 0 }.encode()).unwrap();
        }
        store
    }

    fn apply(&mut self, command: &[u8]) -> Result<Bytes, MachineError> {
        self.0.apply(&KvStore, self.0.revision() + 1, version::LATEST, command, &mut Vec::new())
    }

    /// Returns the revision in the reply.
    fn once(&mut self, token: u64, key: usize, command: &KvCommand) -> Result<u64, TokenRefusal> {
        let command = command.encode().to_vec();
        let idempotency = Some(Idempotency::new(&key.to_le_bytes(), &command));
        let reply =
            self.apply(&AccessCommand::ForToken { token, idempotency, command }.encode()).unwrap();
        wire::decode::<GuardedReply>(&reply)
            .unwrap()
            .map(|reply| KvReply::decode(&reply).unwrap().revision)
    }

    /// Lets the only timer expire, and returns its delay.
    fn expire(&mut self) -> Duration {
        let timers: Vec<_> = self.0.timers(0).map(Result::unwrap).collect();
        let [timer] = &timers[..] else { panic!("{timers:?}") };
        // A new leader can propose the command again.
        self.apply(&timer.command).unwrap();
        self.apply(&timer.command).unwrap();
        timer.delay
    }

    fn entries(&self) -> usize {
        self.0.range(b"h", Some(b"i")).count()
    }
}

#[test]
fn keys_last_for_their_lifetime_and_then_leave_nothing() {
    let mut store = TestStore::new();
    let first = store.once(1, 0, &put("first")).unwrap();
    let later: Vec<_> =
        (1..=BATCH + 1).map(|key| store.once(1, key, &put("later")).unwrap()).collect();
    assert_eq!(store.once(1, 0, &put("first")), Ok(first));
    assert_eq!(keys::get(&store.0, b"a").unwrap().unwrap().value, b"later");
    assert_eq!(store.expire(), LIFETIME);
    // These keys are younger than the timer.
    assert_eq!(store.once(1, 1, &put("later")), Ok(later[0]));
    assert_eq!([store.expire(), store.expire()], [LIFETIME, Duration::ZERO]);
    assert_eq!(
        (store.0.timers(0).count(), store.entries()),
        (0, 3),
        "two tokens and the empty table"
    );
    assert!(store.once(1, 0, &put("first")).unwrap() > first);
}

#[test]
fn key_of_a_grant_ends_after_the_lease() {
    let (mut store, ttl) = (TestStore::new(), Duration::from_secs(1));
    let lease = store.once(1, 0, &KvCommand::GrantLease(ttl)).unwrap();
    assert_eq!(store.once(1, 0, &KvCommand::GrantLease(ttl)), Ok(lease));
    assert_eq!([store.expire(), store.expire()], [ttl, LIFETIME]);
    assert_eq!((store.0.timers(0).count(), store.entries()), (0, 3));
}

#[test]
fn full_table_refuses_new_keys_of_one_token_and_keeps_the_old_ones() {
    let mut store = TestStore::new();
    store.apply(&put(vec![0_u8; 4 << 20]).encode()).unwrap();
    let (get, fitting) =
        (run(vec![Operation::Get(b"a".to_vec())]), (MAX_TOKEN_WEIGHT >> 22) as usize);
    let revisions: Vec<_> = (0..fitting).map(|key| store.once(1, key, &get).unwrap()).collect();
    assert_eq!(store.once(1, fitting, &put("new")), Err(TokenRefusal::TableFull));
    assert_eq!(store.once(1, 0, &get), Ok(revisions[0]));
    store.once(2, 0, &put("other token")).unwrap();
    store.expire();
    store.once(1, fitting, &put("new")).unwrap();
}

#[test]
fn only_expired_tokens_make_room() {
    let mut store = TestStore::new();
    let mut state = StoreChanges::new();
    for id in 1..=MAX_TOKENS as u64 {
        let key = crate::store::state::KeyNamespace::Application
            .key(&[&b"ht"[..], &id.to_be_bytes()].concat());
        state.insert(key, Some(wire::encode(&token(id, if id == 7 { 50 } else { 100 })).into()));
    }
    store.0 = StateView::new(Arc::new(state), 1);
    let create = |now| AccessCommand::Create { token: token(u64::MAX, 100), now }.encode();
    assert!(store.apply(&create(49)).unwrap_err().to_string().contains("at most 4096 HTTP tokens"));
    store.apply(&create(50)).unwrap();
    assert_eq!(tokens::list(&store.0).unwrap().len(), MAX_TOKENS);
    assert_eq!(tokens::find(&store.0, 7).unwrap(), None);
}

#[test]
fn tokens_need_version_three_and_cannot_manage_tokens() {
    let (mut store, revoke) = (TestStore::new(), AccessCommand::Revoke(2).encode());
    let early = store.0.apply(&KvStore, 10, version::FIRST, &revoke, &mut Vec::new());
    assert!(early.unwrap_err().to_string().contains("needs cluster version 3"));
    let nested = AccessCommand::ForToken { token: 1, idempotency: None, command: revoke.to_vec() };
    store.apply(&nested.encode()).unwrap_err();
    assert!(tokens::find(&store.0, 2).unwrap().is_some());
}

#[test]
fn certificates_need_version_four_and_share_no_lease_with_a_token() {
    let for_node = |command: &[u8]| [&[132][..], &1_u64.to_le_bytes(), command].concat();
    let (mut store, grant) = (TestStore::new(), KvCommand::GrantLease(Duration::from_secs(1)));
    let early = store.0.apply(
        &KvStore,
        10,
        version::FOURTH - 1,
        &for_node(&grant.encode()),
        &mut Vec::new(),
    );
    assert!(early.unwrap_err().to_string().contains("needs cluster version 4"));
    let of_token = store.once(1, 0, &grant).unwrap();
    let reply = store.apply(&for_node(&KvCommand::RevokeLease(of_token).encode())).unwrap();
    assert_eq!(wire::decode::<GuardedReply>(&reply).unwrap(), Err(TokenRefusal::ForeignLease));
    store.apply(&for_node(&grant.encode())).unwrap();
    assert_eq!(
        store.once(1, 1, &KvCommand::RevokeLease(store.0.revision())),
        Err(TokenRefusal::ForeignLease)
    );
    for inner in [&AccessCommand::Revoke(2).encode()[..], &for_node(&grant.encode()), &[]] {
        store.apply(&for_node(inner)).unwrap_err();
    }
}
