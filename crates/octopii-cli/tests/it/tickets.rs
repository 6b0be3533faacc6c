//! Tests of `send` and `recv` between two machines without a cluster.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;

use octopii_testkit::eventually_blocking;
use serde_json::Value;

use crate::{Home, failed, has_journal_record, noise, stderr, succeeded};

/// A command that has printed a ticket. Dropping it kills the process.
struct Issuer {
    child: Child,
    ticket: Value,
    /// Returns the lines after the ticket.
    output: Option<JoinHandle<Vec<Value>>>,
}

impl Issuer {
    fn start(home: &Home, args: &[&str]) -> Self {
        Self::with_log(home, args, "warn")
    }

    fn with_log(home: &Home, args: &[&str], level: &str) -> Self {
        let mut command = home.command(args);
        command.args(["--json", "--listen", "127.0.0.1:0"]).env("OCTOPII_LOG", level);
        let log = std::fs::File::create(home.path().join("log")).unwrap();
        let mut child = command.stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut lines = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        let ticket = lines.find(|line| line["event"] == "ticket").unwrap();
        let output = std::thread::spawn(move || lines.collect());
        Self { child, ticket, output: Some(output) }
    }

    fn text(&self) -> &str {
        self.ticket["ticket"].as_str().unwrap()
    }

    /// Waits for the end of the command and returns its output.
    fn succeeded(&mut self) -> Vec<Value> {
        assert!(self.child.wait().unwrap().success());
        self.output.take().unwrap().join().unwrap()
    }
}

impl Drop for Issuer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Creates the home of a user with a file and a directory to send.
fn sender() -> Home {
    let home = Home::new();
    std::fs::write(home.path().join("file"), vec![7; 3_000_000]).unwrap();
    std::fs::create_dir(home.path().join("photos")).unwrap();
    std::fs::write(home.path().join("photos/a.jpg"), b"a photo").unwrap();
    home
}

fn has_received(home: &Home) {
    assert_eq!(std::fs::read(home.path().join("file")).unwrap(), vec![7; 3_000_000]);
    assert_eq!(std::fs::read(home.path().join("photos/a.jpg")).unwrap(), b"a photo");
}

fn log(home: &Home) -> String {
    std::fs::read_to_string(home.path().join("log")).unwrap()
}

#[test]
fn files_travel_in_both_directions_and_no_log_contains_the_ticket() {
    let (from, to) = (sender(), Home::new());
    let mut issuer = Issuer::with_log(&from, &["send", "file", "photos"], "trace");
    assert_eq!(issuer.ticket["command"], format!("octopii recv {}", issuer.text()));
    let received =
        to.command(&["recv", issuer.text()]).env("OCTOPII_LOG", "trace").output().unwrap();
    succeeded(&received);
    issuer.succeeded();
    has_received(&to);
    for log in [log(&from), stderr(&received)] {
        assert!(log.contains("TRACE") && !log.contains(issuer.text()));
    }

    let to = Home::new();
    let mut issuer = Issuer::with_log(&to, &["recv"], "trace");
    assert_eq!(issuer.ticket["command"], format!("octopii send FILE {}", issuer.text()));
    // From the environment, and not as an argument.
    let mut sending = from.command(&["send", "file", "photos"]);
    let sent =
        sending.env("OCTOPII_TICKET", issuer.text()).env("OCTOPII_LOG", "trace").output().unwrap();
    succeeded(&sent);
    issuer.succeeded();
    has_received(&to);
    for log in [log(&to), stderr(&sent)] {
        assert!(log.contains("TRACE") && !log.contains(issuer.text()));
    }
}

#[test]
fn pasted_tickets_work_and_never_become_directories() {
    let from = sender();
    let issuer = Issuer::start(&from, &["send", "file", "photos", "--keep"]);
    let (ticket, (start, end)) = (issuer.text(), issuer.text().split_at(20));
    let (quoted, broken) = (format!("`{ticket}`."), format!("{start}\r\n> {end}"));
    for pasted in [&[&*quoted][..], &[&broken], &[start, end]] {
        let to = Home::new();
        succeeded(&to.run(&[&["recv"], pasted].concat()));
        has_received(&to);
    }
    failed(&Home::new().run(&["recv", &format!("{}.", &ticket[..50])]), 1, "copy it again");
}

