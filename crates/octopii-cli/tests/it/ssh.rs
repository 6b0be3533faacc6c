//! `send`, `get` and `ls` with hosts. A script stands for ssh; `tests/files/ssh` tests the real
//! one.

mod as_typed;
mod backups;
mod bundles;
mod by_host;
mod comparing;
mod complete;
mod copied_links;
mod data_port;
mod destinations;
#[cfg(target_os = "linux")]
mod dropped_logins;
mod edits;
mod foreign_links;
mod from;
#[cfg(target_os = "linux")]
mod host_program;
mod inplace;
mod landing;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod libraries;
mod losses;
#[cfg(target_os = "linux")]
mod many_hosts;
mod mistakes;
#[cfg(target_os = "linux")]
mod mounts;
mod overlap;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod processors;
mod program;
mod progress_events;
mod protection;
mod pulling;
mod resuming;
mod routes;
mod rsync;
mod several_hosts;
mod starting;
mod stopping;
mod surroundings;
mod telling;
mod uploading;
mod versions;
mod wildcards;

use std::ffi::OsStr;
use std::fs;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use octopii_testkit::eventually_blocking;
use rustix::process::Signal;
use serde_json::Value;

use self::program::{BUILT, Program, STRIPPED};
use crate::{
    Home, Running, failed, is_running, noise, pairs, signal, signal_if_running, stderr, stdout,
    succeeded,
};

/// Runs the command in the directory of the host, after its script `profile`. Only the host
/// [`WITH_UDP`] has an address, so no name is looked up.
const LOGIN: &str = r#"
    base=$PWD; echo $$ >>"logins-$1"
    cd "hosts/$1" 2>/dev/null || { echo "ssh: Could not resolve hostname $1" >&2; exit 255; }
    export HOME="$PWD" PATH="$base/bin:/usr/bin:/bin"
    unset OCTOPII_STATE_DIR XDG_STATE_HOME XDG_CACHE_HOME SSH_CONNECTION
    case $1 in *127.0.0.1) export SSH_CONNECTION='127.0.0.1 50000 127.0.0.1 22';; esac
    [ -e profile ] && . ./profile
    exec sh -c "$2"
"#;

const WITH_UDP: &str = "127.0.0.1";

/// A machine with the directory `site`, and hosts that have Octopii.
struct Scene {
    home: Home,
    /// The binary that runs the commands of this machine.
    program: &'static Program,
}

/// Creates hosts that have Octopii, for commands in `home` with `-e 'sh login'`.
pub(crate) fn add_hosts(home: &Home, hosts: &[&str]) {
    BUILT.remember_digest(home);
    fs::write(home.path().join("login"), LOGIN).unwrap();
    for dir in hosts.iter().map(|host| format!("hosts/{host}")).chain(["bin".to_owned()]) {
        fs::create_dir_all(home.path().join(dir)).unwrap();
    }
    symlink(env!("CARGO_BIN_EXE_octopii"), home.path().join("bin/octopii")).unwrap();
}

/// Returns the process ids of all logins to a host. They become those of the remote sides.
pub(crate) fn logins(home: &Home, host: &str) -> Vec<u32> {
    let logins = fs::read_to_string(home.path().join(format!("logins-{host}"))).unwrap_or_default();
    logins.lines().map(|line| line.parse().unwrap()).collect()
}

impl Scene {
    fn new(hosts: &[&str]) -> Self {
        let scene = Self::empty(hosts);
        scene.put("site/index.html", "index");
        scene.put("site/css/main.css", "css");
        scene
    }

    /// Returns a machine without `site`.
    fn empty(hosts: &[&str]) -> Self {
        let home = Home::new();
        add_hosts(&home, hosts);
        Self { home, program: &BUILT }
    }

    /// Returns a machine whose hosts have no Octopii.
    fn for_upload(hosts: &[&str]) -> Self {
        let mut scene = Self::new(hosts);
        scene.use_stripped_program();
        scene.put_program("bin/octopii", "exit 2");
        scene
    }

