//! Hosts get `octopii-host`, if it lies beside the command and comes from the same build.

use super::*;

const SMALL: &str = env!("CARGO_BIN_EXE_octopii-host");

#[test]
fn small_program_does_every_job() {
    let scene = Scene::new(&["web1", "web2"]);
    scene.put_program("bin/octopii", "exit 2");
    scene.put_program("bin/gzip", "exit 127");
    let events = objects(&scene.run(&["send", "--json", "site", "web1:"]));
    let upload = events.iter().find(|event| event["host"] == "web1").unwrap();
    assert_eq!(upload["bytes"], fs::metadata(SMALL).unwrap().len());

    scene.put("hosts/web2/profile", "export XDG_CACHE_HOME=$HOME/../web1/.cache");
    let run = |args: &[&str]| succeeded(&scene.run(&[args, &["--no-upload"]].concat()));
    assert!(run(&["ls", "web1:site"]).contains("index.html"));
    run(&["get", "web1:site/*.html", "fetched/"]);
    run(&["send", "--from", "web1", "site", "web2:"]);
    run(&["send", "--release", "site", "web1:app", "--exec-after", "cp index.html ~/hooked"]);
    let undo = ["release", "undo", "web1:app", "--to", "1", "-e", "sh login", "--no-upload"];
    let undone = scene.home.program(&scene.program.path, &undo).output().unwrap();
    assert!(succeeded(&undone).contains("already runs version 1"));
    succeeded(&scene.run(&["rsync", "-a", "site/", "web2:synced"]));
    for copy in [
        "fetched/index.html",
        "hosts/web2/site/index.html",
        "hosts/web1/hooked",
        "hosts/web2/synced/index.html",
    ] {
        assert_eq!(scene.text(copy), "index");
    }
}

#[test]
fn command_uploads_itself_unless_its_neighbour_fits() {
    let scene = Scene::for_plain_upload(&[]);
    let install = ["-c", r#"mkdir prefix && cp "$0" prefix"#, &scene.program.path];
    succeeded(&scene.home.program("sh", &install).output().unwrap());
    let command = scene.path("prefix/octopii");
    let command = command.to_str().unwrap();

    let system = succeeded(&scene.home.program("uname", &["-sm"]).output().unwrap());
    let absent = format!("echo octopii-ssh: absent plain unknown {system}");
    scene.put("asking", absent + "read digest size length name && echo $name >name");
    let uploaded_size = |neighbour: &[u8]| {
        scene.put("prefix/octopii-host", neighbour);
        let args = ["send", "--json", "--retries=0", "-e", "sh asking", "site", "web1:"];
        let printed = stdout(&scene.home.program(command, &args).output().unwrap());
        let upload: Value = serde_json::from_str(printed.lines().next().unwrap()).unwrap();
        upload["bytes"].as_u64().unwrap()
    };

    let build = concat!(env!("CARGO_PKG_VERSION"), " ", env!("HASH_OF_SOURCES"));
    let program = fs::read("/bin/true").unwrap();
    let mark = |build: &str| format!("\0octopii-program-version={build}\0").into_bytes();
    let fitting = [&program[..], &mark(build)].concat();
    assert_eq!(uploaded_size(&fitting), fitting.len() as u64);

    // Nothing detects such damage, but it must not get the place of the intact program.
    let name = scene.text("name");
    let mut damaged = fitting.clone();
    damaged[program.len() / 2] ^= 1;
    assert_eq!(uploaded_size(&damaged), damaged.len() as u64);
    assert_ne!(scene.text("name"), name);

    let of_other_sources = [program.clone(), mark(&format!("{build}0"))].concat();
    let truncated = [&program[..1000], &mark(build)].concat();
    for unfit in [of_other_sources, truncated] {
        assert_eq!(uploaded_size(&unfit), scene.program.size());
    }

    // Only root can give a file away.
    if std::os::unix::fs::chown(scene.path("prefix/octopii-host"), Some(4701), None).is_ok() {
        assert_eq!(uploaded_size(&fitting), scene.program.size());
    }
}

#[test]
fn small_program_has_no_consensus_http_or_command_line() {
    let contains = |text| {
        Command::new("grep")
            .args(["-qF", text, SMALL])
            .env("LC_ALL", "C")
            .status()
            .unwrap()
            .success()
    };
    assert!(contains("quinn-proto-0."), "the paths of panics name the crates");
    for library in ["openraft-0.", "fjall-3.", "hyper-1.", "clap_builder-4."] {
        assert!(!contains(library), "{library}");
    }
}
