# Everyday commands; `just` lists them.

# `just full` runs every other recipe as a suite, without arguments. Suites cover what these check.
not_suites := "default full release-check ci stored-data git-install dist dist-check fuzz test-costs reference picture bench*"

# Recipes select tests by name where they can. With `-p`, other features apply, and cargo compiles the crates again.

# The suites keep their packages apart from those of `just dist`.
test_packages := '"${CARGO_TARGET_DIR:-target}/test-packages"'

# With a TMPDIR, .cargo/runner keeps the files of the tests out of memory.
on_disk := 'TMPDIR="${TMPDIR:-/var/tmp}"'

# The settings of the lints in .ci/run, whose work `just check` reuses.
as_lint := 'CARGO_TARGET_DIR="$(realpath -m "${CARGO_TARGET_DIR:-target}")/lints" CARGO_PROFILE_DEV_OPT_LEVEL=0'

# The peers of the benchmarks that Debian lacks.
with_peers := 'PATH="$PATH:$PWD/target/syq/syq-0.7.1.data/scripts:$PWD/target/garage/bin"'

# The MTU and the rate for `bench-rpc-ethernet`.
mtu := "1500"
rate := "none"

default:
    @just --list

# Run the checks of continuous integration
ci:
    bash .ci/run

# Decide whether this commit is fit to release, as root. A check that the machine cannot run fails
release-check *args:
    #!/usr/bin/env bash
    [ -z "$(git status --porcelain)" ] || { echo "FAILED: commit your changes first, because a release is a commit"; exit 1; }
    # These would select other binaries, fewer seeds or another profile.
    unset "${!OCTOPII@}" "${!DIST_@}"
    exec tests/full/run --no-skips --minutes 60 {{args}} \
        ci check system-tests ssh rsync-surroundings full-selftest stored-data compat mutants packages git-install

# Run every suite or the named ones, or continue an interrupted run. Takes hours, and most suites need root: `just full ssh soak`
full *args:
    @exec tests/full/run {{args}}

# Test the runner of `just full` with fake suites
full-selftest:
    tests/full/selftest

# Check the workflows for GitHub
workflows: (_has "actionlint")
    dist/check workflows

# Check format, lints, documentation and the fuzz targets
check:
    cargo fmt --all --check
    {{as_lint}} cargo clippy --workspace --all-targets -- -D warnings
    {{as_lint}} RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps
    {{as_lint}} tests/fuzz/check

# Run the tests
test:
    cargo test

# List the tests that take the most processor time
test-costs *args:
    tests/costs {{args}}

# Run the tests as an ordinary user, without procps and with a /dev/shm of 64 MiB. Start it as root
minimal *args:
    tests/platforms/minimal {{args}}

# Run the tests with their long sweeps and all their seeds, and with their files on the disk
soak *args:
    OCTOPII_SOAK=1 {{on_disk}} cargo test --no-fail-fast {{args}}
    cargo test --tests -- --ignored sender_waits_for_progress_of_the_receiver

# Run the ignored tests that need git, a terminal, IPv6, namespaces or a disk
system-tests:
    tests/platforms/system

# Build the archive, the wheel, the Debian package and the container file for x86_64 and aarch64, into target/packages
dist:
    dist/build

# Install and use each package outside the checkout, as root: `just dist-check wheel git-locked`
dist-check *parts:
    dist/check {{parts}}

# Build the packages for this processor, and install and use each one, as root
packages: _root (_has "systemd-analyze") _test-packages
    DIST_OUT={{test_packages}} dist/check

# Package the crates, and install the command and use the library from the last commit, as root
source-installs: _root _test-packages
    DIST_OUT={{test_packages}} dist/check git git-locked library crates

# Install the command from a git URL with the last commit, and use it, as root
git-install: _root (_needs "ip" "iproute2")
    dist/check git-locked

