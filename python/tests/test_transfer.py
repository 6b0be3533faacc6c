"""`send` and `get`, with the real command."""

import asyncio
import hashlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import free_addresses, spawn

import octopii

# The command could take this name for an option or an address.
ODD = "-v:1"

CONFIRM = """echo '{"event": "succeeded"}'"""


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("site").mkdir()
    for name in [ODD, "site/a", "site/b"]:
        Path(name).write_bytes(b"12345")


@pytest.fixture
def share():
    [address] = free_addresses(1)
    command = [os.environ["OCTOPII_BINARY"], "share", "site", f"--bind={address}"]
    with spawn(*command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            yield address
        finally:
            process.kill()


def test_send_reports_each_file_and_peer(cluster):
    peers, seen = cluster.addresses[:2], []
    receipts = octopii.send([ODD, Path("site")], peers, progress=seen.append)
    results = {(receipt.path, receipt.peer, receipt.bytes, receipt.error) for receipt in receipts}
    sizes = {f"./{ODD}": 5, "site": 10}
    assert results == {(path, peer, sizes[path], None) for path in sizes for peer in peers}
    assert hashlib.sha256(b"12345").hexdigest() in [receipt.sha256 for receipt in receipts]
    for id, peer in enumerate(peers, 1):
        sums = [(step.files, step.bytes) for step in seen if step.peer == peer]
        assert sums == [(1, 5), (2, 10), (3, 15)]
        assert (cluster.directory / f"node{id}/inbox/site/b").read_bytes() == b"12345"


def test_local_tilde_is_refused(share):
    with pytest.raises(ValueError, match="expanduser"):
        octopii.get(f"{share}:site/b", "~/")
    with pytest.raises(ValueError, match="expanduser"):
        octopii.send("~/site", share)
    assert not Path("~").exists()
    octopii.get(f"{share}:site/a", "./~/")
    assert os.listdir("~") == ["a"]


def test_send_from_a_host_takes_its_paths():
    for host in ["gpu1", "web1"]:
        Path(host, ".local/bin").mkdir(parents=True)
        Path(host, ".local/bin/octopii").symlink_to(os.environ["OCTOPII_BINARY"])
    for name in ["site", ODD]:
        os.rename(name, Path("gpu1", name))
    Path("login").write_text('cd "$1" && exec env -i HOME="$PWD" PATH=/usr/bin:/bin sh -c "$2"')

    seen, login = [], ["--rsh=sh login"]
    paths = ["~/si*", ODD]
    receipts = octopii.send(paths, "web1:", from_host="gpu1", progress=seen.append, options=login)
    assert [(receipt.peer, receipt.bytes) for receipt in receipts] == [("web1:", 10), ("web1:", 5)]
    assert len(seen) == 3
    assert Path("web1/site/b").read_bytes() == b"12345" == Path("web1", ODD).read_bytes()
    with pytest.raises(octopii.TransferError, match="--from"):
        asyncio.run(octopii.send_async("site", "web1:", from_host="", options=login))


def test_get_fetches_files_and_directories(share):
    seen = []
    assert octopii.get(f"{share}:site", "copy", progress=seen.append).bytes == 10
    assert sorted(step.path for step in seen) == ["a", "b"] == sorted(os.listdir("copy"))
    assert Path(octopii.get(f"{share}:site/a", "-").path).read_bytes() == b"12345"
    Path("-").write_text("old")
    assert Path(octopii.get(f"{share}:site/a", "-").path).samefile("-")
    Path("-").write_text("other")
    assert octopii.get(f"{share}:site/a", "-", options=["--existing=skip"]).skipped
    with pytest.raises(octopii.TransferError, match="missing"):
        octopii.get(f"{share}:site/missing")


def test_name_that_is_not_utf8_stays_usable(share):
    name = os.fsdecode(b"caf\xe9")
    assert Path(octopii.get(f"{share}:site/a", name).path).read_bytes() == b"12345"


def test_upload_of_the_command_to_a_host_is_no_progress():
    upload = {"event": "upload", "host": "web1", "bytes": 9, "sha256": "00"}
    sent = {"peer": "web1", "path": "site/a", "bytes": 5, "sha256": "11"}
    command = script(f"echo '{json.dumps(upload)}'; echo '{json.dumps(sent)}'; {CONFIRM}")
    seen = []
    octopii.send("site/a", "web1:/srv", progress=seen.append, binary=command)
    assert seen == [octopii.Progress("web1", "site/a", 1, 5)]


def test_failure_keeps_the_receipts_of_other_peers(cluster, share):
    with pytest.raises(octopii.TransferError, match="1 of 2 peers") as caught:
        octopii.send("site/a", [cluster.addresses[0], share])
    assert caught.value.code == "failed"
    failed = {receipt.peer: bool(receipt.error) for receipt in caught.value.receipts}
    assert failed == {cluster.addresses[0]: False, share: True}


def test_exception_in_the_callback_ends_the_command(share):
    with pytest.raises(ZeroDivisionError):
        octopii.get(f"{share}:site", "copy", options=["--watch"], progress=lambda _: 1 / 0)


def test_wrong_use_names_the_cause(share):
    with pytest.raises(ValueError, match="needs a port"):
        octopii.send("site", "web1")
    with pytest.raises(octopii.TransferError, match="OCTOPII_BINARY"):
        octopii.send("site", share, binary="./missing")
    with pytest.raises(octopii.TransferError, match="--wrong"):
        octopii.send("site", share, options=["--wrong"])


def script(text):
    """Returns a program that stands for the command."""
    path = Path("command").absolute()
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o700)
    return path