    /// Like [`Self::for_upload`], but the hosts have no gzip either. That halves the cost of a
    /// test.
    fn for_plain_upload(hosts: &[&str]) -> Self {
        let scene = Self::for_upload(hosts);
        scene.put_program("bin/gzip", "exit 127");
        scene
    }

    /// For commands that read their own binary.
    fn use_stripped_program(&mut self) {
        self.program = &STRIPPED;
        self.program.remember_digest(&self.home);
    }

    fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        self.home.path().join(path)
    }

    fn put(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(&path).parent().unwrap()).unwrap();
        fs::write(self.path(path), content).unwrap();
    }

    fn put_program(&self, path: &str, script: &str) {
        // A child of another test could inherit a descriptor for writing, and make the file busy.
        let install = "rm -f \"$0\"; printf '#!/bin/sh\\n%s\\n' \"$1\" >\"$0\"; chmod +x \"$0\"";
        succeeded(&self.home.program("sh", &["-c", install, path, script]).output().unwrap());
    }

    fn text(&self, path: impl AsRef<Path>) -> String {
        fs::read_to_string(self.path(&path))
            .unwrap_or_else(|e| format!("{}: {e}", path.as_ref().display()))
    }

    fn command(&self, args: &[&str]) -> Command {
        self.command_through("sh login", args)
    }

    /// Returns a command that runs `login` in the place of ssh.
    fn command_through(&self, login: &str, args: &[&str]) -> Command {
        let mut command = self.home.program(&self.program.path, &args[..1]);
        command.args(["-e", login]).args(&args[1..]).stdin(Stdio::null());
        command
    }

    fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    fn logins(&self, host: &str) -> Vec<u32> {
        logins(&self.home, host)
    }

    fn end_login(&self, host: &str) {
        signal(self.logins(host).pop().unwrap(), Signal::TERM);
    }
}

fn objects(output: &Output) -> Vec<Value> {
    succeeded(output).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn a_push_creates_replaces_and_deletes_on_both_paths() {
    // A small job can end before the test of UDP.
    for (host, path) in [(WITH_UDP, ""), ("web1", "through ssh")] {
        let (scene, to) = (Scene::new(&[host]), format!("{host}:srv/www"));
        let there = |path: &str| format!("hosts/{host}/srv/www/{path}");
        scene.put("notes", "first");
        let printed = succeeded(&scene.run(&["send", "site/", "notes", &to]));
        assert!(printed.starts_with(&format!("{to}  connected {path}")), "{printed}");
        assert_eq!(
            (scene.text(there("site/css/main.css")), scene.text(there("notes"))),
            ("css".into(), "first".into())
        );
        let mode = |path| fs::metadata(scene.path(path)).unwrap().permissions().mode();
        assert_eq!(mode(there("")), mode("site".into()), "as mkdir creates it");
        let [login] = &scene.logins(host)[..] else { panic!("more than one login") };
        assert!(!is_running(*login));

        scene.put("notes", "second");
        scene.put(there("site/stale"), "");
        succeeded(&scene.run(&["send", "site", "notes", &to]));
        assert_eq!(
            (scene.text(there("notes")), scene.text(there("site/stale"))),
            ("second".into(), String::new())
        );
        succeeded(&scene.run(&["send", "--delete", "site", &to]));
        assert!(!scene.path(there("site/stale")).exists());
    }
}

#[test]
fn as_renames_at_hosts_and_peers() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/app/foreign", "");
    succeeded(&scene.run(&["send", "--delete", "site", "web1:", "--as", "app"]));
    assert_eq!(scene.text("hosts/web1/app/index.html"), "index");
    assert!(!scene.path("hosts/web1/app/foreign").exists());
    let address = crate::free_addresses(1)[0].to_string();
    let _receiver = scene.home.start(&["recv", "inbox", "--bind", &address]);
    succeeded(&scene.run(&["send", "site/index.html", &address, "--as", "start.html"]));
    assert_eq!(scene.text("inbox/start.html"), "index");
    for wrong in [&["site", "login", "web1:", "--as", "x"][..], &["site", "web1:", "--as", "../x"]]
    {
        assert_eq!(scene.run(&[&["send"], wrong].concat()).status.code(), Some(2), "{wrong:?}");
    }
}

