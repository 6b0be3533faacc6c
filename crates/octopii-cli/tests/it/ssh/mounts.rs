//! Watches of a directory in which disks come and go, and releases on an overlay.

use super::*;
use crate::kv::Store;

/// Keeps `$copy` in sync with `$data`, in the direction of `$1`.
const SCRIPT: &str = r#"
    export PATH="$PWD/bin:$PATH" OCTOPII_SSH='sh login'
    await() { for _ in $(seq 600); do "$@" && return; sleep .1; done; cat log; exit 1; }
    in_sync() { tail -n 1 log | grep -q 'in sync$'; }

    case $1 in
        send) data=data copy=hosts/web1/data operands='data web1:' ;;
        get) data=hosts/web1/data copy=data operands=web1:data ;;
    esac
    mkdir -p disk later $data/disk $data/later $data/a $data/b
    mount -t tmpfs disk disk; echo photo >disk/1.jpg; mount --bind disk $data/disk
    mount --bind $data/a $data/b
    octopii $1 --watch --delete $operands >log 2>&1 &
    await in_sync

    : a directory with two paths
    touch $data/a/new
    await test -e $copy/a/new -a -e $copy/b/new

    : a new disk
    mount -t tmpfs later later; touch later/old; mount --bind later $data/later
    await test -e $copy/later/old
    touch later/new
    await test -e $copy/later/new

    : both disks are missing, and the other files stay in sync
    umount -l $data/disk $data/later
    await grep -q 'disk: its disk is not mounted' log
    await grep -q 'later: its disk is not mounted' log
    rm $data/a/new
    await test ! -e $copy/a/new
    test -e $copy/disk/1.jpg -a -e $copy/later/new
    if in_sync; then exit 1; fi

    : the disks are back
    rm disk/1.jpg; mount --bind disk $data/disk; mount --bind later $data/later
    await test ! -e $copy/disk/1.jpg
    await in_sync
"#;

#[test]
#[ignore = "needs namespaces: just system-tests"]
fn a_watch_follows_mounts_and_keeps_the_files_of_a_missing_disk() {
    for direction in ["send", "get"] {
        let scene = Scene::empty(&["web1"]);
        // The end of the script ends all processes of the namespace.
        let isolated = ["--mount", "--pid", "--fork", "--mount-proc", "sh", "-exc", SCRIPT, "sh"];
        succeeded(&scene.home.program("unshare", &isolated).arg(direction).output().unwrap());
    }
}

#[test]
#[ignore = "needs namespaces: just system-tests"]
fn version_from_the_image_of_a_container_is_removed() {
    const SCRIPT: &str = r#"
        export PATH="${0%/*}:$PATH"
        await() { for _ in $(seq 600); do "$@" && return; sleep .1; done; cat log; exit 1; }
        publish() { echo "$1" >site/index.html; octopii release put --timeout 60s app site; }
        mkdir site disk; mount -t tmpfs disk disk; mkdir disk/image disk/upper disk/work container
        publish first
        octopii release follow --once app disk/image/app
        first=$(ls disk/image/app/versions)

        layers=lowerdir=disk/image,upperdir=disk/upper,workdir=disk/work
        mount -t overlay -o $layers,redirect_dir=off none container
        octopii release follow --keep 1 app container/app >log 2>&1 &
        publish second
        await grep -q second container/app/current/index.html
        await test ! -e container/app/versions/$first
    "#;
    let store = Store::start();
    let isolated = ["--mount", "--pid", "--fork", "--mount-proc", "sh", "-exc", SCRIPT];
    let mut script = store.home.program("unshare", &isolated);
    script.arg(env!("CARGO_BIN_EXE_octopii")).env("OCTOPII_NODES", &store.address);
    succeeded(&script.output().unwrap());
}
