//! `--data-port`, the host's port for a rule in its firewall.

use std::net::{TcpListener, UdpSocket};

use super::{Scene, WITH_UDP};
use crate::{failed, stderr, succeeded};

/// Returns a port that no other test gets.
fn free_port() -> String {
    octopii::testing::configs(1)[0].bind.port().to_string()
}

#[test]
fn host_listens_on_the_chosen_port() {
    let scene = Scene::new(&[WITH_UDP]);
    let port = free_port();
    let copy = format!("{WITH_UDP}:site");
    for args in
        [&["send", "site", &format!("{WITH_UDP}:")][..], &["get", &copy, "back/"], &["ls", &copy]]
    {
        let output = scene.run(&[args, &["--transport", "udp", "--data-port", &port]].concat());
        let printed = succeeded(&output) + &stderr(&output);
        assert!(
            printed.contains(&format!("connected over UDP, to {WITH_UDP}:{port}\n")),
            "{printed}"
        );
    }
}

#[test]
fn port_in_use_gives_a_warning_and_the_copy() {
    let scene = Scene::new(&[WITH_UDP]);
    let holder = UdpSocket::bind((WITH_UDP, 0)).unwrap();
    let port = holder.local_addr().unwrap().port().to_string();
    scene.warns(
        &["send", "--data-port", &port, "site", &format!("{WITH_UDP}:")],
        &format!("{port} on {WITH_UDP} is in use"),
    );
    assert_eq!(scene.text(format!("hosts/{WITH_UDP}/site/index.html")), "index");
}

#[test]
fn port_that_fails_only_at_the_start_of_the_node_gives_a_warning_too() {
    let scene = Scene::new(&[WITH_UDP]);
    let port = free_port();
    let _holder = TcpListener::bind(format!("{WITH_UDP}:{port}")).unwrap();
    let args =
        ["send", "--transport", "tcp", "--data-port", &port, "site", &format!("{WITH_UDP}:")];
    scene.warns(&args, &format!("{port} on {WITH_UDP} is in use"));
}

#[test]
fn host_that_is_named_twice_does_not_wait_for_its_own_port() {
    let scene = Scene::new(&[WITH_UDP]);
    let [first, second] = ["a", "b"].map(|dir| format!("{WITH_UDP}:{dir}"));
    assert_eq!(
        scene.warnings(&["send", "--data-port", &free_port(), "site", &first, &second]),
        [""; 0]
    );
}

#[test]
fn rsync_reads_the_variable() {
    let scene = Scene::new(&[WITH_UDP]);
    let mut command = scene.command(&["rsync", "-a", "site", &format!("{WITH_UDP}:")]);
    failed(
        &command.env("OCTOPII_DATA_PORT", "high").output().unwrap(),
        1,
        "OCTOPII_DATA_PORT must be a single port",
    );
    succeeded(&command.env("OCTOPII_DATA_PORT", "").output().unwrap());

    // `rsync` does not print the port, but logs the warning if it is in use.
    let holder = UdpSocket::bind((WITH_UDP, 0)).unwrap();
    let port = holder.local_addr().unwrap().port().to_string();
    let output =
        command.env("OCTOPII_DATA_PORT", &port).env("OCTOPII_LOG", "warn").output().unwrap();
    succeeded(&output);
    assert!(stderr(&output).contains(&format!("{port} on {WITH_UDP} is in use")), "{output:?}");
}

#[test]
#[ignore = "needs namespaces: just system-tests"]
fn hosts_at_two_sites_with_one_address_and_port_both_get_the_copy() {
    let scene = Scene::new(&["near", "far"]);
    scene.put(
        "site-network",
        r#"ip link set lo up && ip address add 10.9.0.1/32 dev lo && exec "$@""#,
    );
    let address = "export SSH_CONNECTION='10.9.0.1 50000 10.9.0.1 22'";
    scene.put("hosts/near/profile", address);
    // The far host has a network of its own, and answers after the near one.
    let elsewhere =
        r#"sleep 2; PATH=$PATH:/sbin; exec unshare --net sh ../../site-network sh -c "$2""#;
    scene.put("hosts/far/profile", format!("{address}; {elsewhere}"));

    let mut command = scene
        .home
        .program("unshare", &["--net", "sh", "site-network", env!("CARGO_BIN_EXE_octopii")]);
    command.args(["send", "-e", "sh login", "--data-port", "4720", "site", "near:", "far:"]);
    succeeded(&command.output().unwrap());
    for host in ["near", "far"] {
        assert_eq!(scene.text(format!("hosts/{host}/site/index.html")), "index");
    }
}
