//! Tests of input from pipes, and of files that were confused with each other.

use std::os::unix::fs::PermissionsExt;

use crate::{Home, Running, failed, free_addresses, stderr, succeeded};

#[test]
fn configuration_and_keys_can_come_from_pipes() {
    let (home, address) = (Home::new(), free_addresses(1)[0].to_string());
    succeeded(&home.run(&["cluster", "init"]));
    let config =
        format!("data_dir = 'wanted'\nnode_id = 1\nbind = '{address}'\n[members]\n1 = '{address}'");
    std::fs::write(home.path().join("config"), config).unwrap();
    let shell = |args: &str| {
        let script = format!("exec {} {args} \"$@\"", env!("CARGO_BIN_EXE_octopii"));
        home.program("bash", &["-c", &script, "bash"])
    };
    let mut node = Running::start(&mut shell(
        "node --config <(cat config) --authority <(cat octopii-authority.pem)",
    ));
    assert_eq!(node.line()["event"], "ready");
    assert!(home.path().join("wanted/node.toml").exists());
    // This command makes two clients.
    let remove =
        format!("cluster remove {address} --node {address} --identity <(cat octopii-operator.pem)");
    let refusal = stderr(&shell(&remove).output().unwrap());
    assert!(refusal.contains("voter") && !refusal.contains("/dev/fd"), "{refusal}");
    failed(
        &shell("node --config <(false)").output().unwrap(),
        1,
        "the pipe closed without any data",
    );
}

#[test]
fn refusals_say_what_a_file_seems_to_be() {
    let home = Home::new();
    succeeded(&home.run(&["cluster", "init"]));
    let files: [(&str, &[u8]); 4] = [
        ("packed", b"\x1f\x8b\x08\0\0"),
        ("token", b"octopii-join-secret"),
        ("notes", b"no key"),
        ("long", &[b'x'; 100_000]),
    ];
    for (name, content) in files {
        std::fs::write(home.path().join(name), content).unwrap();
        std::fs::set_permissions(home.path().join(name), PermissionsExt::from_mode(0o644)).unwrap();
    }
    for (command, expected) in [
        ("node --config /dev/zero", "filled with zeroes"),
        ("node --config packed", "compressed with gzip"),
        ("node --config token", "a join token"),
        ("node --config octopii-operator.pem", "a private key"),
        ("node --config long", "line 1"),
        ("node --data-dir a --identity /dev/zero", "filled with zeroes"),
        ("node --data-dir a --identity token", "a join token"),
        ("node --data-dir a --authority notes", "plain text"),
        ("node --data-dir a --join packed", "compressed with gzip"),
        ("node --data-dir a --join octopii-operator.pem", "a private key"),
        ("node --data-dir a --join /dev/zero", "filled with zeroes"),
        ("node --data-dir a --join missing", "No such file"),
        ("cluster restore packed --data-dir b", "compressed with gzip"),
        ("cluster restore /dev/zero --data-dir b", "filled with zeroes"),
        ("cluster restore - --data-dir b", "empty"),
        ("cluster restore . --data-dir b", "cannot read the backup"),
    ] {
        let output = home.run(&command.split(' ').collect::<Vec<_>>());
        failed(&output, 1, expected);
        assert!(
            output.stderr.len() < 400 && !stderr(&output).contains("secret"),
            "{}",
            stderr(&output)
        );
    }
}
