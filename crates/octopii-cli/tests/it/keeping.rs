//! Older versions at the destination: backups, delayed updates, links to directories, snapshots and
//! moved files.

use crate::ssh::add_hosts;
use crate::{Home, Running, free_addresses, stdout, succeeded};

/// `put PATH…` writes old files that contain their paths, and `is A B` compares two texts.
const TOOLS: &str = r#"
    umask 022; PATH="$PWD/bin:$PATH"; export LC_ALL=C OCTOPII_SSH='sh login'
    put() { for p; do mkdir -p "$(dirname "$p")"; echo "$p" >"$p"; case $p in s/*) touch -t 201801010000 "$p";; *) touch -t 201701010000 "$p";; esac; done; }
    is() { [ "$1" = "$2" ] || { echo "found: $1"; echo "expected: $2"; exit 1; }; }
    files() { (cd "$1"; find . -type f | sort | cut -c3- | while read -r p; do echo "$p=$(cat "$p")"; done | xargs); }
    code() { "$@" && echo 0 || echo $?; }
"#;

fn check(script: &str) {
    let home = Home::new();
    add_hosts(&home, &["web1"]);
    succeeded(&home.program("sh", &["-exc", &format!("{TOOLS}{script}")]).output().unwrap());
}

#[test]
fn replaced_and_removed_entries_have_backups() {
    check(
        r#"put s/f s/was/g d/f d/was d/gone/g d/old~; ln -s f s/l; ln -s x d/l; cp -Rp d e
        octopii rsync -ab --delete s/ d/
        is "$(files d) $(readlink d/l~)" "f=s/f f~=d/f gone/g~=d/gone/g old~=d/old~ was/g=s/was/g was~=d/was x"
        chmod 700 e/gone; octopii rsync -a --delete --backup-dir=../b/1 --suffix=.x s/ e/
        is "$(files e)" "$(files s)"
        is "$(files b/1)" "f.x=d/f gone/g.x=d/gone/g old~.x=d/old~ was.x=d/was"
        is "$(find b/1/gone -prune -perm 700)" b/1/gone"#,
    );
}

#[test]
fn backup_never_replaces_the_copy_of_a_source() {
    check(
        r#"put s/f s/f~ d/f; cp -p s/f~ d
        octopii rsync -ab --remove-source-files s/ d/
        is "$(files s)$(files d)" "f=s/f f~=s/f~ f~~=d/f""#,
    );
}

#[test]
fn removal_spares_the_backups_of_its_run() {
    check(
        r#"put s/f d/f d/f~ d/g~ e/f e/g e/old/1/h
        octopii rsync -ab --delete-excluded s/ d/
        is "$(files d)" "f=s/f f~=d/f"
        octopii rsync -a --delete --backup-dir=old/2 s/ e/
        is "$(files e)" "f=s/f old/1/h=e/old/1/h old/2/f=e/f old/2/g=e/g""#,
    );
}

#[test]
fn entry_stays_without_its_backup_and_no_backup_follows_a_link() {
    check(
        r#"put s/f s/a/g d/f d/a/g d/f~/inner; mkdir out b; ln -s ../out b/a
        is "$(code octopii rsync -ab s/f d/)" 23
        is "$(cat d/f)" d/f
        octopii rsync -a --backup-dir=../b s/a d/
        is "$(files b)$(files out)" a/g=d/a/g
        ln -s ../out s/b; is "$(code octopii rsync -a --backup-dir=b s/ d/)" 23
        is "$(cat d/f)$(files out)" d/f"#,
    );
}

#[test]
fn delayed_versions_get_their_names_and_keep_their_directories() {
    check(
        r#"put s/a/f s/new d/a/f d/gone; ln s/a/f s/z; ln -s new s/l; touch -t 201901010000 s/a s/t; chmod 555 s/a
        octopii rsync -aH --delay-updates --delete --backup-dir=../b s/ d/
        is "$(files d) $(files b)" "$(files s) a/f=d/a/f gone=d/gone"
        [ d/a/f -ef d/z ]
        is "$(octopii rsync -aHi s/ d/)" ""
        chmod 755 s/a d/a"#,
    );
}

#[test]
fn stopped_run_with_delayed_updates_changes_no_file() {
    check(
        r#"put s/a d/a; head -c 3000000 /dev/urandom >s/large
        octopii rsync -a --delay-updates --remove-source-files --bwlimit=20 s/ d/ & run=$!
        for n in $(seq 600); do ls -A d | grep -q delayed && break; sleep 0.1; done
        kill -9 $run; wait $run || true
        ls -A d | grep delayed
        is "$(cat s/a d/a | xargs)" "s/a d/a"
        octopii rsync -a --delay-updates s/ d/
        diff -r s d"#,
    );
}

#[test]
fn links_to_directories_are_followed_and_their_targets_stay() {
    check(
        r#"put s/a/f d/real/old; head -c 2000000 /dev/urandom >s/a/large; ln -s real d/a
        octopii rsync -aK --delete s/ d/; [ -L d/a ]; diff -r s/a d/real
        put s/a/g; octopii rsync -aR --no-implied-dirs s/./a/g d/; [ -L d/a ]; diff -r s/a d/real"#,
    );
}

#[test]
fn directories_that_a_link_merges_keep_the_files_of_both() {
    check(
        r#"put s/cur/a s/v2/b d/v2/a d/v2/b; ln -s v2 d/cur
        octopii rsync -aK --delete s/ d/
        is "$(files d)" "v2/a=s/cur/a v2/b=s/v2/b""#,
    );
}

#[test]
fn send_get_and_rsync_take_files_from_snapshots_and_old_names() {
    check(
        r#"put s/f; mkdir s/old; head -c 100000 /dev/urandom >s/old/large; h=hosts/web1
        octopii send s web1: --as 1; octopii send s web1:b --as 2 --link-dest "$PWD/$h/1"; [ $h/1/f -ef $h/b/2/f ]
        octopii get web1:./1 . --as 3; octopii get web1:./1 . --as 4 --link-dest ../3; [ 3/f -ef 4/f ]
        chmod 600 s/old/large
        octopii rsync -a --stats --link-dest=../3 s/ 5/ | grep '^Total bytes sent: 0'; [ 3/f -ef 5/f ]
        mv s/old s/new; mv $h/1/old $h/1/new
        octopii rsync -a --delete --stats s/ 5/ | grep '^Total bytes sent: 0'; diff -r s 5
        octopii get web1:./1 . --as 4 --delete --json | grep '"sent_bytes":0[,}]'; diff -r s 4
        octopii get web1:./1 . --as 3 --delete | grep ', 0 B downloaded)'; diff -r s 3
        mv 5/new/large 5/large~; octopii rsync -ab --no-compress --stats s/ 5/ | grep '^Total bytes sent: 100'"#,
    );
}

/// Sends 40 files to a `recv`, and checks that the first `taken` arrive in their order.
fn arrive_in_order(receiving: &[&str], sending: &[&str], taken: usize) -> (Home, Running) {
    let (home, addr) = (Home::new(), free_addresses(1)[0].to_string());
    let mut receiver = home.start(&[&["recv", "inbox", "--bind", &addr], receiving].concat());
    let names: Vec<_> = (0..40).map(|n| format!("f{n}")).collect();
    // A small file would overtake the large one before it.
    for (name, size) in names.iter().zip([10, 1 << 20].into_iter().cycle()) {
        std::fs::write(home.path().join(name), vec![7; size]).unwrap();
    }
    let _sender = Running::spawn(home.command(&["send"]).args(&names).arg(&addr).args(sending));
    for name in &names[..taken] {
        let event = receiver.line();
        assert!(event["path"].as_str().unwrap().ends_with(&format!("/{name}")), "{name}: {event}");
    }
    if taken < names.len() {
        assert!(receiver.child.wait().unwrap().success());
    }
    (home, receiver)
}

#[test]
fn receiver_with_a_count_takes_only_the_first_of_many_files() {
    for count in [1, 3, 20] {
        let (home, _) = arrive_in_order(&["--count", &count.to_string()], &[], count);
        assert_eq!(home.path().join("inbox").read_dir().unwrap().count(), count);
    }
}

#[test]
fn many_files_do_not_each_wait_for_a_dead_peer() {
    let (home, silent) = (Home::new(), std::net::UdpSocket::bind("127.0.0.1:0").unwrap());
    let names: Vec<_> = (0..10).map(|n| format!("f{n}")).collect();
    names.iter().for_each(|name| std::fs::write(home.path().join(name), name).unwrap());
    let addr = silent.local_addr().unwrap().to_string();
    let sent = home.command(&["send"]).args(&names).arg(addr).output().unwrap();
    assert_eq!(
        (sent.status.code(), stdout(&sent).matches("(not tried").count()),
        (Some(4), 7),
        "{sent:?}"
    );
}

/// Returns a further address of the UDP port at `addr`, for one client.
fn second_address(addr: std::net::SocketAddr) -> String {
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let own = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        let (mut packet, mut client) = ([0; 1 << 16], own);
        while let Ok((len, from)) = socket.recv_from(&mut packet) {
            if from != addr {
                client = from;
            }
            socket.send_to(&packet[..len], if from == addr { client } else { addr }).unwrap();
        }
    });
    own.to_string()
}

#[test]
fn two_names_of_one_peer_are_no_quorum() {
    let (home, addr) = (Home::new(), free_addresses(1)[0]);
    let _receiver = home.start(&["recv", "in", "--bind", &addr.to_string()]);
    std::fs::write(home.path().join("file"), "content").unwrap();
    for other in [format!("localhost:{}", addr.port()), second_address(addr)] {
        let peers = [addr.to_string(), other];
        let sent = home.command(&["send", "--quorum", "2", "file"]).args(peers).output().unwrap();
        assert_eq!(sent.status.code(), Some(1), "{sent:?}");
        assert!(stdout(&sent).contains("counts only once"), "{sent:?}");
    }
}

#[test]
fn files_with_a_quorum_are_sent_one_by_one() {
    arrive_in_order(&[], &["--quorum", "1"], 40);
}

#[test]
fn only_receivers_without_an_end_take_files_in_any_order() {
    let commands = [("recv in", true), ("node --data-dir d", true), ("recv in --count 9", false)];
    for (command, expected) in commands {
        let (home, addr) = (Home::new(), free_addresses(1)[0].to_string());
        let _receiver =
            home.start(&command.split(' ').chain(["--bind", &addr]).collect::<Vec<_>>());
        let answer = succeeded(&home.run(&["call", &addr, "octopii.any_order"]));
        assert_eq!(answer.trim(), expected.to_string(), "{command}");
    }
}

#[test]
fn many_files_have_the_results_and_names_of_single_ones() {
    let (home, addr) = (Home::new(), free_addresses(1)[0].to_string());
    let _receiver = home.start(&["recv", "inbox", "--bind", &addr]);
    let mut names: Vec<_> = (0..40).map(|n| format!("f{n}")).collect();
    names.insert(20, "f20 (1)".into());
    names.iter().for_each(|name| std::fs::write(home.path().join(name), name).unwrap());
    std::fs::write(home.path().join("inbox/f20"), "other").unwrap();
    let args: Vec<_> =
        ["send"].into_iter().chain(names.iter().map(|name| &**name)).chain([&*addr]).collect();
    let sent = home.run(&args);
    succeeded(&sent);
    for (name, line) in names.iter().zip(stdout(&sent).lines()) {
        assert!(
            line.contains(&format!("  {name}  ")) && line.ends_with("durable"),
            "{name}: {line}"
        );
        let stored = if name == "f20" { "f20 (2)" } else { name };
        assert_eq!(std::fs::read_to_string(home.path().join("inbox").join(stored)).unwrap(), *name);
    }
    assert_eq!(home.path().join("inbox").read_dir().unwrap().count(), names.len() + 1);
}