_test-packages: (_needs "ip" "iproute2") (_has "dpkg-deb")
    rm -rf {{test_packages}}
    DIST_NATIVE_ONLY=1 DIST_OUT={{test_packages}} dist/build

# Check programs, flags, routes, upgrades and transfers against the latest release: `just compat cluster files`
compat *parts:
    tests/compat/run {{parts}}

# Open the data that each release has written
stored-data:
    cargo test --test it -- fixture record_of_

# Send, resume, replace and delete on each file system that can be mounted, as root: `just file-systems xfs`
file-systems *names: _root
    tests/files/file-systems {{names}}

# Run the tests of files, transfers and watches with the file layer of macOS, on Linux
posix:
    tests/platforms/posix

# Build the packages, and test those for aarch64 under qemu-user, as root. Installs its tools: `just aarch64 ssh::`
aarch64 *args: _root
    tests/platforms/aarch64 {{args}}

# Check the command for aarch64-apple-darwin. Installs its tools
darwin *args:
    tests/platforms/darwin {{args}}

# Test with a real sshd in namespaces, as root: `just ssh jump_host`
ssh *cases: _root _debug-build
    bash tests/files/ssh "${CARGO_TARGET_DIR:-target}/debug/octopii" {{cases}}

# Test bulk connections while TCP is dropped, cut and stalled, and clones on XFS, as root: `just bulk stalled`
bulk *cases: _root (_needs "nft" "nftables") (_needs "ip" "iproute2") (_needs "mkfs.xfs" "xfsprogs") (_needs "python3" "python3")
    cargo build --release -p octopii-cli
    tests/files/bulk "${CARGO_TARGET_DIR:-target}/release/octopii" {{cases}}

# Type the commands of the manual, and compare their output: `just manual --write docs/guides/ssh.md`
manual *pages: _debug-build
    tests/manual/run "${CARGO_TARGET_DIR:-target}/debug/octopii" {{pages}}

# Test metrics and alerts with Prometheus, and the status page with Chromium. Starts no service
monitoring: (_needs "python3" "python3") (_needs "chromium" "chromium") _debug-build
    tests/http/monitoring "${CARGO_TARGET_DIR:-target}/debug/octopii"

# Test the gateway behind nginx and HAProxy, with the recipes of docs/operations/proxies.md. Starts no service
proxies: (_needs "python3" "python3") (_needs "curl" "curl") _debug-build
    tests/http/proxies "${CARGO_TARGET_DIR:-target}/debug/octopii"

# Follow docs/operations/cluster.md on three machines in namespaces, as root. Builds a Debian package unless you name one
cluster package="": _root (_needs "debootstrap" "debootstrap") (_needs "systemd-nspawn" "systemd-container") (_needs "ip" "iproute2") (_needs "pgrep" "procps")
    [ -n "{{package}}" ] || just _test-packages
    tests/cluster/install {{ if package == "" { test_packages + "/*.deb" } else { package } }}

# Check the manifest for Kubernetes against its schema, and run its pods in namespaces, as root
kubernetes: _root (_needs "python3" "python3-venv") (_needs "ip" "iproute2") (_needs "openssl" "openssl") _debug-build
    tests/cluster/kubernetes "${CARGO_TARGET_DIR:-target}/debug/octopii"

# Check the Python package, and run the manual's examples for curl and Python while a leader is killed, and the contract of all clients
http: _debug-build
    bash tests/http/clients "${CARGO_TARGET_DIR:-target}/debug/octopii"

# Run the contract of all clients while nftables drops UDP, as root
without-udp: _root (_needs "nft" "nftables") (_needs "ip" "iproute2") _debug-build
    WITHOUT_UDP=1 bash tests/http/clients "${CARGO_TARGET_DIR:-target}/debug/octopii"

# Test the gateway with requests that schemathesis derives from its OpenAPI document: `just openapi 500`
openapi examples="100": _debug-build
    bash tests/http/clients "${CARGO_TARGET_DIR:-target}/debug/octopii" {{examples}}

