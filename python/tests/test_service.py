"""The example of a service, while the cluster loses its leader and then its quorum."""

import contextlib
import os
import signal
import sys
from pathlib import Path

import pytest
from conftest import spawn, wait_for

EXAMPLE = Path(__file__).parents[1] / "examples/service.py"


class Instance:
    def __init__(self, cluster, name, directory):
        self.name, self.output = name, directory / name
        command = [sys.executable, "-X", "dev", EXAMPLE, name, f"{name}:80"]
        with self.output.open("w") as file:
            self.process = spawn(
                *command,
                *cluster.leader_first(),
                env={**os.environ, "OCTOPII_HTTP_TOKEN": cluster.token},
                stdout=file,
                stderr=file,
            )

    def last(self, topic):
        text = self.output.read_text()
        assert self.process.poll() is None, text
        return ["", *(line for line in text.splitlines() if line.startswith(topic))][-1]

    def stop(self):
        self.process.terminate()
        assert self.process.wait(60) == 0, self.output.read_text()
        assert "Traceback" not in self.output.read_text()


@pytest.fixture
def instances(cluster, tmp_path):
    started = [Instance(cluster, name, tmp_path) for name in ("web1", "web2", "web3")]
    yield started
    for instance in started:
        instance.process.kill()
        instance.process.wait()


def settle(kv, instances, version):
    """Waits until all agree on configuration, peers and a leader that writes. Returns that."""

    def agreed_leader():
        holder = kv.holder("shop/leader")
        if not holder or kv.get("shop/heartbeat") != b"%d" % holder.token:
            return None
        peers = sorted(f"{it.name}:80" for it in instances)
        for instance in instances:
            known = sorted(it for it in instance.last("peers").split("'") if it.endswith(":80"))
            has_config = version in instance.last("config")
            if not has_config or known != peers or str(holder) not in instance.last("leader"):
                return None
        return next((it for it in instances if holder.value.startswith(it.name.encode())), None)

    kv.put("shop/config/version", version)
    return wait_for(agreed_leader)


def test_service_outlasts_outages_with_one_leader_at_a_time(cluster, kv, instances):
    start = kv.put("shop/config/version", "none")
    settle(kv, instances, "first")

    cluster.kill(cluster.leader_first()[0])
    leader = settle(kv, instances, "second")

    cluster.kill(next(iter(cluster.processes)))
    wait_for(lambda: all(it.last("lost shop/peers") for it in instances))
    wait_for(lambda: leader.last("lost shop/leader"))
    instances[0].stop()
    cluster.start()
    leader = settle(kv, instances[1:], "third")

    # A paused leader goes on where it was, after another one has taken over.
    [other] = [it for it in instances[1:] if it is not leader]
    leader.process.send_signal(signal.SIGSTOP)
    settle(kv, [other], "fourth")
    leader.process.send_signal(signal.SIGCONT)
    settle(kv, instances[1:], "fifth")

    # Without its key, the leader still believes in its lock until the next renewal.
    kv.delete("locks/shop/leader")
    settle(kv, instances[1:], "sixth")

    for instance in instances[1:]:
        instance.stop()
    assert kv.list("locks/shop/").entries == []

    end, token, writers = kv.put("shop/end", ""), None, set()
    with contextlib.closing(kv.watch(start=start)) as changes:
        while (change := next(changes)).revision < end:
            for event in change.events:
                if event.key == b"locks/shop/leader":
                    token = event.value and change.revision
                elif event.key == b"shop/heartbeat":
                    assert int(event.value) == token
                    writers.add(token)
    assert len(writers) >= 3
