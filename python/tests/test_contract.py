"""The contract of keys, retries, watches, leases and locks, for all clients.

Each scenario runs the clients at once, on keys of their own, against the same fault. They begin
with the leader, so a fault of that node hits their connections too.
"""

import time

import pytest
from clients import AsyncPython, Command, End, Http, Python, Rust
from conftest import WITHOUT_UDP, wait_for
from faults import ClusterWithoutUdp, FaultyCluster

TTL = 6
"""Time to live of a lease that must survive an election and a silent node, in seconds."""

SHORT = 3
"""Time to live of a lease whose end a scenario awaits."""

LONG = 600

PATIENCE = 45
"""Limit for everything that must happen. It is far below `LONG`."""


class Jobs(dict):
    """The same operation in each client, by the name of the client."""

    def wait(self, probe):
        end = time.monotonic() + PATIENCE
        while late := {name: job for name, job in self.items() if not probe(job)}:
            assert time.monotonic() < end, f"these clients are late: {late}"
            time.sleep(0.02)

    def ends(self):
        self.wait(lambda job: job.end is not None)
        return {name: job.end for name, job in self.items()}

    def end_with(self, *expected):
        wrong = {name: self[name] for name, end in self.ends().items() if end not in expected}
        assert not wrong, f"expected {expected}"
        return self

    def begin(self):
        """Waits until each job has its lock or key."""
        self.wait(lambda job: job.lines or job.end is not None)
        return self.are_running()

    def are_running(self):
        assert not {name: job for name, job in self.items() if job.end is not None}
        return self

    def are_waiting(self):
        assert not {name: job for name, job in self.are_running().items() if job.lines}

    def release(self):
        for job in self.values():
            job.release()
        return self

    def kill(self):
        for job in self.values():
            job.kill()


class Scene:
    """All clients of one scenario. Each has a name, which is also its key, prefix or lock."""

    def __init__(self, cluster, key):
        self.urls, self.started = cluster.leader_first(), []
        self.leader = self.urls[0]
        self.clients = {
            f"{key}-rust": Rust(self.urls),
            f"{key}-command": Command(self.urls),
            f"{key}-http": Http(self.urls, cluster.token),
            f"{key}-python": Python(self.urls, cluster.token),
            f"{key}-asyncio": AsyncPython(self.urls, cluster.token),
        }
        self.observer = cluster.client(self.urls[::-1], token=cluster.operator_token, timeout=15)
        self.kv = self.observer.kv

    def all(self, operation, suffix, *arguments, **options):
        jobs = Jobs(
            (name, getattr(client, operation)(name + suffix, *arguments, **options))
            for name, client in self.clients.items()
        )
        self.started.append(jobs)
        return jobs

    def watch(self):
        return self.all("watch", "/", self.kv.list(limit=1).revision + 1)

    def queue(self, ttl, **options):
        """Returns waiters that have entered the queue of their lock."""
        waiters = self.all("lock", "", ttl, **options)
        wait_for(lambda: len(self.having("lock-queue/{}/")) == len(waiters), PATIENCE)
        return waiters

    def having(self, pattern):
        """Returns the clients for which a key with this prefix exists."""
        return [name for name in self.clients if self.kv.list(pattern.format(name)).entries]

    def check_watches(self, watches):
        """Each watch reports each key of its client once and in order, and nothing else."""
        for name in self.clients:
            # A late copy of a write would come before this one.
            self.kv.put(f"{name}/end", "end")
        watches.wait(lambda job: job.end is not None or "/end = " in "".join(job.lines[-1:]))
        for name, watch in watches.are_running().items():
            entries = sorted(self.kv.list(f"{name}/"), key=lambda entry: entry.created)
            assert watch.lines == [
                f"{entry.created} put {entry.key.decode()} = {entry.value.decode()}"
                for entry in entries
            ]

    def check_writes(self, writes):
        """An acknowledged write exists, and one that has changed nothing does not."""
        for key, job in writes.items():
            allowed = {End.DONE: [b"1"], End.UNAVAILABLE: [None], End.UNKNOWN: [b"1", None]}
            assert self.kv.get(key) in allowed.get(job.end, []), (key, job)


def check_succession(holders, waiters):
    """The waiters get the locks with higher fencing tokens, and release them."""
    for name, waiter in waiters.begin().items():
        assert int(waiter.lines[0]) > int(holders[name].lines[0])
    waiters.release().end_with(End.DONE)


@pytest.fixture(scope="module")
def faulty(tmp_path_factory):
    cluster = (ClusterWithoutUdp if WITHOUT_UDP else FaultyCluster)(
        tmp_path_factory.mktemp("contract")
    )
    try:
        cluster.form()
        yield cluster
    finally:
        cluster.close()


@pytest.fixture
def scene(faulty, key):
    faulty.heal()
    scene = Scene(faulty, key.decode()[:8])
    with scene.observer:
        yield scene
    for jobs in scene.started:
        jobs.kill()


