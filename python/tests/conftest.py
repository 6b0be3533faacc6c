"""A real cluster of three processes. `OCTOPII_BINARY` names the command."""

import contextlib
import ctypes
import json
import os
import random
import signal
import socket
import subprocess
import time
import uuid

import httpx
import pytest
from bridge import bridged_client

import octopii

PR_SET_PDEATHSIG = 1
LIBC = ctypes.CDLL(None)
WITHOUT_UDP = "WITHOUT_UDP" in os.environ


def spawn(*command, **options):
    """Starts a process that cannot outlive the tests."""
    return subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        preexec_fn=lambda: LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL),
        **options,
    )


def wait_for(probe, limit=120):
    """Returns the first true result of `probe`."""
    end = time.monotonic() + limit
    while not (result := probe()):
        assert time.monotonic() < end, f"{probe} has not held in {limit} s"
        time.sleep(0.05)
    return result


def node_address(url):
    """Without UDP, HTTP cannot share the address of its node, which then has one of its own."""
    address = url.removeprefix("http://")
    port = int(address.split(":")[1])
    return f"127.1.{port >> 8}.{port & 255}:{port}" if WITHOUT_UDP else address


def free_addresses(count):
    """Returns ports below the range of port 0, so that a killed node can take its own again."""
    found = set()
    while len(found) < count:
        address = ("127.0.0.1", random.randrange(20_000, 32_000))
        tcp, udp = socket.socket(), socket.socket(type=socket.SOCK_DGRAM)
        with tcp, udp, contextlib.suppress(OSError):
            tcp.bind(address)
            udp.bind(address)
            found.add("{}:{}".format(*address))
    return list(found)


class Cluster:
    """Each node has one port number for QUIC and HTTP. Its URL identifies it."""

    def __init__(self, directory, addresses=None, members=None):
        """`members` are the addresses at which the nodes reach each other."""
        self.directory = directory
        self.addresses = addresses or free_addresses(3)
        self.members = members or self.addresses
        self.urls = [f"http://{address}" for address in self.addresses]
        self.processes = {}
        self.http = httpx.Client(trust_env=False, timeout=30)

    def start(self):
        """Starts the nodes that do not run, and waits until all are ready."""
        members = [f"--member={id}={address}" for id, address in enumerate(self.members, 1)]
        for id, (address, url) in enumerate(zip(self.addresses, self.urls, strict=True), 1):
            if url not in self.processes:
                options = [f"--id={id}", f"--data-dir=node{id}", *self.listening(id), *members]
                command = [os.environ["OCTOPII_BINARY"], "node", *options, f"--http={address}"]
                self.processes[url] = spawn(*command, cwd=self.directory)
        wait_for(lambda: all(self._get(url, "ready") for url in self.urls))

    def listening(self, id):
        """Returns the options for the port of a node."""
        own, listed = self.addresses[id - 1], self.members[id - 1]
        return [f"--bind={own}", *([f"--advertise={listed}"] if own != listed else [])]

    def kill(self, url):
        process = self.processes.pop(url)
        process.kill()
        process.wait()

    def kill_all(self):
        for url in list(self.processes):
            self.kill(url)

    def leader_first(self):
        """Returns the URLs, with that of the leader first."""

        def leaders():
            return [url for url in self.urls if "octopii_is_leader 1" in self._get(url, "metrics")]

        leader = wait_for(leaders)[0]
        return sorted(self.urls, key=lambda url: url != leader)

    def create_token(self, *options):
        nodes = [f"--node={node_address(url)}" for url in self.urls]
        command = [os.environ["OCTOPII_BINARY"], "http-token", "create", "--name=test", "--json"]
        # A new cluster refuses tokens until it has raised its version.
        printed = wait_for(
            lambda: subprocess.run([*command, *nodes, *options], stdout=subprocess.PIPE).stdout
        )
        return json.loads(printed)["token"]

    def client(self, urls=None, **options):
        return octopii.Client(urls or self.urls, **{"token": self.token, "timeout": 120, **options})

    def _get(self, url, path):
        assert self.processes[url].poll() is None, f"{url} has exited"
        with contextlib.suppress(httpx.TransportError):
            if (response := self.http.get(f"{url}/{path}")).is_success:
                return response.text
        return ""


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("cluster"))
    try:
        cluster.start()
        cluster.token = cluster.create_token()
        (cluster.directory / "octopii-cluster").mkdir()
        (cluster.directory / "octopii-cluster/http-token").write_text(cluster.token + "\n")
        yield cluster
    finally:
        cluster.kill_all()


@pytest.fixture
def cluster(shared_cluster):
    shared_cluster.start()
    return shared_cluster


@pytest.fixture(params=["_blocking", "_async"])
def each_client(request, monkeypatch):
    """Runs a test twice, the second time with `AsyncClient` as `Client`. Returns its package."""
    if request.param == "_async":
        monkeypatch.setattr(octopii, "Client", bridged_client)
    return f"octopii.{request.param}"


@pytest.fixture
def kv(cluster):
    with cluster.client() as client:
        yield client.kv


@pytest.fixture
def key():
    """A key or prefix that no other test uses."""
    return uuid.uuid4().hex.encode()
