"""Runs the examples of the manual. The first of each guide runs while the leader is killed."""

import json
import os
import re
import subprocess
import threading
from pathlib import Path

from conftest import spawn, wait_for

ROOT = Path(__file__).parents[2]
HTTP, PYTHON = "docs/guides/http.md", "docs/guides/python.md"


def blocks(page, heading, language):
    sections = (ROOT / page).read_text().split("\n## ")
    [section] = [section for section in sections if section.startswith(heading)]
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


def example(page, heading, language, urls):
    """Returns the code of a section, with these nodes instead of those of `octopii up`."""
    code = "".join(blocks(page, heading, f"{language}[ a-z]*"))
    return re.sub(r"http://127\.0\.0\.1:478(\d)", lambda port: urls[int(port[1])], code)


def test_python_example_writes_once_and_misses_no_change(cluster, kv, monkeypatch):
    urls, printed = cluster.leader_first(), []
    killer = threading.Timer(0.02, cluster.kill, [urls[0]])

    def record(change):
        # The node of the client and its watch dies at any point between these two changes.
        printed.append(change)
        if len(printed) == 10:
            killer.start()
        elif len(printed) == 30:
            killer.join()

    monkeypatch.chdir(cluster.directory)
    exec(example(PYTHON, "A first program", "python", urls), {"print": record})

    assert urls[0] not in cluster.processes
    keys = [event.key for change in printed for event in change.events]
    assert keys == [b"jobs/%d" % job for job in range(50)]
    # A second execution of a put would have changed the key after its creation.
    stored = {entry.key: (entry.created, entry.modified) for entry in kv.list("jobs/")}
    assert stored == {change.events[0].key: (change.revision,) * 2 for change in printed}
    assert kv.get("locks/nightly") is None
    [shown] = blocks(PYTHON, "A first program", "text")
    for line, change in zip(shown.splitlines()[:-1], printed, strict=False):
        assert line == re.sub(r"revision=\d+", re.search(r"revision=\d+", line)[0], str(change))


def test_curl_example_writes_once_and_misses_no_change(cluster, kv, tmp_path):
    leader, follower, _ = cluster.leader_first()
    session = example(HTTP, "Write, read and watch a key", "console", [follower])
    setup, *lines = re.findall(r"^\$ (.*)", session.replace("\\\n", ""), re.MULTILINE)
    put, get, watch = (f"{setup}\nexec {line}" for line in lines)
    output, watches, written = tmp_path / "events", [], []
    output.touch()

    def run(command):
        printed = subprocess.check_output(["sh", "-ec", command], cwd=cluster.directory, text=True)
        return json.loads(printed)

    def seen(name):
        """Returns the ids of the events so far. Resumes an ended watch as the guide says."""
        has_ended = not watches or watches[-1].poll() is not None
        events = re.findall(r"event: (\w+)\nid: (\d+)\ndata: .*\n\n", output.read_text())
        if has_ended:
            resume = f" -H 'Last-Event-ID: {events[-1][1]}'" if events else ""
            with output.open("a") as file:
                command = ["sh", "-ec", watch + resume]
                watches.append(spawn(*command, cwd=cluster.directory, stdout=file))
        return [int(id) for event, id in events if event == name]

    try:
        wait_for(lambda: seen("ready"))
        killer = threading.Timer(0.02, cluster.kill, [leader])
        for round in range(20):
            written.append(int(run(put)["revision"]))
            if round == 5:
                killer.start()
            elif round == 10:
                killer.join()
        assert run(get)["value"] == "100"
        # A late copy of a put would come before this change.
        written.append(kv.put("limits/end", ""))
        wait_for(lambda: written[-1] in seen("change"))
        assert seen("change") == written
        assert leader not in cluster.processes
    finally:
        for process in watches:
            process.kill()
            process.wait()


def test_python_calls_the_service_of_the_guide(tmp_path, monkeypatch, capsys):
    page, heading = "docs/guides/calls.md", "Call it from Python"
    [function] = blocks(page, heading, "rust")
    source = (ROOT / "crates/octopii-http/examples/greeter.rs").read_text()
    assert function[function.index("async fn") :] in source

    program = Path(os.environ["OCTOPII_BINARY"]).parent / "examples/greeter"
    server = spawn(program, "127.0.0.1:0", cwd=tmp_path, stdout=subprocess.PIPE, text=True)
    with server:
        try:
            url = server.stdout.readline().split()[-1]
            [code] = blocks(page, heading, "python")
            monkeypatch.chdir(tmp_path)
            exec(code.replace("http://127.0.0.1:4880", url), {})
        finally:
            server.kill()
    assert [capsys.readouterr().out] == blocks(page, heading, "text")


def test_examples_of_the_guide(cluster, capsys):
    headings = ["Keys", "Watches", "Leases and locks", "Elections"]
    with cluster.client() as client:
        names = {"kv": client.kv}
        for heading in headings:
            [code] = blocks(PYTHON, heading, "python")
            exec(code, names)
            assert capsys.readouterr().out == "".join(blocks(PYTHON, heading, "text"))
        assert client.kv.get("settings/size") == b"101"
        assert client.kv.get("report") == b"done"
        assert client.kv.get("hosts/web1") is None
