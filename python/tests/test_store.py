"""The store, against a real cluster."""

import threading
import time

import httpx
import pytest
from conftest import wait_for

import octopii
from octopii import Change, Event

pytestmark = pytest.mark.usefixtures("each_client")

ODD = [b".", b"..", b"a/../b", b"/", b"a b+c%41?x=#&", b"\xff\0", "é\u2028\x85\n".encode()]


class LosesResponses(httpx.HTTPTransport):
    """Loses every second response to a write, after the node has executed it."""

    lost = 0
    is_next = True

    def handle_request(self, request):
        response = super().handle_request(request)
        if request.method != "GET" and response.is_success:
            self.is_next = not self.is_next
            if not self.is_next:
                self.lost += 1
                response.close()
                raise httpx.ReadError("lost")
        return response


@pytest.mark.parametrize("odd", ODD)
def test_any_bytes_are_a_key_and_a_value(kv, odd):
    with kv.watch_key(odd) as changes:
        revision = kv.put(odd, odd)
        assert next(changes) == Change(revision, [Event(odd, odd)])
        entry = octopii.Entry(odd, odd, revision, revision, None)
        assert [kv.entry(odd)] == kv.list(odd).entries == [entry]
        assert kv.transaction().when_value(odd, odd).get(odd).commit().entries == [entry]
        assert [kv.delete(odd), kv.delete(odd), kv.get(odd)] == [True, False, None]
        assert next(changes).events == [Event(odd, None)]
    assert list(changes) == []


def test_lists_and_conditions(kv, key):
    a, b, c = key + b"a", key + b"b", key + b"c"
    first = kv.transaction().put(a, "").put(b, "2").put(c, "3").commit().revision
    assert kv.get(a) == b""
    page = kv.list(key, after=a, limit=1)
    assert ([entry.key for entry in page], page.more) == ([b], True)
    with pytest.raises(octopii.ConditionFailed):
        kv.put(a, "new", if_revision=0)
    second = kv.put(a, "new", if_revision=first)
    with pytest.raises(octopii.ConditionFailed):
        kv.delete(a, if_revision=first)
    refused = kv.transaction().when_revision(a, first).delete(b).otherwise().get(key).commit()
    assert (refused.succeeded, refused.entries, refused.deleted) == (False, [None], 0)
    assert kv.delete_prefix(key) == 3
    with kv.watch(key, start=first) as changes:
        assert [next(changes).revision, next(changes).revision] == [first, second]


def test_write_with_a_lost_response_is_applied_once(cluster, kv, key):
    lossy = LosesResponses()
    with cluster.client(transport=lossy) as client, kv.watch(key) as changes:
        written = [
            client.kv.put(key, "1"),
            client.kv.put(key + b"new", "2", if_revision=0),
            client.kv.transaction().when_value(key, "1").put(key, "3").commit().revision,
        ]
        assert client.kv.delete(key)
        assert client.kv.delete_prefix(key) == 1
        assert [next(changes).revision for _ in written] == written
        assert lossy.lost == 5


def test_only_delete_all_removes_every_key(kv, key):
    kv.put(key, "1")
    for delete in (kv.delete_prefix, kv.transaction().delete_prefix):
        with pytest.raises(ValueError, match="delete_all"):
            delete("")
    assert kv.transaction().delete_all().commit().deleted >= 1
    kv.put(key, "1")
    assert kv.delete_all() == 1


def test_a_failed_transaction_is_false(kv, key):
    assert kv.transaction().put(key, "taken").commit()
    assert not kv.transaction().when_value(key, "free").put(key, "mine").commit()


def test_a_token_leaves_the_machine_only_encrypted():
    for url in ("http://192.0.2.1:4780", "http://kv.test:4780"):
        with pytest.raises(ValueError, match="clear text"):
            octopii.Client(["http://127.0.0.1:4780", url], token="t")
        octopii.Client(url, token="t", allow_clear_text=True).close()
    octopii.Client(["http://localhost:1", "http://[::1]:1", "https://kv.test"], token="t").close()


def test_lease_ends_with_its_block(kv, key):
    with kv.lease(ttl=60) as lease:
        kv.put(key, "up", lease=lease.id)
        assert kv.entry(key).lease == lease.id
    assert kv.get(key) is None
    with pytest.raises(octopii.LeaseLost):
        lease.check()
    with pytest.raises(octopii.NotFound):
        kv.put(key, "up", lease=lease.id)


def test_lock_excludes_and_fences(kv, key):
    name, tokens = f"{key.decode()}/ é", []

    def take():
        with kv.lock(name, ttl=60) as lock:
            tokens.append(lock.token)

    rival = threading.Thread(target=take, daemon=True)
    with kv.lock(name, ttl=60) as lock:
        with pytest.raises(octopii.LockHeld), kv.lock(name, ttl=60, wait=0.1):
            pass
        rival.start()
        assert lock.transaction().put(key, "mine").commit().succeeded
        time.sleep(0.2)
        assert tokens == []
    assert wait_for(lambda: tokens)[0] > lock.token
    assert not lock.transaction().put(key, "stale").commit().succeeded
    rival.join()


def test_others_see_the_value_of_each_holder(kv, key):
    name, is_seen = key.decode(), threading.Event()

    def follow():
        with kv.lock(name, value=b"\xff", ttl=60):
            is_seen.wait(60)

    with kv.lock(f"{name}-longer", value="other", ttl=60):
        holders = kv.observe_holder(name)
        assert next(holders) is kv.holder(name) is None
        with kv.lock(name, value="web1", ttl=60) as lock:
            assert next(holders) == kv.holder(name) == octopii.Holder(b"web1", lock.token)
            threading.Thread(target=follow, daemon=True).start()
            wait_for(lambda: kv.list(f"lock-queue/{name}/").entries)
        second = next(holders)
        assert (second.value, second) == (b"\xff", kv.holder(name))
        is_seen.set()
        assert next(holders) is None
        holders.close()
    with pytest.raises(octopii.Error, match="4 KiB"), kv.lock(name, value=bytes(4097)):
        pass


def test_observer_gets_the_keys_at_once_and_after_each_change(kv, key):
    a, b = key + b"a", key + b"b"
    kv.put(a, "1")
    states = kv.observe(key)
    first = next(states)
    kv.transaction().delete(a).put(b, "").commit()
    assert (next(states), first) == ({b: b""}, {a: b"1"})
    states.close()


def test_exception_frees_the_lock(kv, key):
    with pytest.raises(ZeroDivisionError), kv.lock(key.decode(), ttl=60):
        raise ZeroDivisionError
    assert kv.get(b"locks/" + key) is None


def test_refusals_have_their_code(cluster, key):
    tokens = {"unauthenticated": "wrong", "permission_denied": cluster.create_token("--read-only")}
    for code, token in tokens.items():
        with cluster.client(token=token) as client, pytest.raises(octopii.Error) as caught:
            client.kv.put(key, "")
        assert caught.value.code == code
    with cluster.client() as client:
        assert client.methods() == []
        with pytest.raises(octopii.NotFound):
            client.call("bank.balance", "ann")
        with pytest.raises(octopii.Error, match="ttl_ms"), client.kv.lease(ttl=0):
            pass
        with pytest.raises(ValueError, match="empty"):
            client.kv.get("")
        with pytest.raises(ValueError, match="too long"):
            client.kv.get("é" * 20_000)
        with pytest.raises(TypeError):
            client.kv.put(key, 5)
