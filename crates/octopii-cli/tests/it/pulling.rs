//! Tests of the options of `get`, and of `get -` and `recv --stdout`.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Output, Stdio};
use std::thread::JoinHandle;

use serde_json::Value;

use crate::{Home, Running, failed, free_addresses, noise, stderr, succeeded};

fn put(home: &Home, path: &str, content: impl AsRef<[u8]>) {
    let path = home.path().join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn names(dir: &Path) -> String {
    let names =
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.filter(|name| !name.starts_with(".octopii")).collect();
    names.sort();
    names.join(" ")
}

/// Shares a directory. Returns the command, and the argument that names the directory.
fn share(home: &Home, dir: &str, options: &[&str]) -> (Running, String) {
    let peer = free_addresses(1)[0].to_string();
    (home.start(&[&["share", dir, "--bind", &peer], options].concat()), format!("{peer}:{dir}"))
}

#[test]
fn get_has_the_options_and_the_report_of_send() {
    let home = Home::new();
    for path in ["etc/a", "etc/b", "etc/c.tmp"] {
        put(&home, path, "1");
    }
    let (_sharing, etc) = share(&home, "etc", &[]);
    let get = |options: &[&str]| {
        home.run(
            &[&["get", "--delete", "--exclude", "*.tmp", &etc, "backups/db1/"], options].concat(),
        )
    };
    let copy = home.path().join("backups/db1/etc");
    succeeded(&get(&[]));
    assert_eq!(names(&copy), "a b");
    put(&home, "backups/db1/etc/own.tmp", "");
    fs::remove_file(home.path().join("etc/b")).unwrap();
    assert!(succeeded(&get(&["--dry-run"])).contains("would remove b"));
    failed(&get(&["--max-delete", "0"]), 1, "nothing was removed");
    assert_eq!(names(&copy), "a b own.tmp");
    let report: Value = serde_json::from_str(&succeeded(&get(&["--json", "--checksum"]))).unwrap();
    assert_eq!((&report["removed"], &report["path"]), (&1.into(), &"backups/db1/etc".into()));
    succeeded(&get(&["--as", "second"]));
    assert_eq!(names(&home.path().join("backups/db1")), "etc second");

    std::os::unix::fs::symlink("/etc/hostname", home.path().join("etc/link")).unwrap();
    failed(&get(&["--strict", "--no-links"]), 1, "--strict requires a complete copy");
    for name in ["etc/link", "etc/a"] {
        fs::remove_file(home.path().join(name)).unwrap();
    }
    failed(&get(&[]), 1, "--force");
    assert_eq!(names(&copy), "a own.tmp");
    succeeded(&get(&["--force"]));
    assert_eq!(names(&copy), "own.tmp");
}

#[test]
fn get_fetches_only_included_and_listed_files() {
    let home = Home::new();
    for path in ["site/a.jpg", "site/a.txt", "site/sub/b.jpg", "site/sub/b.txt", "site/text/c.txt"]
    {
        put(&home, path, "1");
    }
    let (_sharing, site) = share(&home, "site", &[]);
    let output = succeeded(&home.run(&[
        "get",
        "-v",
        "--include",
        "*.jpg",
        "--exclude",
        "*",
        &site,
        "pictures",
    ]));
    assert!(output.contains("stored sub/b.jpg"), "{output}");
    let listed = |dir: &str| names(&home.path().join(dir));
    assert_eq!([listed("pictures"), listed("pictures/sub")], ["a.jpg sub", "b.jpg"]);

    put(&home, "list", "./a.txt\r\n\n# a comment\ntext/\n");
    let get = || home.run(&["get", "--delete", "--files-from", "list", &site, "listed"]);
    succeeded(&get());
    put(&home, "listed/own", "");
    put(&home, "listed/text/old", "");
    succeeded(&get());
    assert_eq!([listed("listed"), listed("listed/text")], ["a.txt own text", "c.txt"]);
    for (list, expected) in
        [("missing", "there is no \"site/missing\""), ("../list", "contains `..`")]
    {
        put(&home, "list", list);
        failed(&get(), 1, expected);
    }
}

#[test]
fn get_fails_if_the_two_readings_of_a_pattern_differ() {
    let home = Home::new();
    ["shop/main.c", "shop/shop/gen.c"].iter().for_each(|path| put(&home, path, "1"));
    let (_sharing, shop) = share(&home, "shop", &[]);
    let get = |pattern| home.run(&["get", "-q", &shop, "copies/", "--exclude", pattern]);
    let refused = get("shop/*.c");
    assert_eq!(refused.status.code(), Some(2));
    assert!(stderr(&refused).contains("to match shop/main.c, write /*.c"), "{refused:?}");
    assert!(!home.path().join("copies").exists());
    succeeded(&get("shop/gen.c"));
}

#[test]
fn get_keeps_links_and_special_bits_if_both_sides_ask_for_an_archive() {
    let home = Home::new();
    put(&home, "etc/program", "1");
    fs::set_permissions(home.path().join("etc/program"), fs::Permissions::from_mode(0o4755))
        .unwrap();
    fs::hard_link(home.path().join("etc/program"), home.path().join("etc/second")).unwrap();
    std::os::unix::fs::symlink("/outside", home.path().join("etc/link")).unwrap();
    let ((_plain, plain), (_whole, whole)) =
        (share(&home, "etc", &[]), share(&home, "etc", &["-a"]));
    failed(&home.run(&["get", "-a", &plain, "refused/"]), 1, "octopii share --archive");
    for (options, dir, expected) in [
        (&["--no-links"][..], "copy/", ("program second".to_owned(), 0o755, 1)),
        (&["-a", "--delete"], "backups/db1/", ("link program second".to_owned(), 0o4755, 2)),
    ] {
        succeeded(&home.run(&[&["get", &whole, dir], options].concat()));
        let copy = home.path().join(dir).join("etc");
        let program = copy.join("program").metadata().unwrap();
        assert_eq!((names(&copy), program.mode() & 0o7777, program.nlink()), expected);
    }
    let (_single, single) = share(&home, "etc/second", &["-a"]);
    for from in [format!("{whole}/program"), single.replace("etc/", "")] {
        for (options, expected) in [(&[][..], 0o755), (&["-a"], 0o4755)] {
            succeeded(&home.run(&[&["get", &from, "alone"], options].concat()));
            assert_eq!(
                home.path().join("alone").metadata().unwrap().mode() & 0o7777,
                expected,
                "{from}"
            );
            fs::remove_file(home.path().join("alone")).unwrap();
        }
    }
}

#[test]
fn get_watches_a_directory() {
    let home = Home::new();
    put(&home, "site/old", "");
    let (_sharing, site) = share(&home, "site", &[]);
    let mut watching =
        Running::spawn(&mut home.command(&["get", "--watch", "--delete", &site, "copy"]));
    assert_eq!(watching.line()["event"], "fetched");
    fs::rename(home.path().join("site/old"), home.path().join("site/new")).unwrap();
    while watching.line()["in_step"] != true || names(&home.path().join("copy")) != "new" {}
}

#[test]
fn get_writes_only_the_content_to_standard_output() {
    let (home, data) = (Home::new(), noise(12 << 20));
    put(&home, "dumps/db.sql", &data);
    let (_sharing, dumps) = share(&home, "dumps", &[]);
    let file = format!("{dumps}/db.sql");
    let output = home.run(&["get", &file, "-"]);
    assert!(output.status.success() && output.stdout == data, "{}", stderr(&output));
    assert!(stderr(&output).contains("12.00 MiB"), "{}", stderr(&output));
    assert_eq!(names(home.path()), "dumps state");
    failed(&home.run(&["get", &dumps, "-"]), 1, "fetch one of its files");

    let mut command = home.command(&["get", &file, "-"]);
    let mut getting = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    getting.stdout.take().unwrap().read_exact(&mut [0; 10]).unwrap();
    failed(&getting.wait_with_output().unwrap(), 1, "has closed it before the end");
}

/// Starts `recv --stdout`. Returns the first event with this name, and a thread that collects the
/// later output.
fn receive(home: &Home, args: &[&str], event: &str) -> (Value, JoinHandle<Output>) {
    let mut command = home.command(&[&["recv", "--stdout", "--json"], args].concat());
    let mut child: Child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap());
    let mut events =
        lines.by_ref().lines().filter_map(|line| serde_json::from_str(&line.unwrap()).ok());
    let first = events.find(|value: &Value| value["event"] == event).unwrap();
    let collect = move || {
        let mut output = child.wait_with_output().unwrap();
        lines.read_to_end(&mut output.stderr).unwrap();
        output
    };
    (first, std::thread::spawn(collect))
}

