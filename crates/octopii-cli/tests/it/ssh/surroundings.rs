//! What works or shows with ssh itself does so with Octopii. `tests/files/ssh-questions` has the
//! cases that need a terminal.

use super::*;

/// Stands for OpenSSH. It has the settings in the file `config`, and records its options.
const OPENSSH: &str = r#"
    [ "$1" != -G ] || exec sh config
    [ "$1" != -O ] || exec test -e shared
    while [ $# -gt 2 ]; do printf '%s ' "$1"; shift; done >>options; echo >>options
    exec sh login "$@"
"#;

impl Scene {
    fn with_openssh(config: &str) -> Self {
        let scene = Self::new(&["web1"]);
        scene.put_program("ssh", OPENSSH);
        scene.put("config", config);
        scene
    }

    /// Starts a command with its standard error in the file `errors`.
    fn spawn_through(&self, login: &str, args: &[&str]) -> std::process::Child {
        let errors = fs::File::create(self.path("errors")).unwrap();
        let mut command = self.command_through(login, args);
        command.stdout(Stdio::piped()).stderr(errors).spawn().unwrap()
    }

    /// Starts a slow copy, and returns when the host is receiving it.
    fn begin_copy(&self, login: &str, options: &[&str]) -> std::process::Child {
        self.put("big", noise(3 << 20));
        let args = [&["send", "--limit-rate=1M", "big", "web1:in/"], options].concat();
        let copy = self.spawn_through(login, &args);
        eventually_blocking("the copy begins", || {
            fs::read_dir(self.path("hosts/web1/in")).is_ok_and(|mut names| names.next().is_some())
        });
        copy
    }
}

#[test]
fn link_of_a_login_is_shown_while_the_login_waits() {
    let waits = "printf 'to connect to host web1, open:\\n\\thttps://sso.example/1' >&2; \
                 until [ -e ../../opened ]; do sleep 0.05; done; rm ../../opened";
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/profile", waits);
    for args in [
        &["send", "-q", "site", "web1:"][..],
        &["send", "--json", "site", "web1:"],
        &["rsync", "-a", "site", "web1:"],
        &["ls", "web1:"],
    ] {
        let command = scene.spawn_through("sh login", args);
        eventually_blocking("the link is shown", || {
            scene.text("errors")
                == "web1: to connect to host web1, open:\nweb1:  https://sso.example/1\n"
        });
        scene.put("opened", "");
        assert!(!succeeded(&command.wait_with_output().unwrap()).contains("sso.example"));
    }
}

#[test]
fn debug_lines_are_shown_and_the_cause_of_a_failure_only_once() {
    let scene = Scene::new(&[]);
    let lines =
        "debug1: Connecting\\nssh: connect to host web1 port 22: Connection refused\\ndebug1: End";
    scene.put("failing", format!("printf '{lines}\\n' >&2; exit 255"));
    let output = scene.command_through("sh failing", &["send", "site", "web1:"]).output().unwrap();
    let errors = stderr(&output);
    let [first, second, error] = errors.lines().collect::<Vec<_>>()[..] else { panic!("{errors}") };
    assert_eq!([first, second], ["web1: debug1: Connecting", "web1: debug1: End"]);
    assert!(error.contains("Connection refused") && !error.contains("debug1"), "{error}");
}

#[test]
fn match_exec_can_show_a_link_and_leave_a_tunnel_running() {
    let scene = Scene::with_openssh(
        "(until [ -e ended ] || [ ! -e config ]; do sleep 0.05; done) >/dev/null &
         echo 'open the link' >&2; until [ -e opened ]; do sleep 0.05; done
         echo 'remotecommand tmux'",
    );
    let command = scene.spawn_through("./ssh", &["send", "site", "web1:"]);
    eventually_blocking("the link is shown", || scene.text("errors") == "web1: open the link\n");
    scene.put("opened", "");
    succeeded(&command.wait_with_output().unwrap());
    scene.put("ended", "");
    assert!(scene.text("options").contains("-oremotecommand=none"), "the settings were read");
}

#[test]
fn old_ssh_gets_no_option_that_it_does_not_know() {
    let scene = Scene::with_openssh("echo hostname web1; echo pubkeyacceptedkeytypes ssh-rsa");
    succeeded(&scene.command_through("./ssh", &["send", "site", "web1:"]).output().unwrap());
    assert!(!scene.text("options").to_lowercase().contains("remotecommand"));
}

#[test]
fn reconnect_avoids_the_shared_connection_unless_a_new_one_is_refused() {
    let scene = Scene::with_openssh("echo hostname web1");
    scene.put("shared", "");
    let copy = scene.begin_copy("./ssh", &[]);
    let refusal = "mv profile refused; echo 'Permission denied (password).' >&2; exit 255";
    scene.put("hosts/web1/profile", refusal);
    scene.end_login("web1");
    succeeded(&copy.wait_with_output().unwrap());

    let options = scene.text("options");
    let is_new: Vec<_> = options.lines().map(|line| line.contains("-S none")).collect();
    assert_eq!(is_new, [false, true, false]);
}

#[test]
fn copy_outlasts_a_reboot_unless_retries_or_timeout_limit_it() {
    // The default of five retries alone would end after the fifth refusal.
    let rebooting = "[ $(wc -l <../../logins-web1) -gt 7 ] || \
                     { echo 'ssh: connect to host web1: Connection refused' >&2; exit 255; }";
    for (options, is_patient) in
        [(&[][..], true), (&["--retries=2"], false), (&["--timeout=4"], false)]
    {
        let scene = Scene::new(&["web1"]);
        let copy = scene.begin_copy("sh login", options);
        scene.put("hosts/web1/profile", rebooting);
        scene.end_login("web1");

        let output = copy.wait_with_output().unwrap();
        assert_eq!(output.status.success(), is_patient, "{options:?}: {}", scene.text("errors"));
        let notices = scene.text("errors").matches("logging in again for up to 120 s").count();
        assert_eq!(notices, usize::from(is_patient), "{options:?}");
    }
}

#[test]
fn host_that_is_dead_from_the_start_gets_one_login() {
    let scene = Scene::new(&[]);
    failed(&scene.run(&["send", "site", "web1:"]), 4, "cannot log in");
    assert_eq!(scene.logins("web1").len(), 1);
}

#[test]
#[cfg(target_os = "linux")]
fn commands_work_under_an_ignored_sigchld() {
    let scene = Scene::new(&["web1"]);
    let send = ["send", "-e", "sh login", "--exec", "echo data | cat", "dump", "web1:"];
    let ignoring = ["-c", r#"trap '' CHLD; exec "$0" "$@""#, &scene.program.path];
    succeeded(&scene.home.program("bash", &[&ignoring[..], &send].concat()).output().unwrap());
    assert_eq!(scene.text("hosts/web1/dump"), "data\n");
}

#[test]
fn id_of_a_sender_survives_a_double() {
    let scene = Scene::new(&[]);
    let address = crate::free_addresses(1)[0].to_string();
    let mut receiver = scene.home.start(&["recv", "inbox", "--bind", &address]);
    succeeded(&scene.run(&["send", "site/index.html", &address]));
    let id = receiver.line()["from"].as_u64().unwrap();
    assert_eq!(id >> 52, 1, "{id}");
}
