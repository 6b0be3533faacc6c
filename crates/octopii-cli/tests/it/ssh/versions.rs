//! A host runs the version of the command, or nothing. `tests/compat/ssh` uses a real release.

use super::*;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Behaves as an installed Octopii of another version: the command's version is not its own.
fn other_version() -> String {
    let program = env!("CARGO_BIN_EXE_octopii");
    format!(r#"asked=$2; shift 2; exec '{program}' remote "$asked.1" "$@""#)
}

#[test]
fn only_a_command_of_the_same_version_finds_the_program_fit() {
    let scene = Scene::empty(&[]);
    let probe = |version| {
        let mut command = scene.home.program(&scene.program.path, &["remote", version, "--probe"]);
        command.output().unwrap()
    };
    assert_eq!(succeeded(&probe(VERSION)), format!("octopii-ssh {VERSION}\n"));

    // Commands of 0.1 ask for one of four protocols.
    for version in ["1", "2", "3", "4", "0.1.6", "9.9.9"] {
        let output = probe(version);
        failed(&output, 114, "use the same version on both machines");
        assert_eq!(stdout(&output), "");
    }
}

#[test]
fn a_host_of_another_version_gets_an_upload_or_no_files() {
    let scene = Scene::for_plain_upload(&["web1"]);
    scene.put_program("bin/octopii", &other_version());
    let advice = format!("install Octopii {VERSION}");
    failed(&scene.run(&["send", "--no-upload", "site", "web1:"]), 1, &advice);

    scene.put_program("bin/uname", "echo Plan9 mips");
    failed(&scene.run(&["send", "site", "web1:"]), 1, &advice);
    failed(&scene.run(&["rsync", "-a", "site", "web1:"]), 12, &advice);
    assert!(!scene.path("hosts/web1/site").exists());

    fs::remove_file(scene.path("bin/uname")).unwrap();
    assert!(succeeded(&scene.run(&["send", "site", "web1:"])).contains("uploading"));
    assert_eq!(scene.text("hosts/web1/site/index.html"), "index");
}

#[test]
fn from_needs_the_version_on_the_source_host_and_on_the_destinations() {
    let scene = Scene::new(&["same", "other"]);
    scene.put("hosts/other/profile", "PATH=$HOME:$PATH");
    scene.put_program("hosts/other/octopii", &other_version());
    for (source, destination) in [("same", "other:"), ("other", "same:")] {
        let output =
            scene.run(&["send", "--no-upload", "--from", source, "../../site", destination]);
        failed(&output, 1, "other has no suitable Octopii");
    }
    assert!(!scene.path("hosts/same/site").exists() && !scene.path("hosts/other/site").exists());
}

#[test]
fn rsync_path_of_another_version_names_both_remedies() {
    let scene = Scene::new(&["web1"]);
    let of_0_1_6 =
        r#"echo "error: invalid value '$2' for '<PROTOCOL>': invalid digit" >&2; exit 2"#;
    for program in [&other_version(), of_0_1_6] {
        scene.put_program("bin/octopii", program);
        let output = scene.run(&["rsync", "-a", "--rsync-path=octopii", "site", "web1:"]);
        let advice = format!("install Octopii {VERSION} there, or end --rsync-path with");
        assert_eq!(output.status.code(), Some(12));
        assert!(stderr(&output).contains(&advice), "{}", stderr(&output));
        assert_eq!(scene.logins("web1").len(), 1);
        fs::remove_file(scene.path("logins-web1")).unwrap();
    }
    assert!(!scene.path("hosts/web1/site").exists());
}
