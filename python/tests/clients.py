"""All clients behind one interface, for `test_contract.py`.

Each operation starts a `Job`, so that all clients can meet the same fault at the same time.
"""

import contextlib
import http.client
import json
import os
import subprocess
import threading
import time
import uuid
from enum import IntEnum
from pathlib import Path

from bridge import bridged_client
from conftest import node_address

import octopii

TIMEOUT = 6
"""Time limit of one request at all nodes, in seconds."""


class End(IntEnum):
    """How a job has ended. The numbers are the exit codes of the command."""

    KILLED = -9
    DONE = 0
    FAILED = 1
    """The holder has learned of its loss, or the cluster refuses the client."""
    UNKNOWN = 3
    UNAVAILABLE = 4
    """Nothing was changed."""
    MISSING = 5
    REFUSED = 6


class Job:
    """A running operation. A holder keeps its lock or key until `release`.

    Its `lines` are the value of `get`, the fencing token of `lock`, one line when `hold` has its
    key, and `REVISION put KEY = VALUE` for each change of `watch`.
    """

    def __init__(self, work):
        self.lines, self.end, self.error = [], None, None
        self.released, self.killed = threading.Event(), threading.Event()
        self.on_release = self.on_kill = lambda: None
        self._thread = threading.Thread(target=self._run, args=[work], daemon=True)

    def start(self):
        self._thread.start()
        return self

    def release(self):
        self.released.set()
        self.on_release()

    def kill(self):
        """Ends the job without a word to the cluster."""
        self.killed.set()
        self.on_kill()

    def _run(self, work):
        try:
            self.end = work(self) or End.DONE
        except Exception as error:
            self.end = error

    def __repr__(self):
        return f"<end {self.end!r}, lines {self.lines[-3:]}, error {self.error!r}>"


class Program:
    """A client that runs one process for each operation."""

    def __init__(self, urls):
        nodes = ",".join(map(node_address, urls))
        self.environment = {**os.environ, "OCTOPII_NODES": nodes}

    def run(self, *command):
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        process = subprocess.Popen(map(str, command), env=self.environment, text=True, **pipes)

        def work(job):
            with process:
                for line in process.stdout:
                    job.lines.append(line.strip())
                job.error = process.stderr.read()
            return End(process.returncode)

        job = Job(work)
        job.on_release, job.on_kill = process.stdin.close, process.kill
        return job.start()


class Command(Program):
    def kv(self, *arguments):
        return self.run(os.environ["OCTOPII_BINARY"], "kv", f"--timeout={TIMEOUT}s", *arguments)

    def get(self, key):
        return self.kv("get", key)

    def put(self, key, value, if_revision=None):
        condition = [] if if_revision is None else [f"--if-revision={if_revision}"]
        return self.kv("put", key, value, *condition)

    def watch(self, prefix, start):
        return self.kv("watch", prefix, f"--from={start}")

    def hold(self, key, ttl):
        return self.kv("hold", key, "up", f"--ttl={ttl}s", "--", "sh", "-c", "echo held; exec cat")

    def lock(self, name, ttl, wait=None):
        limit = [] if wait is None else [f"--wait={wait}s"]
        script = "echo $OCTOPII_LOCK_TOKEN; exec cat"
        return self.kv("lock", name, f"--ttl={ttl}s", *limit, "--", "sh", "-c", script)


class Rust(Program):
    """The library, in `crates/octopii-cli/tests/contract/client.rs`."""

    def kv(self, *arguments):
        program = Path(os.environ["OCTOPII_BINARY"]).parent / "examples/contract_client"
        return self.run(program, TIMEOUT * 1000, *(word for word in arguments if word is not None))

    def get(self, key):
        return self.kv("get", key)

    def put(self, key, value, if_revision=None):
        return self.kv("put", key, value, if_revision)

    def watch(self, prefix, start):
        return self.kv("watch", prefix, start)

    def hold(self, key, ttl):
        return self.kv("hold", key, ttl * 1000)

    def lock(self, name, ttl, wait=None):
        return self.kv("lock", name, ttl * 1000, wait and wait * 1000)


