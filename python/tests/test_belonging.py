"""Which nodes a client uses: each address of a name, and no node from before a restore."""

import contextlib
import os
import pickle
import socket
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx
import pytest
from conftest import Cluster, free_addresses

import octopii

pytestmark = pytest.mark.usefixtures("each_client")

Names = dict[str, list[str]]


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Names:
    """The only names that exist. Other hosts must be addresses."""
    known: Names = {}
    resolve = socket.getaddrinfo

    def fake(host: str, port: int | None, *_: int, **__: int) -> list[Any]:
        options = {"type": socket.SOCK_STREAM, "flags": socket.AI_NUMERICHOST}
        return [info for at in known.get(host, [host]) for info in resolve(at, port, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", fake)
    return known


@pytest.fixture
def port() -> Iterator[int]:
    """A port at which 127.0.0.1 accepts connections but never answers, like a frozen node."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


@contextlib.contextmanager
def node(address: str, port: int, code: str = "not_found") -> Iterator[list[str]]:
    """Answers each request with this error. Yields the `Host` of each."""
    hosts: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            hosts.append(self.headers["Host"])
            self.send_response(400)
            self.end_headers()
            self.wfile.write(f'{{"code": "{code}", "message": ""}}'.encode())

    with ThreadingHTTPServer((address, port), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield hosts
        finally:
            server.shutdown()


def test_each_address_of_a_name_is_a_node(names: Names, port: int) -> None:
    names["kv.test"] = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
    url = f"http://kv.test:{port}"
    with octopii.Client(url, token="t", timeout=4, allow_clear_text=True) as client:
        with node("127.0.0.2", port, "unavailable") as full, node("127.0.0.3", port) as healthy:
            assert client.kv.get("a") is client.kv.get("a") is None
        assert (full, healthy) == ([f"kv.test:{port}"], [f"kv.test:{port}"] * 2)

        names["kv.test"] = ["127.0.0.4"]
        with node("127.0.0.4", port):
            assert client.kv.get("a") is None


def test_silent_name_server_leaves_time_for_the_other_node(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve, answers, lookups = socket.getaddrinfo, threading.Event(), []

    def silent(host: str, *args: Any, **options: Any) -> list[Any]:
        if host == "kv.test":
            lookups.append(host)
            answers.wait(60)
            raise socket.gaierror("temporary failure")
        return resolve(host, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", silent)
    urls = [f"http://kv.test:{port}", f"http://127.0.0.2:{port}"]
    with contextlib.ExitStack() as stack:
        stack.callback(answers.set)
        with pytest.raises(octopii.Unavailable, match="name server did not answer"):
            octopii.Client(urls[0], token="t", timeout=0.3, allow_clear_text=True).kv.get("a")
        assert len(lookups) == 1

        stack.enter_context(node("127.0.0.2", port))
        assert octopii.Client(urls, token="t", timeout=4, allow_clear_text=True).kv.get("a") is None


def test_slow_name_server_serves_a_later_attempt(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve, second_has_begun, end = socket.getaddrinfo, threading.Event(), threading.Event()

    def slow(host: str, *args: Any, **options: Any) -> list[Any]:
        if host == "a.test":
            second_has_begun.wait(60)
        elif host.endswith(".test"):
            second_has_begun.set()
            end.wait(60)
        return resolve("127.0.0.2", *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", slow)
    urls = [f"http://{name}.test:{port}" for name in "abc"]
    with contextlib.ExitStack() as stack:
        stack.callback(end.set)
        stack.enter_context(node("127.0.0.2", port))
        assert octopii.Client(urls, token="t", timeout=4, allow_clear_text=True).kv.get("a") is None


def test_tls_is_for_the_name(names: Names, monkeypatch: pytest.MonkeyPatch) -> None:
    def send(_: httpx.Client, request: httpx.Request, **__: bool) -> httpx.Response:
        assert (request.url.host, request.extensions["sni_hostname"]) == ("::1", "kv.test")
        return httpx.Response(200, json={"revision": "7"})

    async def send_async(*arguments: Any, **options: bool) -> httpx.Response:
        return send(*arguments, **options)

    names["kv.test"] = ["::1"]
    monkeypatch.setattr(httpx.AsyncClient, "send", send_async)
    monkeypatch.setattr(httpx.Client, "send", send)
    assert octopii.Client("https://kv.test", token="t").kv.put("a", "1") == 7


def test_node_with_two_addresses_cannot_refuse_the_token_alone(names: Names, port: int) -> None:
    names.update({"wiped.test": ["127.0.0.2", "127.0.0.3"], "kv.test": ["127.0.0.4"]})
    urls = [f"http://{name}:{port}" for name in names]
    with (
        node("127.0.0.2", port, "unauthenticated"),
        node("127.0.0.3", port, "unauthenticated"),
        node("127.0.0.4", port),
    ):
        assert octopii.Client(urls, token="t", allow_clear_text=True).kv.get("a") is None
        with pytest.raises(octopii.Error) as refusal:
            octopii.Client(urls[0], token="t", allow_clear_text=True).kv.get("a")
        assert refusal.value.code == "unauthenticated"


def test_client_never_returns_to_the_cluster_from_before_a_restore(tmp_path: Path) -> None:
    def command(*words: str) -> None:
        subprocess.run([os.environ["OCTOPII_BINARY"], "cluster", *words], check=True)

    (tmp_path / "new").mkdir()
    first, second = free_addresses(2)
    old, new = Cluster(tmp_path, [first]), Cluster(tmp_path / "new", [second])
    with contextlib.ExitStack() as stack:
        stack.callback(old.kill_all)
        stack.callback(new.kill_all)
        old.start()
        old.token = old.create_token()
        command("backup", f"{tmp_path}/backup", f"--node={first}")
        command("restore", f"{tmp_path}/backup", f"--data-dir={new.directory}/node1")
        new.start()
        kv = stack.enter_context(old.client(new.urls + old.urls, timeout=3)).kv
        assert kv.get("a") is None

        new.kill_all()
        with pytest.raises(octopii.Unavailable, match="before a restore"):
            kv.get("a")
        with pytest.raises((octopii.Unavailable, octopii.OutcomeUnknown)):
            kv.put("a", "lost")
        assert stack.enter_context(old.client()).kv.get("a") is None
        new.start()
        assert kv.put("a", "kept") > 10**12


def test_wrong_arguments_name_their_remedy(cluster: Cluster) -> None:
    with cluster.client() as client, client.kv.lease() as lease:
        for put in (client.kv.put, client.kv.transaction().put):
            with pytest.raises(ValueError, match=r"lease\.id"):
                put("a", "1", lease=lease)
            with pytest.raises(TypeError, match="str or bytes, not int"):
                put("a", 5)
        with pytest.raises(TypeError, match="create one in the other process"):
            pickle.dumps(client)
