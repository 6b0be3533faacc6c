"""`send` and `get`, with the real command."""

import hashlib
import json
import os
import subprocess
from pathlib import Path

import pytest
from conftest import free_addresses, spawn

import octopii

# The command could take this name for an option or an address.
ODD = "-v:1"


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


def test_get_fetches_files_and_directories(share):
    seen = []
    assert octopii.get(f"{share}:site", "copy", progress=seen.append).bytes == 10
    assert sorted(step.path for step in seen) == ["a", "b"] == sorted(os.listdir("copy"))
    assert Path(octopii.get(f"{share}:site/a", "-").path).read_bytes() == b"12345"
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
    command, seen = Path("command").absolute(), []
    command.write_text(f"#!/bin/sh\necho '{json.dumps(upload)}'\necho '{json.dumps(sent)}'\n")
    command.chmod(0o700)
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
