"""Failures that a real cluster does not show on demand, and calls, with scripted responses."""

import http.server
import json
import threading
import time
from types import SimpleNamespace

import httpx
import pytest
from conftest import wait_for

import octopii

pytestmark = pytest.mark.usefixtures("each_client")

URLS = ["http://127.0.0.1:1", "http://127.0.0.1:2"]
REFUSED, LOST = httpx.ConnectError("refused"), httpx.ReadError("lost")


def ok(body):
    return httpx.Response(200, json=body)


def error(status, code):
    return httpx.Response(status, json={"code": code, "message": code})


def lock_key(token):
    return {"key": "locks/a", "value": "", "created": token, "modified": token, "lease": "5"}


def stream(*events, rest=""):
    """Returns a stream of events that arrives byte by byte."""
    text = "".join(f"event: {name}\ndata: {json.dumps(data)}\n\n" for name, data in events) + rest
    pieces = (bytes([byte]) for byte in text.encode())
    return httpx.Response(200, headers={"content-type": "text/event-stream"}, content=pieces)


def scripted(*answers, timeout=60):
    """Returns a client that gets these answers, and its requests. The last answer repeats."""
    requests = []

    def answer(request):
        requests.append(request)
        next = answers[min(len(requests), len(answers)) - 1]
        if isinstance(next, Exception):
            raise next
        return next(request) if callable(next) else next

    transport = httpx.MockTransport(answer)
    return octopii.Client(URLS, token="t", timeout=timeout, transport=transport), requests


def test_write_keeps_its_key_and_stays_with_the_node_that_works():
    failures = [LOST, error(504, "outcome_unknown"), httpx.Response(502, text="<html>")]
    client, requests = scripted(*failures, ok({"revision": str(2**64 - 1)}))
    assert client.kv.put("a", "1") == client.kv.put("a", "1") == 2**64 - 1
    assert [request.url.port for request in requests] == [1, 2, 1, 2, 2]
    *retries, other = [request.headers["idempotency-key"] for request in requests]
    assert len(set(retries)) == 1
    assert other not in retries


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ([REFUSED, error(503, "unavailable")], octopii.Unavailable),
        ([LOST, REFUSED], octopii.OutcomeUnknown),
        ([LOST, error(401, "unauthenticated")], octopii.OutcomeUnknown),
    ],
)
def test_failed_write_says_whether_it_may_have_been_made(answers, expected):
    with pytest.raises(expected):
        scripted(*answers, timeout=0.5)[0].kv.put("a", "1")


def test_node_that_knows_no_token_is_not_taken_for_the_cluster():
    unknown, electing = error(401, "unauthenticated"), error(503, "unavailable")
    client, requests = scripted(unknown, electing, unknown, ok({"revision": "7"}))
    assert client.kv.put("a", "1") == client.kv.put("a", "1") == 7
    assert [request.url.port for request in requests] == [1, 2, 1, 2, 2]
    for other in (unknown, REFUSED):
        client, requests = scripted(unknown, other)
        with pytest.raises(octopii.Error) as caught:
            client.kv.put("a", "1")
        assert (caught.value.code, len(requests)) == ("unauthenticated", 2)


def test_call_is_repeated_only_if_that_is_safe():
    client, requests = scripted(REFUSED, LOST, LOST, ok(7))
    with pytest.raises(octopii.OutcomeUnknown):
        client.call("bank.pay", {"to": "ann"})
    assert len(requests) == 2
    assert client.call("sum", 3, 4, idempotent=True) == 7
    assert requests[-1].content == b"3\n4"
    assert not any("idempotency-key" in request.headers for request in requests)


def test_stream_of_responses_needs_its_end():
    first = ("message", 1)
    client, _ = scripted(stream(first, ("message", None), ("end", None)), stream(first))
    assert list(client.stream("count")) == [1, None]
    with pytest.raises(octopii.OutcomeUnknown):
        list(client.stream("count"))


def test_watch_resumes_behind_the_last_complete_event():
    def ready(revision):
        return "ready", {"revision": str(revision)}

    def change(revision):
        return "change", {"revision": str(revision), "events": []}

    client, requests = scripted(
        stream(ready(4), rest=":\n\n"),
        stream(ready(4), change(6), rest='event: change\ndata: {"revision":"8","events":[]}\n'),
        stream(ready(6), change(8), ("error", {"code": "unavailable", "message": ""})),
        stream(ready(8), ("error", {"code": "compacted", "message": ""})),
    )
    changes = client.kv.watch("a")
    assert [next(changes).revision, next(changes).revision] == [6, 8]
    with pytest.raises(octopii.Compacted):
        next(changes)
    starts = [(request.url.port, request.url.params.get("from")) for request in requests]
    assert starts == [(1, None), (2, "5"), (1, "7"), (2, "9")]


def test_watch_gives_up_at_a_server_that_answers_with_a_page(monkeypatch):
    # With random pauses, up to 26 requests would fit into the time.
    monkeypatch.setattr("random.uniform", max)

    def page(_):
        assert len(requests) < 20, "the watch never gives up"
        return httpx.Response(200, html="<html>\n\n</html>")

    client, requests = scripted(page, timeout=0.3)
    with pytest.raises(octopii.Unavailable, match="is not from Octopii"):
        client.kv.watch("a")