# Simulate many more seeds: `just simulate 0..500`
simulate seeds="0..200":
    OCTOPII_SEEDS={{seeds}} cargo test --release -p octopii-sim

# Push and fetch random directories while they change and machines fail: `just random-transfers 0..20000`
random-transfers seeds="0..5000":
    OCTOPII_SEEDS={{seeds}} cargo test --test it random_transfers_lose_nothing

# Run random jobs over simulated ssh: `just random-sends 0..5000`
random-sends seeds="0..1000":
    OCTOPII_SEEDS={{seeds}} cargo test --test it send_keeps_its_rules

# Measure what the members upload for a release to 200 simulated followers
fleet:
    cargo test --test it -- --ignored --nocapture releases::fleet

# Repeat the tests in shuffled order beside busy loops, and count their failures: `just repeat octopii-raft --rounds 20 --busy 4`
repeat *args: (_needs "python3" "python3")
    tests/repeat {{args}}

# Cut the power of a real ext4 under the log and the store, as root: `just power-cuts 30`
power-cuts cuts="15": _root (_needs "mkfs.ext4" "e2fsprogs") (_needs "strace" "strace")
    OCTOPII_CUTS={{cuts}} {{on_disk}} unshare --mount cargo test --tests -- --ignored --nocapture --test-threads 1 power:: power_cuts::

# Fail the log's system calls one at a time
strace-faults: (_needs "strace" "strace")
    {{on_disk}} cargo test --test it -- --ignored --nocapture strace::

# Explore interleavings of the log's threads: `just shuttle 100000`
shuttle schedules="2000":
    OCTOPII_SCHEDULES={{schedules}} RUSTFLAGS="--cfg shuttle" cargo test --release --target-dir target/shuttle -p octopii-wal --lib interleavings

# Kill senders, receivers and relays at random points of a file of 1 GiB: `just kills 20`
kills times="20" mib="1024":
    OCTOPII_KILLS={{times}} OCTOPII_KILL_MIB={{mib}} {{on_disk}} cargo test --release -p octopii-cli --test it -- --nocapture --test-threads 1 interrupted::after

# Publish releases while processes are killed, frozen, cut off, damaged and replaced, as root: `just release-rounds 50 --seed 1`
release-rounds *args: _root (_needs "python3" "python3") (_needs "ip" "iproute2")
    cargo build --release -p octopii-cli
    tests/cluster/release-rounds "${CARGO_TARGET_DIR:-target}/release/octopii" {{args}}

# Roll good and broken versions out to eight web servers behind HAProxy, under constant requests, as root
web-fleet: _root (_needs "sshd" "openssh-server") (_needs "python3" "python3") (_needs "ip" "iproute2") (_needs "haproxy" "haproxy") _debug-build
    tests/cluster/web-fleet "${CARGO_TARGET_DIR:-target}/debug/octopii"

# Check by system calls that a receiver syncs files before it acknowledges them
transfer-syscalls: (_needs "strace" "strace")
    {{on_disk}} cargo test --test it -- --ignored --nocapture --test-threads 1 syscalls::

# Deploy a Python environment, /usr/share/doc and a clone with `-a --delete`, and compare them with rsync
real-trees: (_needs "rsync" "rsync") (_needs "setfacl" "acl") (_needs "setfattr" "attr") (_needs "python3" "python3-venv") _debug-build
    tests/files/real-trees "${CARGO_TARGET_DIR:-target}/debug/octopii"

# Compare `octopii rsync` with rsync on random trees and options, as root: `just rsync-compare 17 --verbose`
rsync-compare *seeds="0..2000": _root (_needs "rsync" "rsync") _debug-build
    tests/rsync/compare "${CARGO_TARGET_DIR:-target}/debug/octopii" {{seeds}}

# Run `octopii rsync` on small, read-only and hanging disks, in a chroot and under fakeroot, as root
rsync-surroundings *cases: _root (_needs "ip" "iproute2") (_needs "mkfs.ext4" "e2fsprogs") _debug-build
    tests/rsync/surroundings "${CARGO_TARGET_DIR:-target}/debug/octopii" {{cases}}

