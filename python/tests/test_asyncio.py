"""What only `AsyncClient` does. The other modules run most of their tests with it too."""

import asyncio
import contextlib
import gc
import os
import threading
from types import SimpleNamespace

import anyio
import httpx
import pytest
from test_deployment import fork, silent_node
from test_failures import lock_key
from test_manual import PYTHON, blocks
from test_releases import LARGE, Site

import octopii
from octopii._async import connections


def connect(cluster, urls=None):
    return octopii.AsyncClient(urls or cluster.urls, token=cluster.token, timeout=120)


def mocked(answer, **options):
    transport = httpx.MockTransport(answer)
    return octopii.AsyncClient("http://127.0.0.1:1", token="t", transport=transport, **options)


def run(cluster, test):
    async def main():
        async with asyncio.timeout(120), connect(cluster) as client:
            return await test(client.kv)

    return asyncio.run(main())


async def cancel_after(steps, work):
    """Cancels `work` after some rounds of the event loop. Returns whether it was still running."""
    task = asyncio.create_task(work)
    for _ in range(steps):
        await asyncio.sleep(0)
    is_running = task.cancel()
    await asyncio.wait([task])
    assert task.cancelled() == is_running
    return is_running


def test_cancellation_at_any_point_ends_a_request_and_spares_the_next(cluster, key):
    async def main():
        for steps in range(60):
            async with connect(cluster) as client:
                await cancel_after(steps, client.kv.get(key))
                assert await client.kv.get(key) is None
                await cancel_after(steps, client.kv.get(key))
                assert await client.kv.get(key) is None

    asyncio.run(main())


def test_cancelled_waiter_leaves_the_queue_and_cancelled_holder_frees_the_lock(cluster, key):
    name = key.decode()

    async def test(kv):
        async def hold():
            async with kv.lock(name, ttl=600):
                await asyncio.Event().wait()

        holder = asyncio.create_task(hold())
        await anext(it async for it in kv.observe_holder(name) if it)
        waiter = asyncio.create_task(hold())
        await anext(it async for it in kv.observe(f"lock-queue/{name}/") if it)

        for task, prefix in [(waiter, "lock-queue"), (holder, "locks")]:
            while task.cancel():
                await asyncio.sleep(0)
            assert task.cancelled()
            assert (await kv.list(f"{prefix}/{name}")).entries == []

    run(cluster, test)


def test_cancellation_ends_the_wait_for_a_silent_node(cluster):
    async def main():
        async with connect(cluster, [url]) as client:
            for work in (
                client.kv.get("a"),
                anext(client.kv.watch()),
                client.kv.lock("a").__aenter__(),
            ):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(work, 0.1)
        await asyncio.sleep(0.1)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    with silent_node() as (_, url):
        asyncio.run(main())


def test_release_under_a_cancelled_scope_of_anyio_does_not_spin(monkeypatch):
    async def answer(request):
        if request.method == "DELETE":
            await asyncio.sleep(0.2)
            revoked.append(request.url.path)
        return httpx.Response(200, json={"id": "5"})

    async def counted(*arguments, **options):
        waits.append(1)
        return await wait(*arguments, **options)

    async def main():
        with anyio.CancelScope() as scope:
            async with mocked(answer).kv.lease(ttl=600):
                scope.cancel()
                await asyncio.Event().wait()

    revoked, waits, wait = [], [], asyncio.wait
    monkeypatch.setattr(asyncio, "wait", counted)
    asyncio.run(main())
    assert (revoked, len(waits)) == (["/v1/leases/5"], 1)


def test_requests_with_timeouts_of_their_own_fail_over(cluster, key):
    async def main():
        async with asyncio.timeout(30), connect(cluster, [url, *cluster.urls]) as client:
            while True:
                with contextlib.suppress(TimeoutError):
                    return await asyncio.wait_for(client.kv.get(key), 0.4)

    with silent_node() as (_, url):
        assert asyncio.run(main()) is None