@pytest.mark.parametrize("failure", [(404, "not_found"), (503, "unavailable")])
def test_lease_is_renewed_until_it_is_lost(failure, each_client, monkeypatch):
    def later(request):
        return ok({"id": "5"}) if request.method == "DELETE" else error(*failure)

    def is_lost(lease):
        try:
            lease.check()
        except octopii.LeaseLost:
            return True

    client, requests = scripted(*[ok({"id": "5"})] * 6, later)
    # Only requests take time, so a slow machine cannot lose the lease.
    monkeypatch.setattr(f"{each_client}.lease._now", lambda: len(requests) / 8)
    with pytest.raises(octopii.LeaseLost), client.kv.lease(ttl=0.5) as lease:
        wait_for(lambda: is_lost(lease))
    assert [request.url.path for request in requests[1:7]] == ["/v1/leases/5/renew"] * 6
    assert any(request.method == "DELETE" for request in requests)


def test_wait_for_a_lock_outlasts_a_late_failover(each_client, monkeypatch):
    now = 0.0

    def answer(request):
        """The first node dies after 50 s. The lock becomes free after 200 s."""
        nonlocal now
        if request.url.path.startswith("/v1/kv/"):
            return ok(lock_key(9))
        if not request.url.path.startswith("/v1/locks/"):
            return ok({"id": "5"})
        if now == 0:
            now = 50.0
            raise LOST
        wait = json.loads(request.content)["wait_ms"] / 1000
        limit = request.extensions["timeout"]["read"]
        now += min(wait, limit)
        if limit < wait:
            raise httpx.ReadTimeout("silent")
        return error(409, "lock_held") if now < 200 else ok({"key": "locks/a", "token": "9"})

    for module in ("nodes", "lock"):
        monkeypatch.setattr(f"{each_client}.{module}.time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(f"{each_client}.lock._LONGEST_WAIT", 60)
    with scripted(answer, timeout=30)[0].kv.lock("a", ttl=3600) as lock:
        assert lock.token == 9


def test_end_of_a_block_reports_a_lost_key_but_no_failed_release(caplog, each_client, monkeypatch):
    monkeypatch.setattr(f"{each_client}.lease._LEAVING", 0.5)
    monkeypatch.setattr(f"{each_client}.lease._LAST_ATTEMPT", 0.1)

    def hold(*answers):
        granted = ok({"id": "5"}), ok({"key": "locks/a", "token": "9"})
        client, _ = scripted(*granted, *answers, timeout=0.5)
        with client, client.kv.lock("a", ttl=3600):
            pass

    for changed in (error(404, "not_found"), ok(lock_key(10))):
        with pytest.raises(octopii.LeaseLost, match="removed or overwritten"):
            hold(changed, ok({"id": "5"}))
    assert caplog.text == ""
    hold(ok(lock_key(9)), REFUSED)
    assert "lease 5, so its keys and locks may remain for 3600 s" in caplog.text
    hold(REFUSED)
    assert "cannot confirm that the lock locks/a was held" in caplog.text


@pytest.mark.parametrize("block", ["lease", "lock"])
def test_leaving_in_an_outage_takes_seconds_and_is_completed_afterwards(block):
    def answer(request):
        if is_down:
            raise REFUSED
        if request.method == "DELETE":
            revoked.append(request.url.path)
        return ok({"id": "5", **lock_key("9"), "token": "9"})

    is_down, revoked = False, []
    kv = scripted(answer, timeout=240)[0].kv
    with kv.lease(ttl=3600) if block == "lease" else kv.lock("a", ttl=3600):
        is_down, start = True, time.monotonic()
    assert time.monotonic() - start < 60
    is_down = False
    assert wait_for(lambda: revoked) == ["/v1/leases/5"]


def test_observer_reads_again_after_a_compaction_or_an_outage(each_client, monkeypatch):
    def listing(revision, **values):
        entries = [{**lock_key("1"), "key": key, "value": value} for key, value in values.items()]
        return ok({"revision": str(revision), "entries": entries, "more": False})

    def answer(request):
        if len(answers) == 2 and request.url.path != "/v1/kv":
            raise REFUSED
        return answers.pop(0)

    ready = "ready", {"revision": "4"}
    removal = "change", {"revision": "5", "events": [{"key": "a", "value": None}]}
    compacted = "error", {"code": "compacted", "message": ""}
    answers = [
        listing(4, a="1", b="1"),
        stream(ready, removal, compacted),
        listing(8, b="1"),
        listing(9, b="2"),
        error(403, "permission_denied"),
    ]
    monkeypatch.setattr(f"{each_client}.watch._COMMENT_PERIOD", 0)
    states = scripted(answer, timeout=0.5)[0].kv.observe()
    expected = [{b"a": b"1", b"b": b"1"}, {b"b": b"1"}, {b"b": b"2"}]
    assert [next(states) for _ in expected] == expected
    with pytest.raises(octopii.Error, match="permission_denied"):
        next(states)


def test_observer_waits_for_a_cluster_that_is_down_at_its_start(caplog):
    def answer(_):
        if "still waiting for the keys" not in caplog.text:
            raise REFUSED
        return ok({"revision": "1", "entries": [], "more": False})

    assert next(scripted(answer, timeout=0.1)[0].kv.observe()) == {}


def test_revocation_outlasts_the_timeout_of_its_client(each_client, monkeypatch):
    def answer(request):
        if request.method == "DELETE" and len(requests) < 20:
            raise REFUSED
        return ok({"id": "5"})

    monkeypatch.setattr(f"{each_client}.lease._LEAVING", 0)
    client, requests = scripted(answer, timeout=0.05)
    with client.kv.lease(ttl=3600):
        pass
    wait_for(lambda: len(requests) == 20)


def test_nested_blocks_share_their_wait_in_an_outage(each_client, monkeypatch):
    def answer(request):
        if request.method != "DELETE":
            return ok({"id": str(len(requests))})
        limits.setdefault(request.url.path, request.extensions["timeout"]["connect"])
        raise REFUSED

    monkeypatch.setattr(f"{each_client}.lease._LEAVING", 1)
    (client, requests), limits = scripted(answer), {}
    with client, client.kv.lease(ttl=3600), client.kv.lease(ttl=3600):
        pass
    assert limits["/v1/leases/1"] <= 0.25


@pytest.mark.parametrize("wait", [None, 0.3])
def test_lock_without_a_cluster_is_unavailable(wait):
    with pytest.raises(octopii.Unavailable), scripted(LOST, timeout=0.1)[0].kv.lock("a", wait=wait):
        pass


@pytest.mark.parametrize(
    "garbage",
    [
        lambda _: httpx.Response(200, text='{"revision": "7", "entr'),
        lambda _: httpx.Response(200, content=b"\xff<html>"),
        lambda _: ok({"status": "fine"}),
        lambda _: ok([]),
        lambda _: stream(rest="event: ready\ndata: {\n\n"),
        lambda _: stream(("error", 5)),
        OSError("from a transport"),
    ],
)
def test_unreadable_response_is_a_failure_of_its_node(garbage, each_client, monkeypatch):
    monkeypatch.setattr(f"{each_client}.watch._COMMENT_PERIOD", 0)
    assert scripted(garbage, ok({"revision": "7"}))[0].kv.put("a", "1") == 7
    client = scripted(garbage, timeout=0.05)[0]
    kv = client.kv
    for read in (kv.list, kv.watch, client.methods, lambda: kv.get("a")):
        with pytest.raises(octopii.Unavailable):
            read()
    for write in (kv.transaction().commit, kv.lease().__enter__, lambda: kv.delete("a")):
        with pytest.raises(octopii.OutcomeUnknown):
            write()


def test_closed_client_and_invalid_times():
    client, requests = scripted(ok({}))
    for block in (client.kv.lease(ttl=float("inf")), client.kv.lock("a", wait=float("nan"))):
        with pytest.raises(ValueError, match="number of seconds"), block:
            pass
    client.close()
    with pytest.raises(octopii.Error, match="closed"):
        client.kv.get("a")
    assert requests == []


def test_a_call_that_no_node_takes_ends_with_the_timeout_of_the_client():
    client, _ = scripted(REFUSED, timeout=0.2)
    with pytest.raises(octopii.Unavailable, match=r"in 0\.2 s"):
        client.call("slow", timeout=3600)


def test_token_from_an_unset_variable_is_refused():
    with pytest.raises(ValueError, match="the token"):
        octopii.Client(URLS, token=None)


def test_authorities_are_not_dropped_silently():
    with pytest.raises(ValueError, match="ca_file"):
        octopii.Client(URLS, token="t", ca_file="ca.pem", transport=httpx.MockTransport(ok))


@pytest.mark.parametrize("nodes", [[], "127.0.0.1:4780", "http://127.0.0.1:1/v1", "http://a:b"])
def test_wrong_nodes_are_refused(nodes):
    with pytest.raises(ValueError, match=r"such as http://"):
        octopii.Client(nodes, token="t")


def test_client_leaves_a_node_without_a_quorum_behind_its_only_address():
    connections = []

    class Balanced(http.server.BaseHTTPRequestHandler):
        """Leads the first connection to a node without a quorum."""

        protocol_version = "HTTP/1.1"

        def setup(self):
            super().setup()
            connections.append(self)

        def do_PUT(self):
            self.rfile.read(int(self.headers["content-length"]))
            is_cut_off = self is connections[0]
            refusal = {"code": "unavailable", "message": "no quorum"}
            body = json.dumps(refusal if is_cut_off else {"revision": "7"}).encode()
            self.send_response(503 if is_cut_off else 200)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Balanced) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        try:
            with octopii.Client([url], token="t", timeout=10) as client:
                assert client.kv.put("a", "1") == client.kv.put("a", "1") == 7
        finally:
            server.shutdown()
    assert len(connections) == 2