# Run unchanged Ansible and three backup tools through a link named rsync, as root. Installs two of them below the target directory
rsync-tools: _root (_needs "rsnapshot" "rsnapshot") (_needs "backintime" "backintime-common") (_needs "setfacl" "acl") (_needs "sshd" "openssh-server") (_needs "sudo" "sudo") (_needs "ip" "iproute2") (_needs "python3" "python3-venv") _debug-build
    tests/rsync/tools "${CARGO_TARGET_DIR:-target}/debug/octopii"
    tests/rsync/backups "${CARGO_TARGET_DIR:-target}/debug/octopii"

# Fuzz a target: `just fuzz rpc 60` for 60 seconds
fuzz target="wal" seconds="600":
    tests/fuzz/run {{target}} {{seconds}}

# Fuzz every target: `just fuzz-all 600` for 600 seconds each
fuzz-all seconds="60": (_needs "c++" "g++")
    #!/bin/sh
    status=0
    for seeds in tests/fuzz/targets/*_seeds.rs; do
        target=$(basename "$seeds" _seeds.rs)
        if ! tests/fuzz/run "$target" {{seconds}}; then
            echo "FAILED: $target"
            status=1
        fi
    done
    exit $status

# Remove one rule at a time, and check that its test fails. For one group: `just mutants transfer`
mutants *groups_and_patches:
    tests/mutants/run {{groups_and_patches}}

# With the examples, the features are those of the tests, so the two builds share their work.
_debug-build:
    cargo build --bins --examples

# These three skip a recipe that the machine cannot run, as tests/README.md describes.
_root:
    @[ "$(id -u)" = 0 ] || { echo "SKIPPED: needs root"; exit 77; }
    @unshare --mount --net --pid --fork true || { echo "SKIPPED: needs the permission to create namespaces"; exit 77; }

_has command:
    @command -v {{command}} >/dev/null || { echo "SKIPPED: needs {{command}}"; exit 77; }

_needs command package:
    @command -v {{command}} >/dev/null || apt-get install -y {{package}} \
        || { echo "SKIPPED: needs {{command}}, of the package {{package}}"; exit 77; }

# Run the benchmarks of docs/reference/benchmarks.md: `just bench --help`
bench *args:
    cargo build --release -p octopii-cli -p octopii-bench
    {{with_peers}} target/release/octopii-bench {{args}}

# Measure the README's rows with one build, and write their tables and their picture, as root. Takes 20 to 40 minutes after the build
bench-readme: bench-tools _release-peers
    cargo build --release -p octopii-cli -p octopii-bench
    cd crates/octopii-bench-peers && cargo build --release --locked --no-default-features --features rpc --bin rpc-peers
    {{with_peers}} crates/octopii-bench/readme/measure > target/speed.md
    crates/octopii-bench/readme/write target/speed.md

# Measure transfers on long and on busy links, and calls on a lossy one: `just bench-links long_links`
bench-links *names="long_links busy_links compare_lanes":
    cargo test -p octopii-sim -p octopii-rpc --test it -- --ignored --nocapture --test-threads 1 {{names}}

# Copy over the emulated links of homes and offices, beside scp, as root: `SEED=2 just bench-matrix dsl lte`
bench-matrix *links: _root (_needs "sshd" "openssh-server") (_needs "ip" "iproute2") (_needs "nft" "nftables") (_needs "conntrack" "conntrack") (_needs "ping" "iputils-ping") (_needs "rsync" "rsync") (_needs "python3" "python3")
    cargo build --release -p octopii-cli
    OCTOPII=target/release/octopii crates/octopii-bench/links/run {{links}} | tee target/matrix.txt
    crates/octopii-bench/links/ratios target/matrix.txt

# Copy to eight hosts of which three are slow or dead, beside rsync, as root
bench-bad-hosts *jobs: _root (_needs "sshd" "openssh-server") (_needs "ip" "iproute2") (_needs "nft" "nftables") (_needs "rsync" "rsync")
    cargo build --release -p octopii-cli
    OCTOPII=target/release/octopii crates/octopii-bench/bad-hosts {{jobs}}

# Measure the cost of a copy and of a rollout for 30 and 300 machines, or for other numbers
bench-growth *machines: (_needs "python3" "python3")
    cargo build --release -p octopii-cli
    OCTOPII=target/release/octopii crates/octopii-bench/growth {{machines}}

# Measure Python's AsyncClient with 64 tasks, beside httpx against etcd
bench-asyncio: (_needs "etcd" "etcd-server") _bench-python
    OCTOPII=target/release/octopii target/bench-venv/bin/python crates/octopii-bench/async-client

# Fetch a release from a distant node with Python, beside the command, as root
bench-python-release: _root (_needs "ip" "iproute2") (_needs "openssl" "openssl") _bench-python
    PATH="$PWD/target/bench-venv/bin:$PATH" OCTOPII=target/release/octopii crates/octopii-bench/python-release

_bench-python: (_needs "python3" "python3-venv")
    cargo build --release -p octopii-cli
    python3 -m venv target/bench-venv && target/bench-venv/bin/pip install -q ./python

# Install the programs that the benchmarks compare with, as root
bench-tools: (_needs "rsync" "rsync") (_needs "sshd" "openssh-server") (_needs "ip" "iproute2") (_needs "nft" "nftables") (_needs "vde_switch" "vde-switch") (_needs "wirefilter" "vde-wirefilter") (_needs "sqlite3" "sqlite3") (_needs "pip" "python3-pip")
    [ -d target/syq/syq-0.7.1.data ] || { pip download -q --no-deps --python-version 3.13.4 -d target/syq syq==0.7.1 \
        && python3 -m zipfile --extract target/syq/*.whl target/syq && chmod +x target/syq/*.data/scripts/syq; }

# Compare releases with Garage, rclone and etcd, as root. Installs Garage below the target directory (needs micromamba)
bench-releases *args: _release-peers
    just bench releases {{args}}

_release-peers: (_needs "rclone" "rclone") (_needs "etcd" "etcd-server") (_needs "etcdctl" "etcd-client") (_needs "ip" "iproute2") (_needs "rsync" "rsync") (_needs "sqlite3" "sqlite3")
    [ -x target/garage/bin/garage ] || micromamba create -y -q -p "$PWD/target/garage" -c conda-forge garage=2.2.0

# Compare the log with other logs. This crate has its own workspace and settings
bench-peers *args:
    cd crates/octopii-bench-peers && cargo run --release --locked --no-default-features --features logs --bin octopii-bench-peers -- {{args}}

# Compare RPC with tonic and tarpc. With --fleet: three servers that restart, die or are slow
bench-rpc-peers *args:
    cd crates/octopii-bench-peers && cargo run --release --locked --no-default-features --features rpc --bin rpc-peers -- {{args}}

# The same with the MTU of a real network, as root: `just rate=100mbit bench-rpc-ethernet --sharing`
bench-rpc-ethernet *args:
    cd crates/octopii-bench-peers && cargo build --release --locked --no-default-features --features rpc --bin rpc-peers
    crates/octopii-bench/shaped {{mtu}} {{rate}} crates/octopii-bench-peers/target/release/rpc-peers --ethernet {{args}}

# Write the generated pages of docs/reference again, after a change of a flag, a setting, a route or a metric
reference:
    OCTOPII_WRITE_REFERENCE=1 cargo test --tests reference_page

# Draw the README's picture of the demo
picture:
    cargo build --release
    docs/images/draw-demo target/release/octopii

# Check licences, sources and the direction of dependencies (needs cargo-deny)
deny: (_has "cargo-deny")
    cargo deny check