def hanging(on_term):
    """Returns a command that prints one receipt, and then runs until a signal ends it."""
    receipt = json.dumps({"peer": "web1", "path": "site/a", "bytes": 5, "sha256": "11"})
    loop = "while :; do sleep 0.05; done"
    return script(f"trap '{on_term}' TERM; echo $$ >pid; echo '{receipt}'; {loop}")


def assert_gone():
    with pytest.raises(ProcessLookupError):
        os.kill(int(Path("pid").read_text()), 0)


def blocking(function):
    return lambda *args, **keywords: asyncio.run(function(*args, **keywords))


both_sends = pytest.mark.parametrize("send", [octopii.send, blocking(octopii.send_async)])
both_gets = pytest.mark.parametrize("get", [octopii.get, blocking(octopii.get_async)])


@both_gets
def test_byte_progress_arrives_during_one_file(share, get):
    size, steps, files = 6 << 20, [], []
    Path("site/large").write_bytes(os.urandom(size))
    source, slow = f"{share}:site/large", ["--limit-rate=2M"]
    receipt = get(source, options=slow, byte_progress=steps.append, progress=files.append)
    assert any(0 < step.bytes < size == step.total and step.bytes_per_second for step in steps)
    assert (steps[-1].peer, steps[-1].path, steps[-1].bytes) == (share, "large", size)
    assert [step.bytes for step in files] == [size] == [receipt.bytes]


@pytest.fixture
def without_exit_codes():
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    yield
    signal.signal(signal.SIGCHLD, before)


@both_sends
def test_send_fails_without_an_exit_code(share, without_exit_codes, send):
    with pytest.raises(octopii.TransferError, match="accepts no files"):
        send("site/a", share)
    with pytest.raises(octopii.TransferError, match="--wrong") as caught:
        send("site/a", share, options=["--wrong"])
    assert caught.value.code == "invalid_argument"
    with pytest.raises(octopii.TransferError) as caught:
        send("site", "web1:", binary=script("kill -9 $$"))
    assert caught.value.code == "outcome_unknown"


@both_gets
def test_get_needs_no_exit_code(share, without_exit_codes, get):
    assert get(f"{share}:site/a", "copy").bytes == 5
    with pytest.raises(octopii.TransferError, match="missing"):
        get(f"{share}:site/missing")


@both_sends
def test_warnings_and_omitted_entries_are_logged(cluster, caplog, send):
    for number in range(23):
        Path(f"site/link{number:02}").symlink_to(f"../{ODD}")
    peer = cluster.addresses[0]
    [receipt] = send("site", peer, options=["--no-resume", "--no-links"])
    assert {(record.name, record.levelname) for record in caplog.records} == {
        ("octopii", "WARNING")
    }
    assert "--no-resume has no effect on a directory" in caplog.messages
    named = [message for message in caplog.messages if f"omitted '{receipt.path}/link" in message]
    assert len(named) == 20
    assert "a symbolic link" in named[0]
    assert f"{peer}: omitted 3 more entries of '{receipt.path}'" in caplog.messages


def test_warning_is_visible_without_a_configured_logger():
    command = script(f"echo 'octopii: warning: look out' >&2; {CONFIRM}")
    code = f"import octopii; octopii.send('site', 'web1:', binary='{command}')"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True).stderr == b"look out\n"


@both_sends
def test_timeout_stops_the_command_and_keeps_its_receipts(send):
    with pytest.raises(octopii.TransferTimeout) as caught:
        send("site", "web1:", binary=hanging("touch stopped; exit 0"), timeout=2)
    assert caught.value.code == "timeout"
    assert [receipt.path for receipt in caught.value.receipts] == ["site/a"]
    assert Path("stopped").exists()
    assert_gone()


@both_sends
def test_command_that_ignores_the_stop_is_killed(send, monkeypatch):
    monkeypatch.setattr("octopii._command.STOP_SECONDS", 0.2)
    with pytest.raises(ZeroDivisionError):
        send("site", "web1:", binary=hanging(""), progress=lambda _: 1 / 0)
    assert_gone()


@both_gets
def test_timeout_ends_a_watch(share, get):
    with pytest.raises(octopii.TransferTimeout):
        get(f"{share}:site", "copy", options=["--watch"], timeout=0.5)
    with pytest.raises(ValueError, match="positive"):
        get(f"{share}:site", "copy", timeout=0)


def test_cancelled_task_stops_the_command():
    async def main():
        started = asyncio.Event()
        command = hanging("touch stopped; exit 130")
        sending = octopii.send_async(
            "site", "web1:", binary=command, progress=lambda _: started.set()
        )
        task = asyncio.create_task(sending)
        await started.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(main())
    assert Path("stopped").exists()
    assert_gone()


@both_sends
def test_command_that_dies_or_prints_text_is_an_error(send):
    with pytest.raises(octopii.TransferError, match=f"exited with -{signal.SIGKILL}: why"):
        send("site", "web1:", binary=script("echo why >&2; kill -9 $$"))
    with pytest.raises(octopii.TransferError, match="printed b'text'"):
        send("site", "web1:", binary=script("echo text; echo more; exec sleep 60"))
