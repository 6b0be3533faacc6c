"""`Client` across forks and in the threads of asyncio, against a real cluster."""

import asyncio
import contextlib
import multiprocessing
import socket
import threading

import httpx
import pytest
from conftest import wait_for

import octopii


def fork(work):
    """Runs `work` in a child of this process, and waits for its success."""
    child = multiprocessing.get_context("fork").Process(target=work, daemon=True)
    child.start()
    child.join(60)
    assert child.exitcode == 0


@contextlib.contextmanager
def silent_node():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server, f"http://127.0.0.1:{server.getsockname()[1]}"


def test_child_has_connections_of_its_own(cluster, key, monkeypatch):
    ports, send = [], httpx.Client.send

    def record(*arguments, **options):
        response = send(*arguments, **options)
        ports.append(response.extensions["network_stream"].get_extra_info("client_addr"))
        return response

    def child():
        assert client.kv.get(key) == b"1"
        assert ports[1] != ports[0]
        client.close()

    monkeypatch.setattr(httpx.Client, "send", record)
    with cluster.client() as client:
        client.kv.put(key, "1")
        fork(child)
        assert client.kv.get(key) == b"1"


def test_transport_that_the_parent_has_used_is_refused(cluster, key):
    def child():
        with pytest.raises(octopii.Error, match="fork"):
            client.kv.get(key)

    with cluster.client(transport=httpx.HTTPTransport()) as client:
        fork(lambda: client.kv.put(key, "1"))
        assert client.kv.get(key) == b"1"
        fork(child)


def test_lock_stays_with_the_parent(kv, key):
    def child():
        for use in (lock.check, lock.transaction, lambda: block.__exit__(None, None, None)):
            with pytest.raises(octopii.LeaseLost, match="fork"):
                use()

    block = kv.lock(key.decode(), ttl=60)
    with block as lock:
        fork(child)
        assert lock.transaction().commit().succeeded


def test_parent_and_child_each_get_all_changes(kv, key):
    def read():
        assert [next(changes).revision for _ in written] == written
        changes.close()

    with kv.watch(key) as changes:
        written = [kv.put(key, "1"), kv.put(key, "2")]
        fork(changes.close)
        fork(read)
        read()


@pytest.mark.parametrize("closes_client", [False, True])
def test_closing_ends_a_watch_in_a_thread(cluster, key, closes_client):
    async def main():
        reading = asyncio.create_task(asyncio.to_thread(list, changes))
        await asyncio.sleep(0.1)
        (client if closes_client else changes).close()
        # The next comment of the node would also end the read, after 5 s.
        return await asyncio.wait_for(reading, 4)

    with cluster.client() as client, client.kv.watch(key) as changes:
        if closes_client:
            with pytest.raises(octopii.Error, match="closed"):
                asyncio.run(main())
        else:
            assert asyncio.run(main()) == []


def test_closing_ends_a_watch_that_waits_for_a_silent_node(cluster, key):
    with silent_node() as (server, url), cluster.client([cluster.urls[0], url]) as client:
        changes, read = client.kv.watch(key), []
        reader = threading.Thread(target=lambda: read.append(list(changes)), daemon=True)
        reader.start()
        cluster.kill(cluster.urls[0])
        with server.accept()[0]:
            changes.close()
            wait_for(lambda: read == [[]], 20)


def test_cancelled_waiter_ends_its_thread_and_leaves_the_queue(cluster, kv, key):
    name, queue = key.decode(), b"lock-queue/" + key

    def work(kv, cancel):
        with pytest.raises(octopii.Error) as caught, kv.lock(name, ttl=600, cancel=cancel):
            pass
        return caught.value.code

    async def main(kv, has_begun):
        cancel = threading.Event()
        waiting = asyncio.create_task(asyncio.to_thread(work, kv, cancel))
        try:
            await asyncio.to_thread(wait_for, has_begun)
        finally:
            cancel.set()
        assert await asyncio.wait_for(waiting, 20) == "cancelled"

    with kv.lock(name, ttl=600):
        asyncio.run(main(kv, lambda: kv.list(queue).entries))
        assert kv.list(queue).entries == []
    with silent_node() as (server, url), cluster.client([url]) as client:
        accepted = []
        asyncio.run(main(client.kv, lambda: accepted.append(server.accept()[0]) or True))
        accepted[0].close()