def test_keys_and_conditions(scene):
    scene.all("get", "/a").end_with(End.MISSING)
    scene.all("put", "/a", "1", if_revision=0).end_with(End.DONE)
    scene.all("put", "/a", "2", if_revision=0).end_with(End.REFUSED)
    assert [job.lines for job in scene.all("get", "/a").end_with(End.DONE).values()] == [["1"]] * 5


@pytest.mark.parametrize("fault", ["kill", "freeze", "cut_off"])
def test_failure_of_one_node_loses_nothing(faulty, scene, fault):
    watches, leases = scene.watch(), scene.all("hold", "-host", TTL)
    holders = scene.all("lock", "", TTL).begin()
    waiters = scene.queue(TTL)
    leases.begin()
    scene.all("put", "/before", "1").end_with(End.DONE)
    watches.begin()

    # The first writes meet the fault on their way. A second execution would fail its condition.
    during = scene.all("put", "/during", "1", if_revision=0)
    getattr(faulty, fault)(scene.leader)
    failed = time.monotonic()
    scene.all("put", "/after", "1", if_revision=0).end_with(End.DONE)
    during.end_with(End.DONE)

    # Without renewals, each holder would have given up by then.
    time.sleep(max(failed + TTL - time.monotonic(), 0))
    waiters.are_waiting()
    assert scene.having("{}-host") == list(leases)
    leases.release()
    holders.release().end_with(End.DONE)
    check_succession(holders, waiters)
    leases.end_with(End.DONE)
    scene.check_watches(watches)
    assert scene.having("{}-host") == scene.having("locks/{}") == []


def test_outage_ends_holders_but_not_waiters_and_watches(faulty, scene):
    watches, leases = scene.watch(), scene.all("hold", "-host", SHORT)
    finishing = scene.all("lock", "-long", LONG)
    holders = scene.all("lock", "", SHORT).begin()
    waiters = scene.queue(SHORT)
    scene.all("put", "/before", "1").end_with(End.DONE)
    for jobs in (leases, finishing, watches):
        jobs.begin()

    faulty.kill_all()
    writes = scene.all("put", "/during", "1")
    # The work under these locks is complete, whatever happens to their release.
    finishing.release()
    writes.end_with(End.UNAVAILABLE, End.UNKNOWN)
    waiters.are_waiting()
    holders.end_with(End.FAILED)
    leases.end_with(End.FAILED)
    finishing.end_with(End.DONE)

    faulty.start()
    check_succession(holders, waiters)
    scene.check_watches(watches)
    scene.check_writes({f"{name}/during": job for name, job in writes.items()})


@pytest.mark.parametrize("is_overwritten", [False, True])
def test_holder_learns_that_its_key_is_gone(scene, is_overwritten):
    holders = scene.all("lock", "", LONG).begin()
    waiters = scene.queue(LONG)
    if is_overwritten:
        for name in holders:
            scene.kv.put(f"locks/{name}", "taken by hand")
        holders.end_with(End.FAILED)
        waiters.are_waiting()
    for name in holders:
        scene.kv.delete(f"locks/{name}")
    holders.end_with(End.FAILED)
    check_succession(holders, waiters)


def test_holder_learns_of_a_loss_just_before_its_release(scene):
    holders = scene.all("lock", "", LONG).begin()
    for name, holder in holders.items():
        scene.kv.delete(f"locks/{name}")
        holder.release()
    holders.end_with(End.FAILED)


def test_dead_holder_loses_its_lock_and_its_key(scene):
    leases, holders = scene.all("hold", "-host", SHORT), scene.all("lock", "", SHORT).begin()
    waiters = scene.queue(LONG)
    leases.begin().kill()
    holders.kill()
    check_succession(holders, waiters)
    wait_for(lambda: not scene.having("{}-host"), PATIENCE)


def test_refusal_is_final_even_if_the_node_of_the_waiter_freezes(faulty, scene):
    holders = scene.all("lock", "", LONG).begin()
    scene.all("lock", "", LONG, wait=0).end_with(End.REFUSED)
    waiters = scene.queue(LONG, wait=4)
    faulty.freeze(scene.leader)
    waiters.end_with(End.REFUSED)
    assert scene.having("lock-queue/{}/") == []
    # The frozen node still has the requests.
    faulty.heal()
    holders.release().end_with(End.DONE)
    scene.all("lock", "", LONG, wait=0).begin().release().end_with(End.DONE)


def test_new_cluster_ends_holders_and_watches(faulty, scene):
    watches, holders = scene.watch(), scene.all("lock", "", LONG).begin()
    scene.all("put", "/before", "1").end_with(End.DONE)
    watches.begin()
    # The revisions begin again, so these clients would wait for ever without a word.
    faulty.form()
    holders.end_with(End.FAILED)
    watches.end_with(End.FAILED)