#[test]
fn a_ticket_for_several_machines_can_expire() {
    let from = sender();
    let lasting = Issuer::start(&from, &["send", "file", "photos", "--keep", "--ttl", "1h"]);
    for to in [Home::new(), Home::new()] {
        succeeded(&to.run(&["recv", lasting.text()]));
        has_received(&to);
    }

    let brief = from.run(&["send", "file", "--keep", "--ttl", "100ms", "--listen", "127.0.0.1:0"]);
    assert_eq!(brief.status.code(), Some(1));
    assert!(stderr(&brief).contains("the ticket has expired"), "{brief:?}");
}

#[test]
fn a_used_ticket_expires_for_every_machine_and_without_a_failure() {
    let from = sender();
    let mut issuer = Issuer::start(&from, &["send", "photos", "--keep", "--ttl", "15s"]);
    succeeded(&Home::new().run(&["recv", issuer.text()]));

    let to = Home::new();
    let mut receiver = Issuer::start(&to, &["recv", "--keep", "--ttl", "15s"]);
    let returning = sender();
    let send = || returning.run(&["send", "file", "photos", receiver.text()]);
    succeeded(&send());
    std::thread::sleep(std::time::Duration::from_secs(15));
    failed(&send(), 1, "the ticket has expired");

    issuer.succeeded();
    receiver.succeeded();
    has_received(&to);
}

#[test]
fn a_ticket_contains_the_advertised_address() {
    let from = sender();
    let addresses = |advertised| {
        let issuer = Issuer::start(&from, &["send", "file", "--advertise", advertised]);
        let ticket: octopii::transfer::Ticket = issuer.text().parse().unwrap();
        (
            ticket.addresses().map(|addr| addr.to_string()).collect::<Vec<_>>(),
            issuer.ticket["port"].clone(),
        )
    };
    assert_eq!(addresses("127.0.0.7:9").0, ["127.0.0.7:9"]);
    let (found, port) = addresses("127.0.0.7");
    assert_eq!(found, [format!("127.0.0.7:{port}"), format!("127.0.0.1:{port}")]);
}

/// Changes one bit of the secret, and corrects the checksum
/// (`octopii-transport/formats/identity.md`).
fn with_another_secret(ticket: &str) -> String {
    const DIGITS: &str = "abcdefghijklmnopqrstuvwxyz234567";
    let bits: String =
        ticket[4..].chars().map(|c| format!("{:05b}", DIGITS.find(c).unwrap())).collect();
    let byte = |n: usize| u8::from_str_radix(&bits[8 * n..][..8], 2).unwrap();
    let mut bytes: Vec<u8> = (0..bits.len() / 8 - 3).map(byte).collect();
    bytes[20] ^= 1;
    bytes.extend(&octopii::transfer::Digest::of(&bytes).0[..3]);
    let bits = bytes.iter().map(|byte| format!("{byte:08b}")).collect::<String>() + "0000";
    let digit = |n: usize| &DIGITS[usize::from_str_radix(&bits[5 * n..][..5], 2).unwrap()..][..1];
    format!("octo{}", (0..bits.len() / 5).map(digit).collect::<String>())
}