class Python:
    """The package. Each job has its own client, which begins with the first node."""

    create = staticmethod(octopii.Client)

    def __init__(self, urls, token):
        self.urls, self.token = urls, token

    def run(self, use):
        client = self.create(self.urls, token=self.token, timeout=TIMEOUT)
        ends = {
            octopii.OutcomeUnknown: End.UNKNOWN,
            octopii.Unavailable: End.UNAVAILABLE,
            octopii.ConditionFailed: End.REFUSED,
            octopii.LockHeld: End.REFUSED,
        }

        def work(job):
            try:
                with client:
                    return use(job, client.kv)
            except octopii.Error as error:
                job.error = error
                return ends.get(type(error), End.FAILED)

        job = Job(work)
        job.on_kill = client.close
        return job.start()

    def get(self, key):
        def use(job, kv):
            value = kv.get(key)
            return End.MISSING if value is None else job.lines.append(value.decode())

        return self.run(use)

    def put(self, key, value, if_revision=None):
        return self.run(
            lambda job, kv: job.lines.append(kv.put(key, value, if_revision=if_revision))
        )

    def watch(self, prefix, start):
        def use(job, kv):
            with kv.watch(prefix, start=start) as changes:
                while True:
                    with contextlib.suppress(octopii.Unavailable):
                        change = next(changes)
                        for event in change.events:
                            key, value = event.key.decode(), event.value.decode()
                            job.lines.append(f"{change.revision} put {key} = {value}")

        return self.run(use)

    def hold(self, key, ttl):
        def use(job, kv):
            with kv.lease(ttl) as lease:
                job.lines.append(kv.put(key, "up", lease=lease.id))
                while not job.released.wait(0.05):
                    lease.check()

        return self.run(use)

    def lock(self, name, ttl, wait=None):
        def use(job, kv):
            with kv.lock(name, ttl=ttl, wait=wait) as lock:
                job.lines.append(str(lock.token))
                while not job.released.wait(0.05):
                    lock.check()

        return self.run(use)


class AsyncPython(Python):
    create = staticmethod(bridged_client)


class Ended(Exception):
    """Ends a job of the HTTP client with an `End`."""


BROKEN = (OSError, http.client.HTTPException)