#[test]
fn an_empty_source_deletes_only_with_force() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/build/precious", "kept");
    scene.put("build/only.tmp", "");
    let args = ["send", "--delete", "--exclude", "*.tmp", "build", "web1:"];
    failed(&scene.run(&args), 1, "--force");
    assert_eq!(scene.text("hosts/web1/build/precious"), "kept");
    succeeded(&scene.run(&[&args[..], &["--force"]].concat()));
    assert!(!scene.path("hosts/web1/build/precious").exists());
}

#[test]
fn an_empty_source_empties_the_copy_at_a_peer_only_with_force() {
    let scene = Scene::new(&[]);
    let address = crate::free_addresses(1)[0].to_string();
    let _receiver = scene.home.start(&["recv", "in", "--delete", "--bind", &address]);
    let send = ["send", "--delete", "site/css", &address];
    succeeded(&scene.run(&send));
    fs::remove_file(scene.path("site/css/main.css")).unwrap();
    failed(&scene.run(&send), 1, "--force");
    assert_eq!(scene.names("in/css"), "main.css");
    succeeded(&scene.run(&[&send[..], &["--force"]].concat()));
    assert_eq!(scene.names("in/css"), "");
}

#[test]
fn a_dry_run_creates_nothing() {
    let scene = Scene::new(&["web1"]);
    let printed = succeeded(&scene.run(&["send", "--dry-run", "site", "login", "web1:new/dir"]));
    assert!(
        printed.contains("would send index.html") && printed.contains("would send login"),
        "{printed}"
    );
    assert!(!scene.path("hosts/web1/new").exists());
}

#[test]
fn paths_pass_no_shell_and_login_scripts_can_print() {
    let scene = Scene::new(&["ann@web1"]);
    scene.put(
        "hosts/ann@web1/profile",
        "echo Welcome; echo 'no mail' >&2; printf 'octopii-ssh: no end \\377'",
    );
    for (typed, dir) in [
        (&b"it's \"$(touch x)\" `y`; *\n \\\xff"[..], &b"it's \"$(touch x)\" `y`; *\n \\\xff"[..]),
        (b"~/below", b"below"),
        (b"./~", b"~"),
        (b"./2024", b"2024"),
        (b"-rf", b"-rf"),
    ] {
        let to = [b"ann@web1:", typed].concat();
        let sent = scene
            .command(&["send", "site/index.html"])
            .arg(OsStr::from_bytes(&to))
            .output()
            .unwrap();
        succeeded(&sent);
        assert!(stderr(&sent).contains("mail") && !stdout(&sent).contains("Welcome"));
        assert_eq!(
            scene.text(Path::new("hosts/ann@web1").join(OsStr::from_bytes(dir)).join("index.html")),
            "index"
        );
    }
    assert!(!scene.path("hosts/ann@web1/x").exists());
}

#[test]
fn local_files_come_first_and_wrong_addresses_start_nothing() {
    let scene = Scene::new(&["web1"]);
    scene.put("web1:notes", "local");
    succeeded(&scene.run(&["send", "site", "web1:notes", "web1:"]));
    assert_eq!(scene.text("hosts/web1/web1:notes"), "local");
    for (args, words) in [
        (&["send", "site", "--", "-oProxyCommand=x:dir"][..], "begin with -"),
        (&["get", "ann@-v:dir"], "begin with -"),
        (&["send", "site", "ann@web1:2222"], "ssh -p PORT"),
        (&["send", "site", "web1:", "127.0.0.1:1"], "separate commands"),
        (&["send", "site", "127.0.0.1:1", "web1:"], "separate commands"),
    ] {
        let output = scene.run(args);
        assert!(
            output.status.code() == Some(2) && stderr(&output).contains(words),
            "{args:?}: {output:?}"
        );
    }
    assert_eq!(scene.logins("web1").len(), 1);
}

