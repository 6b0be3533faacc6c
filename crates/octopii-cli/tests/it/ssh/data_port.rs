//! `--data-port`, the host's port for a rule in its firewall.

use std::net::UdpSocket;

use super::{Scene, WITH_UDP};
use crate::{failed, succeeded};

/// Returns a port that no other test gets.
fn free_port() -> String {
    octopii::testing::configs(1)[0].bind.port().to_string()
}

#[test]
fn host_listens_on_the_chosen_port() {
    let scene = Scene::new(&[WITH_UDP]);
    let port = free_port();
    let copy = format!("{WITH_UDP}:site");
    for args in [&["send", "site", &format!("{WITH_UDP}:")][..], &["get", &copy, "back/"], &["ls", &copy]] {
        let output = scene.run(&[args, &["--transport", "udp", "--data-port", &port]].concat());
        let printed = succeeded(&output) + &crate::stderr(&output);
        assert!(printed.contains(&format!("connected over UDP, to {WITH_UDP}:{port}\n")), "{printed}");
    }
}

#[test]
fn port_in_use_gives_a_warning_and_the_copy() {
    let scene = Scene::new(&[WITH_UDP]);
    let holder = UdpSocket::bind((WITH_UDP, 0)).unwrap();
    let port = holder.local_addr().unwrap().port().to_string();
    scene.warns(
        &["send", "--data-port", &port, "site", &format!("{WITH_UDP}:")],
        &format!("{port} is in use"),
    );
    assert_eq!(scene.text(format!("hosts/{WITH_UDP}/site/index.html")), "index");
}

#[test]
fn host_that_is_named_twice_does_not_wait_for_its_own_port() {
    let scene = Scene::new(&[WITH_UDP]);
    let [first, second] = ["a", "b"].map(|dir| format!("{WITH_UDP}:{dir}"));
    assert_eq!(scene.warnings(&["send", "--data-port", &free_port(), "site", &first, &second]), [""; 0]);
}

#[test]
fn rsync_reads_the_variable() {
    let scene = Scene::new(&[WITH_UDP]);
    let mut command = scene.command(&["rsync", "-a", "site", &format!("{WITH_UDP}:")]);
    failed(&command.env("OCTOPII_DATA_PORT", "high").output().unwrap(), 1, "OCTOPII_DATA_PORT take one port");
    succeeded(&command.env("OCTOPII_DATA_PORT", "").output().unwrap());

    // `rsync` does not print the port, but logs the warning if it is in use.
    let holder = UdpSocket::bind((WITH_UDP, 0)).unwrap();
    let port = holder.local_addr().unwrap().port().to_string();
    let output = command.env("OCTOPII_DATA_PORT", &port).env("OCTOPII_LOG", "warn").output().unwrap();
    succeeded(&output);
    assert!(crate::stderr(&output).contains(&format!("{port} is in use")), "{output:?}");
}
