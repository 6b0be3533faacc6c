//! A host that cannot run the binary by itself gets the C library too. `tests/files/ssh` has hosts
//! that really lack it.

use super::*;

/// The host takes the permission to execute from the files that match `pattern`, when it has
/// counted their bytes. A loader needs that permission only for itself.
fn scene(pattern: &str) -> Scene {
    let scene = Scene::for_plain_upload(&["web1"]);
    let script = format!("find . -type f \\( {pattern} \\) -exec /bin/chmod -x {{}} +");
    scene.put_program("bin/wc", &format!("{script}; exec /usr/bin/wc \"$@\""));
    scene
}

const PROGRAM: &str = "-size +8M";

fn uploads(output: &Output) -> usize {
    stdout(output).matches("uploading").count()
}

#[test]
fn host_in_two_roles_gets_binary_and_libraries_once() {
    let scene = scene(PROGRAM);
    scene.put("hosts/web1/notes", "notes");
    for (copy, expected) in [("first", 1), ("second", 0)] {
        let output = scene.run(&["send", "--from", "web1", "notes", &format!("web1:{copy}/")]);
        succeeded(&output);
        assert_eq!(uploads(&output), expected, "{output:?}");
        assert_eq!(scene.text(format!("hosts/web1/{copy}/notes")), "notes");
    }

    let cache = scene.path("hosts/web1/.cache/octopii").read_dir().unwrap();
    let cache: Vec<_> = cache.map(|entry| entry.unwrap().path()).collect();
    assert!(cache.len() == 2 && cache.iter().any(|it| it.join("libc.so.6").exists()), "{cache:?}");
}

#[test]
fn temporary_libraries_are_removed() {
    let scene = scene(PROGRAM);
    scene.put("hosts/web1/.cache", "no directory");
    scene.put("hosts/web1/profile", "mkdir tmp; export TMPDIR=$PWD/tmp");
    succeeded(&scene.run(&["send", "site", "web1:"]));
    assert_eq!(scene.path("hosts/web1/tmp").read_dir().unwrap().count(), 0);
}

#[test]
fn damaged_library_is_not_kept() {
    let scene = scene(PROGRAM);
    scene
        .put_program("bin/chmod", r#"case $2 in */libc.so.6) echo >>"$2";; esac; /bin/chmod "$@""#);
    failed(&scene.run(&["send", "site", "web1:"]), 1, "the uploaded file is damaged");
    assert_eq!(scene.path("hosts/web1/.cache/octopii").read_dir().unwrap().count(), 0);
}

#[test]
fn damaged_binary_does_not_make_the_host_unfit() {
    let scene = Scene::for_plain_upload(&["web1"]);
    scene.put_program("bin/cat", "dd bs=1 count=5 of=/dev/null; echo exit; exec /bin/cat");
    failed(&scene.run(&["send", "site", "web1:"]), 1, "the uploaded file is damaged");
    assert_eq!(scene.path("hosts/web1/.cache/octopii").read_dir().unwrap().count(), 0);

    for missing in ["bin/sha256sum", "bin/shasum"] {
        scene.put_program(missing, "exit 127");
    }
    failed(&scene.run(&["send", "site", "web1:"]), 1, "the uploaded binary does not run there");
    assert_eq!(scene.path("hosts/web1/.cache/octopii").read_dir().unwrap().count(), 0);
}

#[test]
fn unfit_host_gets_no_further_upload_until_it_can_run_the_binary() {
    let scene = scene(&format!("{PROGRAM} -o -name ld.so"));
    for expected in [1, 0] {
        let output = scene.run(&["send", "site", "web1:"]);
        failed(&output, 1, "the uploaded binary does not run there");
        assert!(stderr(&output).contains("ermission denied"), "{output:?}");
        assert_eq!(uploads(&output), expected);
    }

    fs::remove_file(scene.path("bin/wc")).unwrap();
    succeeded(&scene.home.program("chmod", &["-R", "u+x", "hosts/web1"]).output().unwrap());
    succeeded(&scene.run(&["send", "site", "web1:"]));
}

#[test]
fn error_of_an_unfit_host_names_its_older_glibc() {
    let scene = Scene::for_upload(&["web1"]);
    scene.put("old", "echo 'octopii-ssh: unfit 2.12 FATAL: kernel too old'");
    let output = scene.command_through("sh old", &["send", "site", "web1:"]).output().unwrap();
    failed(&output, 1, "its C library is glibc 2.12, but the local octopii binary needs");
}