def test_request_waits_for_its_turn_while_the_cluster_serves_others(monkeypatch):
    async def answer(_):
        nonlocal now
        now += 0.002
        await asyncio.sleep(0.001)
        return httpx.Response(200, json={"revision": "1"})

    async def main():
        kv = mocked(answer, timeout=0.2).kv
        return await asyncio.gather(*(kv.put("a", "1") for _ in range(300)))

    now = 0
    monkeypatch.setattr("octopii._async.nodes.time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setitem(connections._TURNS, connections.Lane.DATA, 1)
    assert asyncio.run(main()) == [1] * 300


def test_crowd_of_tasks_waits_for_a_lock_in_its_own_process(cluster, key):
    name, queue = key.decode(), b"lock-queue/" + key

    async def test(kv):
        async def count():
            async with kv.lock(name, ttl=600):
                lengths.append(len((await kv.list(queue)).entries))

        lengths = []
        async with kv.lock(name, ttl=600):
            counting = asyncio.gather(*(count() for _ in range(40)))
            await anext(it async for it in kv.observe(queue) if len(it) >= 16)
            with pytest.raises(octopii.LockHeld):
                await kv.lock(name, wait=0.1).__aenter__()
        await counting
        assert max(lengths) <= 16

    run(cluster, test)


@pytest.mark.parametrize("wait", [0, None])
def test_crowd_at_a_lock_learns_of_an_outage(wait):
    def answer(request):
        raise httpx.ConnectError("refused")

    async def main():
        kv = mocked(answer, timeout=0.1).kv
        taking = (kv.lock("a", wait=wait).__aenter__() for _ in range(40))
        return await asyncio.gather(*taking, return_exceptions=True)

    assert {type(error) for error in asyncio.run(main())} == {octopii.Unavailable}


def test_lock_does_not_wait_behind_puts_and_a_cancelled_call_is_no_outage():
    async def answer(request):
        if request.method == "PUT" or "/call/" in request.url.path:
            await asyncio.Event().wait()
        return httpx.Response(200, json={"id": "5", **lock_key("9"), "token": "9"})

    async def main():
        client = mocked(answer, timeout=240)
        puts = [asyncio.create_task(client.kv.put("a", "1")) for _ in range(100)]
        await asyncio.sleep(0)
        async with asyncio.timeout(60), client.kv.lock("a", ttl=600):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(client.call("slow"), 0.2)
            assert client._nodes.outage == 0
        assert not any(put.done() for put in puts)

    asyncio.run(main())


def test_connections_of_a_burst_are_closed_later(cluster, key, monkeypatch):
    async def test(kv):
        gc.collect()
        files = len(os.listdir("/dev/fd"))
        await asyncio.gather(*(kv.get(key) for _ in range(60)))
        monkeypatch.setattr("octopii._async.pool._IDLE_TIME", 0)
        await kv.get(key)
        assert len(os.listdir("/dev/fd")) - files < 10

    run(cluster, test)


@pytest.mark.parametrize("method", ["watch", "observe"])
def test_polling_with_short_timeouts_needs_one_connection(method):
    async def body():
        yield b'event: ready\ndata: {"revision": "1"}\n\n'
        await is_changed.wait()
        yield b'event: change\ndata: {"revision": "2", "events": [{"key": "a", "value": ""}]}\n\n'

    async def answer(request):
        paths.append(request.url.path)
        await asyncio.sleep(0.05)
        if request.url.path == "/v1/kv":
            return httpx.Response(200, json={"revision": "1", "entries": [], "more": False})
        return httpx.Response(200, headers={"content-type": "text/event-stream"}, content=body())

    async def main():
        items = getattr(mocked(answer).kv, method)()
        for _ in range(30):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(anext(items), 0.01)
        is_changed.set()
        async for item in items:
            if item:
                return item

    paths, is_changed = [], asyncio.Event()
    expected = octopii.Change(2, [octopii.Event(b"a", b"")]) if method == "watch" else {b"a": b""}
    assert asyncio.run(main()) == expected
    assert paths.count("/v1/watch") == 1


def test_loss_of_a_lock_cancels_its_block(cluster, key):
    async def test(kv):
        async def hold():
            async with kv.lock(key.decode(), ttl=600):
                await kv.delete(b"locks/" + key)
                await asyncio.Event().wait()

        with pytest.raises(octopii.LeaseLost, match="removed or overwritten"):
            await hold()
        assert asyncio.current_task().cancelling() == 0

    run(cluster, test)


def test_timeout_inside_a_block_is_no_loss(cluster):
    async def test(kv):
        with pytest.raises(TimeoutError):
            async with kv.lease(ttl=600):
                await asyncio.wait_for(asyncio.Event().wait(), 0)

    run(cluster, test)


def test_cancelled_read_of_a_watch_loses_no_change(cluster, key):
    async def test(kv):
        async def read():
            seen.append((await anext(changes)).revision)

        written, seen = [], []
        async with kv.watch(key) as changes:
            for steps in range(30):
                writing = asyncio.create_task(kv.put(key, "1"))
                await cancel_after(steps * 3, read())
                written.append(await writing)
            while len(seen) < len(written):
                await read()
        assert seen == written

    run(cluster, test)


@pytest.mark.parametrize("closes_client", [False, True])
def test_closing_ends_a_watch_in_another_task(cluster, key, closes_client):
    async def main():
        async with connect(cluster) as client, client.kv.watch(key) as changes:
            reading = asyncio.ensure_future(anext(changes, None))
            await asyncio.sleep(0.1)
            await (client if closes_client else changes).aclose()
            # The next comment of the node would also end the read, after 5 s.
            return await asyncio.wait_for(reading, 4)

    if closes_client:
        with pytest.raises(octopii.Error, match="closed"):
            asyncio.run(main())
    else:
        assert asyncio.run(main()) is None


def test_flood_of_tasks_needs_few_connections_and_no_thread(cluster, key):
    async def test(kv):
        files, threads = len(os.listdir("/dev/fd")), set(threading.enumerate())
        async with kv.lock(key.decode(), ttl=600):
            await asyncio.gather(*(kv.put(b"%s/%d" % (key, n), "1") for n in range(600)))
            assert len(os.listdir("/dev/fd")) - files < 150
            assert set(threading.enumerate()) <= threads
        assert await kv.delete_prefix(key) == 600

    run(cluster, test)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_client_works_in_a_later_loop_and_after_a_fork(cluster, key):
    client = connect(cluster)

    def read():
        assert asyncio.run(client.kv.get(key)) == b"1"

    asyncio.run(client.kv.put(key, "1"))
    fork(read)
    read()


def test_cancelled_copy_of_a_release_leaves_nothing_and_writes_outside_the_loop(
    cluster, key, tmp_path, monkeypatch
):
    site = Site(cluster, key.decode(), tmp_path)
    site.put(large=LARGE, page=b"good")
    write, has_begun, goes_on = octopii._staging.Staging.write, threading.Event(), threading.Event()

    def slow_write(*arguments):
        has_begun.set()
        assert goes_on.wait(60)
        write(*arguments)

    async def main():
        async with connect(cluster) as client:
            copying = asyncio.create_task(client.releases.get(site.name, site.copy))
            await asyncio.to_thread(has_begun.wait, 60)
            copying.cancel()
            await asyncio.sleep(0.05)
            goes_on.set()
            with pytest.raises(asyncio.CancelledError):
                await copying

    monkeypatch.setattr("octopii._staging.Staging.write", slow_write)
    asyncio.run(main())
    assert os.listdir(site.copies) == []


def test_example_of_the_guide(cluster, capsys):
    [code] = blocks(PYTHON, "asyncio", "python")
    exec(code, {"octopii": octopii, "nodes": cluster.urls, "token": cluster.token})
    assert [capsys.readouterr().out] == blocks(PYTHON, "asyncio", "text")