#[test]
fn recv_writes_one_file_to_standard_output() {
    let (home, data) = (Home::new(), noise(3 << 20));
    put(&home, "dir/file", &data);
    let (listening, receiving) = receive(&home, &["--bind", "127.0.0.1:0"], "listening");
    let peer = listening["addr"].as_str().unwrap();
    let refusals = [
        home.run(&["send", "dir", peer]),
        home.run(&["send", "--ack", "durable", "dir/file", peer]),
    ];
    succeeded(&home.run(&["send", "dir/file", peer]));
    failed(&refusals[0], 1, "send an archive");
    failed(&refusals[1], 1, "cannot be durable");
    let output = receiving.join().unwrap();
    assert!(output.status.success() && output.stdout == data, "{}", stderr(&output));
    assert_eq!(names(home.path()), "dir state");

    let (ticket, receiving) = receive(&home, &["--listen", "127.0.0.1:0"], "ticket");
    succeeded(&home.run(&[
        "send",
        "--exec",
        "echo dump",
        "dump.sql",
        ticket["ticket"].as_str().unwrap(),
    ]));
    assert_eq!(succeeded(&receiving.join().unwrap()), "dump\n");
}

#[test]
fn recv_fails_if_the_end_is_missing() {
    let home = Home::new();
    let (listening, receiving) = receive(&home, &["--bind", "127.0.0.1:0"], "listening");
    let command = "head -c 20000000 /dev/zero; exit 3";
    let sent =
        home.run(&["send", "--exec", command, "dump.sql", listening["addr"].as_str().unwrap()]);
    assert!(!sent.status.success());
    failed(&receiving.join().unwrap(), 1, "standard output is incomplete");
}
