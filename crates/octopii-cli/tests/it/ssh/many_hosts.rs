//! More hosts than the limits of the system allow at once.

use super::*;

const HOSTS: usize = 16;

/// Has room for the logins to three hosts, and even four descriptors for each would exceed it.
const FEW_FILES: &str = "ulimit -n 72";

fn scene() -> Scene {
    let names: Vec<_> = (0..HOSTS).map(|number| format!("web{number}")).collect();
    let scene = Scene::new(&Vec::from_iter(names.iter().map(String::as_str).chain(["source"])));
    scene.put("notes", "notes");
    scene
}

/// Returns this path on each host.
fn on_all(path: &str) -> String {
    (0..HOSTS).map(|number| format!(" web{number}:{path}")).collect()
}

fn run_under(scene: &Scene, limit: &str, line: &str) -> Output {
    let script = format!("{limit}; exec bin/octopii {line} -e 'sh login'");
    scene.home.program("sh", &["-c", &script]).stdin(Stdio::null()).output().unwrap()
}

fn count(scene: &Scene, path: impl Fn(usize) -> String) -> usize {
    (0..HOSTS).filter(|number| scene.path(path(*number)).exists()).count()
}

#[test]
fn hosts_beyond_the_hard_limit_wait_for_their_turn() {
    let scene = scene();
    // Hosts that fail must free their places too.
    let line = format!("send notes a: b: c: d:{}", on_all(""));
    failed(&run_under(&scene, FEW_FILES, &line), 1, "4 of 20 hosts failed");
    assert_eq!(count(&scene, |number| format!("hosts/web{number}/notes")), HOSTS);

    succeeded(&run_under(&scene, FEW_FILES, &format!("get --by-host{} in", on_all("notes"))));
    assert_eq!(count(&scene, |number| format!("in/web{number}/notes")), HOSTS);
}

#[test]
fn destinations_of_a_source_host_wait_for_their_turn() {
    let scene = scene();
    scene.put("hosts/source/far", "far");
    succeeded(&run_under(&scene, FEW_FILES, &format!("send --from source far{}", on_all(""))));
    assert_eq!(count(&scene, |number| format!("hosts/web{number}/far")), HOSTS);
}

#[test]
fn job_that_needs_all_hosts_at_once_is_refused_before_any_login() {
    let scene = scene();
    let hosts = on_all("app");
    for line in [
        format!("send --release site{hosts}"),
        format!("send --watch site{hosts}"),
        format!("send --watch --from source site{hosts}"),
        format!("get{hosts} web0:other in"),
    ] {
        failed(&run_under(&scene, FEW_FILES, &line), 1, "ulimit -Hn");
        assert!(scene.logins("web0").is_empty(), "{line}");
    }
}

#[test]
fn soft_limit_is_raised_only_for_the_command_itself() {
    let scene = scene();
    let line = format!("send --release site{} --exec-after 'ulimit -Sn >~/limit'", on_all("app"));
    succeeded(&run_under(&scene, "ulimit -Sn 40", &line));
    assert_eq!(scene.text("hosts/web2/limit"), "40\n");
}
