//! A small job starts and ends without waste, and the first run uploads little.

use std::io::{BufRead, BufReader};

use super::*;

/// Records both directions of the login in the files `up` and `down`.
const RECORDING: &str = r#"tee up | sh login "$@" | tee down"#;

impl Scene {
    fn run_recorded(&self, args: &[&str]) -> Output {
        self.put("recording", RECORDING);
        self.command_through("sh recording", args).output().unwrap()
    }

    fn size(&self, path: &str) -> u64 {
        self.path(path).metadata().unwrap().len()
    }
}

/// TCP sends about 14 KB before it waits for an acknowledgement.
#[test]
fn a_small_file_fits_into_the_first_window_of_tcp() {
    let scene = Scene::new(&["web1"]);
    let args = ["send", "--transport", "ssh", "site/index.html", "web1:"];
    succeeded(&scene.run_recorded(&args));
    for direction in ["up", "down"] {
        assert!(scene.size(direction) < 14_000, "{direction}: {}", scene.size(direction));
    }
}

#[test]
fn the_upload_is_compressed_and_the_next_login_finds_it_without_a_question() {
    let scene = Scene::for_upload(&["web1"]);
    let upload = objects(&scene.run_recorded(&["send", "--json", "site", "web1:"])).remove(0);
    let program = scene.program.size();
    let sent = upload["sent_bytes"].as_u64().unwrap();
    assert_eq!(upload["bytes"], program);
    assert!(sent < program / 2 && scene.size("up").abs_diff(sent) < 1 << 20, "{upload}");

    succeeded(&scene.run_recorded(&["send", "site", "web1:again"]));
    assert!(fs::read(scene.path("down")).unwrap().starts_with(b"octopii-ssh: ready\n"));

    // A stale digest causes one more upload, which has its true name.
    scene.put_program("bin/gzip", "exit 127");
    let memory = scene.path("state").join(program::DIGEST_FILE);
    let digest = upload["sha256"].as_str().unwrap();
    fs::write(&memory, scene.text(&memory).replace(digest, &"0".repeat(64))).unwrap();
    assert!(succeeded(&scene.run(&["send", "site", "web1:"])).contains("uploading"));
    assert!(!succeeded(&scene.run(&["send", "site", "web1:"])).contains("uploading"));
    assert_eq!(scene.path("hosts/web1/.cache/octopii").read_dir().unwrap().count(), 1);
}

#[test]
fn a_host_without_gzip_gets_the_plain_program() {
    let scene = Scene::for_plain_upload(&["web1"]);
    let upload = objects(&scene.run(&["send", "--json", "site", "web1:"])).remove(0);
    let cached = format!("hosts/web1/.cache/octopii/{}", upload["sha256"].as_str().unwrap());
    assert_eq!(upload["sent_bytes"], scene.size(&cached));
    assert!(scene.size(&cached) < scene.program.size(), "it has its table of sections");
    assert_eq!(scene.text("hosts/web1/site/index.html"), "index");
}

#[test]
fn an_upload_that_loses_its_connection_is_repeated_within_the_retries() {
    let scene = Scene::for_upload(&["web1"]);
    // The second login finds the host unreachable.
    scene.put(
        "breaking",
        r#"[ "$1" = -G ] && exit 1
        echo login >> logins; [ "$(wc -l < logins)" -eq 2 ] && exit 255
        echo "octopii-ssh: absent plain unknown $(uname -sm)"
        read line; exit 255"#,
    );
    let send = ["send", "--retries", "2", "site", "web1:"];
    let output = scene.command_through("sh breaking", &send).output().unwrap();
    failed(&output, 1, "during the upload of Octopii");
    assert_eq!(scene.text("logins").lines().count(), 3);
}

#[test]
fn a_running_stream_moves_to_udp() {
    let scene = Scene::new(&[WITH_UDP]);
    let mut command = scene.command(&["send", "--stdin", "dump", &format!("{WITH_UDP}:")]);
    let mut sending = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = sending.stdin.take().unwrap();
    input.write_all(b"before, ").unwrap();

    let mut printed = BufReader::new(sending.stdout.take().unwrap()).lines();
    let line = printed.next().unwrap().unwrap();
    assert!(line.contains("connected over UDP"), "{line}");

    input.write_all(b"and after").unwrap();
    drop(input);
    assert!(sending.wait().unwrap().success());
    assert_eq!(scene.text(format!("hosts/{WITH_UDP}/dump")), "before, and after");
}