#[test]
fn wrong_tickets_are_refused_with_one_line() {
    let (from, to) = (sender(), Home::new());
    let mut issuer = Issuer::start(&from, &["send", "file"]);
    let text = issuer.text().to_owned();
    let mistyped = format!("{}{}", &text[..40], &text[41..]);
    failed(&to.run(&["recv", &mistyped]), 1, "typing mistake");
    failed(&to.run(&["recv", ".", "octo"]), 1, "not a ticket");
    failed(&from.run(&["send", "file", &text]), 1, "this ticket is for receiving");
    failed(&to.run(&["recv", &with_another_secret(&text)]), 1, "does not know this ticket");
    issuer.child.kill().unwrap();
    issuer.child.wait().unwrap();
    // Another command answers at the address.
    let address = format!("127.0.0.1:{}", issuer.ticket["port"]);
    let mut again = from.command(&["send", "file", "--json", "--listen", &address]);
    let mut again = again.stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(again.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    failed(&to.run(&["recv", &text]), 1, "use the ticket that the other machine shows now");
    again.kill().unwrap();
    again.wait().unwrap();
    failed(&to.run(&["recv", &text]), 4, &format!("UDP port {}", issuer.ticket["port"]));
    assert_eq!(
        std::fs::read_dir(to.path())
            .unwrap()
            .filter(|e| e.as_ref().unwrap().file_name() != "state")
            .count(),
        0
    );
}

/// The receiver is killed, and the same command is typed again. Meanwhile, nobody can read the
/// ticket in its arguments.
#[test]
fn a_killed_receiver_continues_with_the_same_ticket() {
    let (from, to) = (Home::new(), Home::new());
    let content = noise(28 << 20);
    std::fs::write(from.path().join("large"), &content).unwrap();
    let mut issuer =
        Issuer::start(&from, &["send", "large", "--no-compress", "--limit-rate", "10M"]);
    let mut receiving = to.command(&["recv", issuer.text()]).stdout(Stdio::null()).spawn().unwrap();
    eventually_blocking("the first sync", || {
        assert_eq!(receiving.try_wait().unwrap(), None, "the command has ended");
        has_journal_record(to.path())
    });
    let arguments = std::fs::read(format!("/proc/{}/cmdline", receiving.id())).unwrap();
    assert_eq!(arguments.split(|byte| *byte == 0).nth(1), Some(&b"recv"[..]));
    assert!(!String::from_utf8_lossy(&arguments).contains(issuer.text()));
    receiving.kill().unwrap();
    receiving.wait().unwrap();

    let received = succeeded(&to.run(&["recv", issuer.text(), "--json"]));
    let received: Value = serde_json::from_str(&received).unwrap();
    assert_eq!(received["bytes"], content.len());
    let sent = issuer.succeeded();
    assert!(sent[0]["resumed"].as_u64().unwrap() >= 16 << 20, "{sent:?}");
    assert_eq!(std::fs::read(to.path().join("large")).unwrap(), content);
    assert!(!to.path().join("large (1)").exists());
}

/// Kills a receiver that has finished `photos` and begun `file`.
fn interrupt_after_the_directory(from: &Home, to: &Home) -> Issuer {
    let args = ["send", "photos", "file", "--keep", "--no-compress", "--limit-rate", "500k"];
    let issuer = Issuer::start(from, &args);
    let mut receiving = to.command(&["recv", issuer.text()]).stdout(Stdio::null()).spawn().unwrap();
    let has_partial_file = || {
        let mut entries = std::fs::read_dir(to.path()).unwrap().flatten();
        entries.any(|entry| entry.path().extension().is_some_and(|e| e == "part"))
    };
    eventually_blocking("the file begins", || {
        assert_eq!(receiving.try_wait().unwrap(), None, "the command has ended");
        has_partial_file()
    });
    receiving.kill().unwrap();
    receiving.wait().unwrap();
    issuer
}

#[test]
fn a_restarted_receiver_neither_refuses_nor_changes_its_own_directory() {
    let (from, to) = (sender(), Home::new());
    let issuer = interrupt_after_the_directory(&from, &to);
    let photo = to.path().join("photos/a.jpg");
    std::fs::write(&photo, b"retouched").unwrap();

    succeeded(&to.run(&["recv", "--existing", "refuse", issuer.text()]));

    assert_eq!(std::fs::read(photo).unwrap(), b"retouched");
    assert_eq!(std::fs::read(to.path().join("file")).unwrap(), vec![7; 3_000_000]);
}

#[test]
fn a_restarted_receiver_does_not_take_another_directory_for_its_copy() {
    let (from, to) = (sender(), Home::new());
    let issuer = interrupt_after_the_directory(&from, &to);
    std::fs::create_dir_all(to.path().join("elsewhere/photos/mine")).unwrap();

    let received = to.run(&["recv", "-q", "--existing", "refuse", "elsewhere", issuer.text()]);

    failed(&received, 1, "1 transfer failed");
    assert!(to.path().join("elsewhere/file").exists());
    assert!(!to.path().join("elsewhere/photos/a.jpg").exists());
}

#[test]
fn a_receiver_resumes_after_a_late_failure_and_after_another_machine() {
    let (from, to) = (sender(), Home::new());
    let issuer = Issuer::start(&from, &["send", "photos", "file", "--keep"]);
    let receive = |home: &Home| home.run(&["recv", "-q", "--existing", "refuse", issuer.text()]);
    std::fs::write(to.path().join("file"), b"in the way").unwrap();
    failed(&receive(&to), 1, "1 transfer failed");
    succeeded(&receive(&Home::new()));

    std::fs::remove_file(to.path().join("file")).unwrap();
    succeeded(&receive(&to));
    has_received(&to);

    // Nothing is left to resume, so the policy applies again.
    failed(&receive(&to), 1, "1 transfer failed");
}

#[test]
fn a_stuck_receiver_holds_up_no_other_with_its_key() {
    let (from, to) = (sender(), Home::new());
    let content = noise(40 << 20);
    std::fs::write(from.path().join("file"), &content).unwrap();
    let issuer = Issuer::start(&from, &["send", "file", "--keep"]);
    let mut reading = to.command(&["recv", "--stdout", issuer.text()]);
    let mut stuck = reading.stdout(Stdio::piped()).spawn().unwrap();
    let mut output = stuck.stdout.take().unwrap();
    let mut received = vec![0];
    output.read_exact(&mut received).unwrap();

    succeeded(&to.run(&["recv", issuer.text()]));
    assert!(std::fs::read(to.path().join("file")).unwrap() == content);

    output.read_to_end(&mut received).unwrap();
    assert!(stuck.wait().unwrap().success() && received == content);
}

#[test]
fn a_receiver_names_what_it_skips_or_refuses() {
    let (from, to) = (sender(), Home::new());
    let issuer = Issuer::start(&from, &["send", "photos", "file", "--keep"]);
    std::fs::write(to.path().join("file"), b"mine").unwrap();
    std::fs::create_dir_all(to.path().join("photos/mine")).unwrap();

    for (policy, verb) in [("skip", "skipped"), ("refuse", "refused")] {
        let printed = stderr(&to.run(&["recv", "--existing", policy, issuer.text()]));
        for name in ["photos", "file"] {
            assert!(printed.contains(&format!("{verb} {name}")), "{printed}");
        }
    }
}

#[test]
fn a_restarted_receiver_gets_a_directory_that_it_has_lost() {
    let (from, to) = (sender(), Home::new());
    let issuer = interrupt_after_the_directory(&from, &to);
    std::fs::remove_dir_all(to.path().join("photos")).unwrap();

    succeeded(&to.run(&["recv", "--existing", "refuse", issuer.text()]));

    has_received(&to);
}

/// Connects two network namespaces by a virtual cable, and runs the printed commands. The kernel
/// removes the namespaces with their last process.
const TWO_MACHINES: &str = r#"
set -eu
unshare -n sleep 120 & other=$!
trap 'kill $other' EXIT
while [ "$(readlink /proc/$other/ns/net)" = "$(readlink /proc/self/ns/net)" ]; do sleep 0.01; done
there() { nsenter -t $other -n env OCTOPII_STATE_DIR="$HOME/b/state" "$@"; }
ip link add cable type veth peer name cable netns $other
ip address add 10.77.0.1/24 dev cable; ip link set cable up
there ip address add 10.77.0.2/24 dev cable; there ip link set cable up
export OCTOPII_STATE_DIR="$HOME/a/state"

printed() { until grep -q '^    octopii' "$1"; do sleep 0.01; done; sed -n 's/^    octopii //p' "$1"; }

cd "$HOME/a"; "$OCTOPII" send file photos > ../sent & sending=$!
cd "$HOME/b"; there "$OCTOPII" $(printed ../sent)
wait $sending

mkdir "$HOME/c"; cd "$HOME/c"; "$OCTOPII" recv > ../received & receiving=$!
cd "$HOME/a"; command=$(printed ../received)
cd "$HOME/b"; there "$OCTOPII" ${command/FILE/file photos}
wait $receiving
"#;

#[test]
#[ignore = "needs namespaces: just system-tests"]
fn two_machines_need_no_prepared_file() {
    let home = Home::new();
    for dir in ["a/photos", "b"] {
        std::fs::create_dir_all(home.path().join(dir)).unwrap();
    }
    std::fs::write(home.path().join("a/file"), vec![7; 3_000_000]).unwrap();
    std::fs::write(home.path().join("a/photos/a.jpg"), b"a photo").unwrap();
    let mut command = Command::new("unshare");
    command.args(["-n", "bash", "-c", TWO_MACHINES]).env("HOME", home.path());
    let output = command.env("OCTOPII", env!("CARGO_BIN_EXE_octopii")).output().unwrap();
    succeeded(&output);
    for dir in ["b", "c"] {
        assert_eq!(
            std::fs::read(home.path().join(dir).join("file")).unwrap(),
            vec![7; 3_000_000],
            "{dir}"
        );
        assert_eq!(
            std::fs::read(home.path().join(dir).join("photos/a.jpg")).unwrap(),
            b"a photo",
            "{dir}"
        );
    }
}