#[test]
fn each_obstacle_gets_one_line() {
    let scene = Scene::new(&["web1", "closed"]);
    scene.put("hosts/web1/file", "");
    scene.put("hosts/closed/profile", "echo 'This account is not available.'; exit 1");
    failed(
        &scene.run(&["send", "site", "web9:"]),
        4,
        "cannot log in to web9: ssh: Could not resolve hostname",
    );
    failed(&scene.run(&["send", "site", "closed:"]), 4, "This account is not available");
    failed(&scene.run(&["send", "site", "web1:file"]), 1, "web1: file is not a directory");
    failed(&scene.run(&["send", "site", "web1:file/below"]), 1, "web1: cannot create file/below");
    failed(&scene.run(&["get", "web1:missing"]), 1, "web1: missing: No such file");
    failed(
        &scene.home.run(&["ls", "-e", "./no-such-ssh", "web1:"]),
        1,
        "name another command with -e",
    );
}

#[test]
fn hosts_relay_and_a_failed_one_does_not_stop_the_others() {
    let hosts = ["a@127.0.0.1", "b@127.0.0.1", "web3"];
    let (scene, content) = (Scene::new(&hosts), noise(9 << 20));
    scene.put("big", &content);
    let sent = objects(&scene.run(&["send", "big", "a@127.0.0.1:", "b@127.0.0.1:", "--json"]));
    let uploads: Vec<_> = sent.iter().filter_map(|object| object["sent_bytes"].as_u64()).collect();
    assert!(uploads.len() == 2 && uploads.iter().sum::<u64>() < 18 << 20, "{uploads:?}");

    // No host can reach web3.
    let sent = scene.run(&["send", "big", "site", "web3:new", "web9:", "a@127.0.0.1:new"]);
    failed(&sent, 1, "1 of 3 hosts failed");
    assert!(stdout(&sent).contains("web9:  failed: cannot log in"), "{}", stdout(&sent));
    for path in ["a@127.0.0.1/big", "b@127.0.0.1/big", "a@127.0.0.1/new/big", "web3/new/big"] {
        assert!(fs::read(scene.path("hosts").join(path)).unwrap() == content, "{path}");
    }
    assert_eq!(scene.text("hosts/web3/new/site/index.html"), "index");
    succeeded(&scene.run(&["send", "login", "web9:", "web3:", "--quorum", "1"]));
}

#[test]
fn a_watch_survives_a_lost_login_and_leaves_no_process() {
    for host in [WITH_UDP, "web1"] {
        let scene = Scene::new(&[host]);
        let mut watching =
            Running::spawn(&mut scene.command(&["send", "--watch", "site", &format!("{host}:")]));
        while watching.line()["in_step"] != true {}
        scene.end_login(host);
        scene.put("site/new", "new");
        while watching.line()["event"] != "ssh_lost" {}
        eventually_blocking("the change arrives", || {
            scene.text(format!("hosts/{host}/site/new")) == "new"
        });
        watching.kill();
        eventually_blocking("the remote side ends", || {
            !scene.logins(host).into_iter().any(is_running)
        });
    }
}

#[test]
fn streams_arrive_only_if_they_are_complete() {
    let scene = Scene::new(&["vault"]);
    let mut command = scene.command(&["send", "--stdin", "at:noon.sql", "vault:dumps"]);
    let mut sending = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    sending.stdin.take().unwrap().write_all(b"from a pipe").unwrap();
    assert!(sending.wait().unwrap().success());
    assert_eq!(scene.text("hosts/vault/dumps/at:noon.sql"), "from a pipe");
    succeeded(&scene.run(&["send", "--exec", "printf good", "shop.sql", "vault:dumps"]));
    failed(
        &scene.run(&["send", "--exec", "printf bad; false", "shop.sql", "vault:dumps"]),
        1,
        "the command failed",
    );
    assert_eq!(scene.text("hosts/vault/dumps/shop.sql"), "good");
}

