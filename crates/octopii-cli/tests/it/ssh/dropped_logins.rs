//! A jump host that drops logins while too many are in progress.

use super::*;

const HOSTS: [&str; 3] = ["web1", "web2", "healthy"];

/// Sends a file through an ssh whose first `failures` logins to two hosts print `message` and fail.
/// Returns the output, and the number of logins to the first host.
fn send(log_level: &str, message: &str, failures: u32) -> (Output, usize) {
    let scene = Scene::new(&HOSTS);
    // A login fails only after the other host has begun as many, so none is alone.
    let script = format!(
        r#"[ "$1" != -G ] || exec printf 'proxyjump gate\nloglevel {log_level}\n'
        while [ $# -gt 2 ]; do shift; done
        echo >>tries-$1; n=$(wc -l <tries-$1)
        [ $n -le {failures} ] && [ $1 != healthy ] || exec sh login "$@"
        touch begun-$1-$n
        until [ -e begun-web1-$n ] && [ -e begun-web2-$n ] && [ -e tries-healthy ]; do sleep 0.02; done
        printf '{message}' >&2; exit 255"#
    );
    scene.put_program("bin/ssh", &script);

    // Without a terminal, the first login does not run alone.
    let words =
        ["-w", "bin/octopii", "send", "-e", "bin/ssh", "site", "web1:", "web2:", "healthy:"];
    let output = scene.home.program("setsid", &words).stdin(Stdio::null()).output().unwrap();
    (output, scene.text("tries-web1").len())
}

#[test]
fn dropped_login_is_repeated() {
    let reset = r"kex_exchange_identification: read: Connection reset by peer\n";
    for (log_level, message) in
        [("INFO", r"Connection closed by 10.0.0.1 port 22\n"), ("ERROR", reset), ("ERROR", "")]
    {
        let (output, logins) = send(log_level, message, 2);
        succeeded(&output);
        assert_eq!(logins, 3, "{message}");
    }
}

#[test]
fn login_that_fails_for_another_cause_is_not_repeated() {
    let closed = r"Connection closed by UNKNOWN port 65535\n";
    for (log_level, message) in [
        ("INFO", format!(r"ann@gate: Permission denied (publickey).\n{closed}")),
        ("INFO", format!(r"stdio forwarding failed\n{closed}")),
        ("SILENT", String::new()),
    ] {
        let (output, logins) = send(log_level, &message, 100);
        failed(&output, 1, "2 of 3 hosts");
        assert_eq!(logins, 1, "{message}");
    }
}

#[test]
fn unexplained_failure_is_repeated_too_rarely_for_a_penalty() {
    let (output, logins) = send("ERROR", "", 100);
    failed(&output, 1, "2 of 3 hosts");
    assert_eq!(logins, 3);
}