class Session:
    """The requests of one job. It follows the manual, and shares no code with the package."""

    def __init__(self, job, urls, token):
        self.job, self.urls, self.token = job, urls, token
        self.node = 0

    def open(self, node, method, path, body=None, headers=(), silence=TIMEOUT / 3):
        address = self.urls[node % len(self.urls)].removeprefix("http://")
        connection = http.client.HTTPConnection(address, timeout=silence)
        headers = {"Authorization": f"Bearer {self.token}", "Connection": "close", **dict(headers)}
        body = json.dumps(body) if isinstance(body, dict) else body
        connection.request(method, f"/v1/{path}", body, headers)
        return connection.getresponse()

    def ask(self, method, path, body=None, timeout=TIMEOUT):
        """Tries the nodes in turn, with one idempotency key. Returns the status and the JSON."""
        headers = {"Idempotency-Key": uuid.uuid4().hex}
        end, failure = time.monotonic() + timeout, End.UNAVAILABLE
        while time.monotonic() < end:
            try:
                with self.open(self.node, method, path, body, headers, timeout / 3) as response:
                    status, answer = response.status, json.loads(response.read())
            except ConnectionRefusedError:
                status = 503
            except BROKEN:
                status = 504
            if status in (200, 404, 412):
                return status, answer
            if status not in (429, 503, 504):
                self.job.error = answer
                raise Ended(End.FAILED)
            if status == 504 and method != "GET":
                failure = End.UNKNOWN
            self.node += 1
            self.pause()
        raise Ended(failure)

    def pause(self):
        if self.job.killed.wait(0.05):
            raise Ended(End.KILLED)

    def grant(self, ttl):
        self.ttl, self.renewed = ttl, time.monotonic()
        self.lease = self.ask("POST", "leases", {"ttl_ms": ttl * 1000})[1]["id"]

    def is_alive(self, lock=None):
        """Renews the lease each second, and then reads the key of the lock."""
        self.pause()
        if (now := time.monotonic()) < self.renewed + 1:
            return True
        try:
            if self.ask("POST", f"leases/{self.lease}/renew", timeout=self.patience())[0] != 200:
                return False
            self.renewed = now
            return lock is None or self.has(lock)
        except Ended as ended:
            return ended.args[0] != End.FAILED and self.patience() > 0

    def patience(self):
        return min(self.renewed + self.ttl - time.monotonic(), TIMEOUT)

    def has(self, lock):
        _, entry = self.ask("GET", f"kv/{lock['key']}", timeout=self.patience())
        return entry.get("modified") == lock["token"]

    def keep(self, lock=None):
        while not self.job.released.is_set():
            if not self.is_alive(lock):
                return End.FAILED
        has_lasted = True
        with contextlib.suppress(Ended):
            has_lasted = lock is None or self.has(lock)
            self.ask("DELETE", f"leases/{self.lease}")
        return End.DONE if has_lasted else End.FAILED

    def queue(self, name, end):
        """Returns the lock, or `None` if the lease is lost. The request follows the renewals."""

        def request(job):
            wait = max(end - time.monotonic(), 0)
            body = {"lease": self.lease, "wait_ms": int(wait * 1000)}
            with self.open(node, "POST", f"locks/{name}", body, silence=wait + TIMEOUT) as response:
                return response.status, json.loads(response.read())

        while True:
            node = self.node
            asking = Job(request).start()
            while node == self.node and asking.end is None:
                if not self.is_alive():
                    return None
            match asking.end:
                case 200, lock:
                    return lock
                case 404, _:
                    return None
                case 409, {"code": "lock_held"}:
                    # The lease lives on, which shows whether the refusal is final.
                    raise Ended(End.REFUSED)
            self.node = max(self.node, node + 1)

    def follow(self, prefix, last):
        """Reads one stream of changes, and returns the id of its last event."""
        headers, fields = {"Last-Event-ID": last}, {}
        with (
            contextlib.suppress(*BROKEN),
            self.open(self.node, "GET", f"watch?prefix={prefix}", None, headers, 6) as response,
        ):
            if response.status not in (200, 429, 503, 504):
                raise Ended(End.FAILED)
            for line in response:
                name, _, value = line.decode().strip().partition(": ")
                fields[name] = value
                if line == b"\n":
                    last = fields.get("id", last)
                    if fields.get("event") == "change":
                        for event in json.loads(fields["data"])["events"]:
                            self.job.lines.append(f"{last} put {event['key']} = {event['value']}")
                    fields = {}
        return last


class Http:
    def __init__(self, urls, token):
        self.urls, self.token = urls, token

    def run(self, use):
        def work(job):
            try:
                return use(job, Session(job, self.urls, self.token))
            except Ended as ended:
                return ended.args[0]

        return Job(work).start()

    def get(self, key):
        def use(job, session):
            status, entry = session.ask("GET", f"kv/{key}")
            return End.MISSING if status == 404 else job.lines.append(entry["value"])

        return self.run(use)

    def put(self, key, value, if_revision=None):
        path = f"kv/{key}" + ("" if if_revision is None else f"?if_revision={if_revision}")
        ends = {200: End.DONE, 412: End.REFUSED}
        return self.run(lambda _, session: ends[session.ask("PUT", path, value)[0]])

    def watch(self, prefix, start):
        def use(_, session):
            last = str(start - 1)
            while True:
                last = session.follow(prefix, last)
                session.node += 1
                session.pause()

        return self.run(use)

    def hold(self, key, ttl):
        def use(job, session):
            session.grant(ttl)
            job.lines.append(session.ask("PUT", f"kv/{key}?lease={session.lease}", "up"))
            return session.keep()

        return self.run(use)

    def lock(self, name, ttl, wait=None):
        def use(job, session):
            end, lock = time.monotonic() + (3600 if wait is None else wait), None
            while lock is None:
                try:
                    session.grant(ttl)
                except Ended as ended:
                    if ended.args[0] not in (End.UNAVAILABLE, End.UNKNOWN):
                        raise
                else:
                    lock = session.queue(name, end)
                session.pause()
            job.lines.append(lock["token"])
            return session.keep(lock)

        return self.run(use)