#[test]
fn archives_need_no_consent_at_the_host() {
    let scene = Scene::new(&["web1"]);
    symlink("/outside", scene.path("site/link")).unwrap();
    fs::set_permissions(scene.path("site/index.html"), fs::Permissions::from_mode(0o4755)).unwrap();
    succeeded(&scene.run(&["send", "-a", "site", "web1:"]));
    succeeded(&scene.run(&["get", "-a", "web1:site", "back/"]));
    succeeded(&scene.run(&["send", "-a", "site/index.html", "web1:"]));
    succeeded(&scene.run(&["get", "-a", "web1:index.html", "back/"]));
    for copy in ["hosts/web1/index.html", "back/index.html"].map(|copy| scene.path(copy)) {
        assert_eq!(copy.metadata().unwrap().permissions().mode() & 0o7777, 0o4755);
    }
    for copy in ["hosts/web1/site", "back/site"].map(|copy| scene.path(copy)) {
        assert_eq!(copy.join("link").read_link().unwrap(), Path::new("/outside"));
        assert_eq!(
            copy.join("index.html").metadata().unwrap().permissions().mode() & 0o7777,
            0o4755
        );
    }
}

#[test]
fn the_transport_is_the_selected_one_or_the_command_fails() {
    let scene = Scene::new(&[WITH_UDP, "web1"]);
    let (there, back) = (format!("{WITH_UDP}:"), format!("{WITH_UDP}:site"));
    for (transport, via) in [("udp", "udp"), ("ssh", "ssh")] {
        for args in [&["send", "site", &there][..], &["get", &back, "copies/"]] {
            let printed =
                objects(&scene.run(&[args, &["--json", "--transport", transport]].concat()));
            assert_eq!(printed[0]["via"], via, "{args:?}");
        }
    }
    assert!(succeeded(&scene.run(&["ls", &there, "--transport", "ssh"])).contains("site/"));
    failed(
        &scene.run(&["send", "site", "web1:", "--transport", "udp"]),
        4,
        "UDP does not reach web1",
    );
    assert!(!scene.path("hosts/web1/site").exists());
    for args in [
        &["send", "site", "127.0.0.1:1"][..],
        &["send", "site"],
        &["get", "127.0.0.1:1:x"],
        &["ls", "127.0.0.1:1"],
    ] {
        let output = scene.run(&[args, &["--transport", "ssh"]].concat());
        assert!(
            output.status.code() == Some(2) && stderr(&output).contains("host:path"),
            "{output:?}"
        );
    }
}

#[test]
fn the_output_names_a_host_and_not_its_internal_address() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/logs/today", "text");
    for source in ["web1:logs", "web1:logs/today"] {
        for dry_run in [&["--dry-run"][..], &[]] {
            let printed = objects(&scene.run(&[&["get", "--json", source], dry_run].concat()));
            assert!(
                printed.len() > 1 && printed.iter().all(|line| line["peer"] == source),
                "{printed:?}"
            );
        }
    }
    // A directory cannot replace this file.
    scene.put("hosts/web1/site", "");
    for format in [&["--json"][..], &[]] {
        let printed = stdout(&scene.run(&[&["send", "site", "login", "web1:"], format].concat()));
        assert!(
            printed.contains("web1: refused the transfer") && !printed.contains("127.22."),
            "{printed}"
        );
    }
}

#[test]
fn an_ssh_that_stays_for_other_sessions_is_not_ended() {
    let scene = Scene::new(&["web1"]);
    let stays = "sh login \"$@\"; exec >&- 2>&-; for _ in $(seq 600); do [ -e last ] && exec touch stayed; sleep 0.2; done";
    scene.put("master", stays);
    succeeded(&scene.home.run(&["send", "-e", "sh master", "site", "web1:"]));
    scene.put("last", "");
    eventually_blocking("ssh ends with its last session", || scene.path("stayed").exists());
}
