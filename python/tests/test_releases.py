"""Releases on real nodes. A transport in between causes the faults at exact moments."""

import json
import os
import stat
import subprocess

import httpx
import pytest
from conftest import wait_for
from test_manual import PYTHON, blocks

import octopii

pytestmark = pytest.mark.usefixtures("each_client")

LARGE = os.urandom((8 << 20) + 1000)
"""It needs two requests."""


class Site:
    def __init__(self, cluster, name, directory):
        self.cluster, self.name = cluster, name
        self.source, self.copies = directory / "source", directory / "copies"
        self.source.mkdir()
        self.copies.mkdir()
        self.copy = self.copies / "copy"
        self.token = cluster.create_token(f"--release={name}")

    def put(self, **files):
        """Publishes the source with these files, and waits until every node holds it."""
        for name, content in files.items():
            (self.source / name).write_bytes(content)
        nodes = [f"--node={address}" for address in self.cluster.addresses]
        command = [os.environ["OCTOPII_BINARY"], "release", "put", "--json", "--timeout=2m", *nodes]
        version = json.loads(subprocess.check_output([*command, self.name, self.source]))["version"]
        with self.client() as client:
            status = client.releases.status
            wait_for(lambda: len(status(self.name).details["versions"][-1]["holders"]) == 3)
        return version

    def client(self, after=lambda request, response: None, **options):
        """`after` sees each response before the client does, and can return another one."""

        class Transport(httpx.HTTPTransport):
            def handle_request(self, request):
                response = super().handle_request(request)
                response.read()
                return after(request, response) or response

        return self.cluster.client(token=self.token, transport=Transport(), **options)

    def stored(self, node, version, name):
        [path] = self.cluster.directory.glob(f"node{node}/**/{self.name}/*/{version}/files/{name}")
        path.chmod(0o644)
        return path


@pytest.fixture
def site(cluster, key, tmp_path):
    return Site(cluster, key.decode(), tmp_path)


def test_example_of_the_guide(cluster, tmp_path, monkeypatch, capsys):
    site = Site(cluster, "site", tmp_path)
    site.put(page=b"good")
    monkeypatch.chdir(site.copies)
    with cluster.client(token=site.token) as client:
        exec(*blocks(PYTHON, "Releases", "python"), {"cluster": client})
    assert [capsys.readouterr().out] == blocks(PYTHON, "Releases", "text")
    assert (site.copy / "page").read_bytes() == b"good"


def test_list_status_and_copies_with_modes_and_links(site):
    first, odd = site.put(page=b"old"), os.fsdecode(b"a %2F?#\xff")
    (site.source / "bin/empty").mkdir(parents=True)
    (site.source / "bin" / odd).write_bytes(b"odd")
    (site.source / "link").symlink_to("../missing")
    modes = {"bin": 0o750, "bin/empty": 0o777, f"bin/{odd}": 0o555, "page": 0o440}
    (site.source / "page").write_bytes(b"")
    for path, mode in modes.items():
        (site.source / path).chmod(mode)
    second = site.put()

    with site.client() as client:
        releases = client.releases
        status = releases.status(site.name)
        assert (status.current, status.previous, status.staged) == (second, first, None)
        assert [(it.name, it.current) for it in releases.list()] == [(site.name, second)]
        assert releases.get(site.name, site.copy) == second
        assert releases.get(site.name, site.copies / "old", version=first) == first
        with pytest.raises(FileExistsError):
            releases.get(site.name, site.copy, version=first)
        with pytest.raises(octopii.NotFound):
            releases.get(site.name, site.copies / "none", version=second + 1)
        with pytest.raises(octopii.Error) as refusal:
            releases.get("other", site.copies / "none")
        assert refusal.value.code == "permission_denied"

    assert sorted(os.listdir(site.copies)) == ["copy", "old"]
    assert (site.copies / "old/page").read_bytes() == b"old"
    assert (site.copy / "page").read_bytes() == b""
    assert (site.copy / "bin" / odd).read_bytes() == b"odd"
    assert os.readlink(site.copy / "link") == "../missing"
    for path, mode in {".": 0o755, **modes}.items():
        assert stat.S_IMODE((site.copy / path).stat().st_mode) == mode


