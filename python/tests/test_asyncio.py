"""What only `AsyncClient` does. The other modules run most of their tests with it too."""

import asyncio
import os
import threading

import pytest
from test_deployment import fork, silent_node
from test_manual import PYTHON, blocks
from test_releases import LARGE, Site

import octopii


def connect(cluster, urls=None):
    return octopii.AsyncClient(urls or cluster.urls, token=cluster.token, timeout=120)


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
            # As with anyio, which cancels a task until it has ended.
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