def test_copy_keeps_its_version_through_a_switch_and_the_death_of_its_node(site, cluster):
    first, ranges = site.put(large=LARGE, page=b"old"), []

    def after(request, _):
        assert not site.copy.exists()
        if "range" in request.headers:
            ranges.append(request.headers["range"])
            if len(ranges) == 1:
                site.put(large=b"new", page=b"new")
                cluster.kill(cluster.urls[0])

    with site.client(after) as client:
        assert client.releases.get(site.name, site.copy) == first
    assert cluster.urls[0] not in cluster.processes
    assert ranges.count(ranges[0]) == 1
    assert (site.copy / "large").read_bytes() == LARGE
    assert (site.copy / "page").read_bytes() == b"old"


def test_small_files_share_a_request(site):
    files = {f"page{n}": str(n).encode() * n for n in range(300)}
    site.put(**files, page5_large=LARGE)
    requests = []
    with site.client(lambda request, _: requests.append(request)) as client:
        client.releases.get(site.name, site.copy)
    assert len(requests) == 5
    copied = {path.name: path.read_bytes() for path in site.copy.iterdir()}
    assert copied == {**files, "page5_large": LARGE}


@pytest.mark.parametrize("kept", [b"one", b"on", b"one???"])
def test_response_with_fewer_or_damaged_files_is_completed(site, kept):
    site.put(a=b"one", b=b"two", c=b"three")
    first = [httpx.Response(200, content=kept)]

    def after(request, _):
        if first and "octopii-following-files" in request.headers:
            return first.pop()

    with site.client(after) as client:
        client.releases.get(site.name, site.copy)
    assert [(site.copy / name).read_bytes() for name in "abc"] == [b"one", b"two", b"three"]


@pytest.mark.parametrize("damage", [b"evil", b"go", b""])
def test_damaged_file_comes_from_another_node(site, damage):
    version = site.put(page=b"good")
    for node in (1, 2):
        site.stored(node, version, "page").write_bytes(damage)
    with site.client() as client:
        client.releases.get(site.name, site.copy)
    assert (site.copy / "page").read_bytes() == b"good"


def test_file_that_is_damaged_everywhere_leaves_nothing(site):
    version = site.put(intact=b"intact", page=b"good")
    for node in (1, 2, 3):
        site.stored(node, version, "page").write_bytes(b"evil")
    with site.client() as client, pytest.raises(octopii.Error, match="page") as failure:
        client.releases.get(site.name, site.copy)
    assert failure.value.code == "data_loss"
    assert os.listdir(site.copies) == []


def test_wrong_listing_writes_nothing_and_another_node_is_asked(site, tmp_path):
    version, outside = site.put(page=b"good"), tmp_path / "outside"
    outside.mkdir()

    def directory(path):
        return {"kind": "directory", "path": path, "mode": 0o755}

    link = {"kind": "link", "path": "link", "target": str(outside)}
    wrong = [
        [directory("../../../outside/new")],
        [directory(f"{outside}/new")],
        [directory("..")],
        [directory("a\0")],
        [link, directory("link/new")],
        [link, directory("link"), directory("link/new")],
    ]

    def after(*_):
        if wrong:
            return httpx.Response(200, json={"version": version, "entries": wrong.pop()})

    with site.client(after) as client:
        client.releases.get(site.name, site.copy)
    assert (wrong, os.listdir(outside), os.listdir(site.copy)) == ([], [], ["page"])


def test_copy_is_synced_before_it_appears(site, monkeypatch):
    (site.source / "sub").mkdir()
    site.put(page=b"good")
    synced = {}
    monkeypatch.setattr(
        os, "fsync", lambda file: synced.update({os.fstat(file).st_ino: site.copy.exists()})
    )
    with site.client() as client:
        client.releases.get(site.name, site.copy)
    before = {path.stat().st_ino: False for path in [site.copy, *site.copy.iterdir()]}
    assert synced == {**before, site.copies.stat().st_ino: True}


def test_status_has_the_note_and_the_rollout(site):
    site.put(page=b"first")
    with site.client() as client:
        assert client.releases.status(site.name).rollout is None
        (site.source / "page").write_bytes(b"second")
        nodes = [f"--node={address}" for address in site.cluster.addresses]
        put = [os.environ["OCTOPII_BINARY"], "release", "put", "--batch=2", "--note=fix", *nodes]
        subprocess.run([*put, site.name, site.source], check=True, env={**os.environ, "USER": "ci"})
        release = client.releases.status(site.name)
    assert release.rollout == octopii.Rollout(release.current, "done", 2, None)
    assert release.note == "fix"
    assert release.publisher.startswith("ci@")
