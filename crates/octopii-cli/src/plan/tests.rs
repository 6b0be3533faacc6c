//! Plans and usage errors, without a network.

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use octopii::transfer::{AckLevel, Existing};
use tempfile::TempDir;

use super::*;
use crate::args::{Args, Command};
use crate::exit::FailureKind;
use crate::output::Output;

/// The directory `site` and the file `notes`. In a command line, `@` stands for the directory above
/// them.
struct SourceFixture(TempDir);

impl SourceFixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("site/css")).unwrap();
        std::fs::write(dir.path().join("notes"), "css\n").unwrap();
        Self(dir)
    }

    fn parse(&self, command: &str, line: &str) -> Command {
        let dir = format!("{}/", self.0.path().display());
        // In a host, `@` follows a user.
        let expand = |word: &str| match word.split_once('@') {
            Some(("ann" | "bob", _)) => word.to_owned(),
            _ => word.replace('@', &dir),
        };
        let words = line.split_whitespace().map(expand);
        Args::try_parse_from(["octopii".to_owned(), command.to_owned()].into_iter().chain(words))
            .unwrap()
            .command
    }

    fn send(&self, line: &str) -> Result<SendPlan, Failure> {
        let Command::Send(args) = self.parse("send", line) else { panic!("{line}") };
        SendPlan::new(args, Output::new(false).quiet(true))
    }

    fn get_options(&self, line: &str) -> TransferPlan {
        self.get(line).unwrap().groups.remove(0).sources.remove(0).options
    }

    fn get(&self, line: &str) -> Result<FetchPlan, Failure> {
        let Command::Get(args) = self.parse("get", &line.replace("HEX", &"00".repeat(32))) else {
            panic!("{line}")
        };
        FetchPlan::new(&args, Output::new(false).quiet(true))
    }
}

fn assert_fails<P>(plan: Result<P, Failure>, kind: FailureKind, words: &str) {
    let Err(failure) = plan else { panic!("no error with {words:?}") };
    assert!(
        failure.kind() == kind && failure.to_string().contains(words),
        "{words:?}: {failure:?}"
    );
}

fn describe(route: &Route) -> String {
    match route {
        Route::Peers { peers, .. } => peers.iter().map(|peer| format!("peer {peer};")).collect(),
        Route::Hosts(hosts) => hosts.paths.iter().map(|host| format!("host {host};")).collect(),
        Route::Ticket(pairing_plan) => pairing_plan.other.to_string(),
    }
}

#[test]
fn wrong_usage_of_send_is_found() {
    let files = SourceFixture::new();
    for (line, words) in [
        ("web1:4700", "name the files to send, before the destination"),
        ("-", "name the files to send, before the destination"),
        ("@notes web1:4700 --to-all", "either --to-all or"),
        ("@notes @site web1:4700 --as x", "--as works with only one"),
        ("web1:4700 @notes", "name all files first"),
        ("@notes web1: web2:4700", "separate commands"),
        ("@notes web2:4700 web1:", "separate commands"),
        ("@notes web1: --to-all", "separate commands"),
        ("@notes web1:~ann", "whole path"),
        ("@site web1: --exclude-from - --files-from /dev/stdin", "only once"),
        ("@site - --include-from -", "only once"),
        ("--stdin name -", "only once"),
        ("@notes web1: --files-from @notes", "name one source: the directory"),
        ("@notes --quorum 2", "number of peers, which is 1"),
        ("@notes a:1 b:1 --quorum 3", "number of peers, which is 2"),
        ("@notes a: a: --quorum 2", "number of peers, which is 1"),
        ("@notes web1:4700 --advertise example.com", "only when this command prints a ticket"),
        ("@site --watch", "--watch needs exactly one directory"),
        ("@notes web1: --watch", "--watch needs exactly one directory"),
        ("@site @site/css web1: --watch", "--watch needs exactly one directory"),
    ] {
        assert_fails(files.send(line), FailureKind::Usage, words);
    }
}

#[test]
fn wrong_usage_of_get_is_found() {
    let files = SourceFixture::new();
    for (line, words) in [
        ("web1:4700", "name a file or directory"),
        ("web1:4700:", "name a file or directory"),
        ("logs", "should look like"),
        ("web1:99999:logs", "could be a port or a path"),
        ("a:1:b c d", "unexpected \"d\""),
        ("web1:a web2:", "local destination"),
        ("web1:a web1:b web1:c", "local destination"),
        ("a:1:b a:1:c a:1:d", "local destination"),
        ("--sha256 HEX a:1 web2:", "local destination"),
        ("web1:a web1:b -", "with only one source"),
        ("web1:a web1:b dir --as x", "with only one source"),
        ("web1:a web1:b dir --watch", "with only one source"),
        ("--sha256 HEX new", "name a peer"),
        ("--sha256 HEX web1:logs", "name a peer"),
        ("web1:logs - --delete", "destination on disk"),
        ("web1:logs - --watch", "destination on disk"),
        ("a:1:logs - --as x", "destination on disk"),
        ("web1:a - --by-host", "destination on disk"),
        ("web1:a web1:b dir --by-host --as x", "with only one source"),
        ("..:a dir --by-host", "cannot name a directory"),
        ("a:1:logs - -n", "destination on disk"),
        ("a:1:logs --files-from - --exclude-from -", "only once"),
    ] {
        assert_fails(files.get(line), FailureKind::Usage, words);
    }
}

#[test]
fn local_files_are_checked() {
    let files = SourceFixture::new();
    for (line, words) in [
        ("@notes web1", "add a colon"),
        ("/dev/null web1:", "neither a file nor a directory"),
        ("@notes web1: --exclude notes", "exclude every path"),
        ("@site web1: --quorum 1", "--quorum does not work"),
        ("--stdin name a: b:", "one peer only"),
        ("--stdin one two a:", "needs exactly one name"),
    ] {
        assert_fails(files.send(line), FailureKind::Failed, words);
    }
    assert_fails(files.get("web1:logs /dev/null"), FailureKind::Failed, "is a device");
    assert_fails(files.get("web1:~ @site"), FailureKind::Failed, "copy would have no name");
}

#[test]
fn the_last_arguments_of_send_select_the_route() {
    let files = SourceFixture::new();
    for (line, items, route) in [
        ("@notes @site a:1 [::1]:2", 2, "peer a:1;peer [::1]:2;"),
        ("@notes a:srv b: a:srv", 1, "host a:srv;host b:;"),
        ("--stdin at:noon a:", 1, "host a:;"),
        ("@notes --to-all --node a:1,b:1 --quorum 3", 1, "peer a:1;peer b:1;"),
        ("@notes @site --exclude notes", 1, "octopii recv"),
        ("@site -a --delete", 1, "octopii recv --delete"),
    ] {
        let plan = files.send(line).unwrap();
        assert_eq!((plan.copy.items.len(), &*describe(&plan.route)), (items, route), "{line}");
    }
}

#[test]
fn get_splits_route_path_destination_and_name() {
    let files = SourceFixture::new();
    for (line, route, path, destination, name) in [
        ("web1:4700:logs/a:1 copies/", "peer web1:4700;", Some("logs/a:1"), "copies/", None),
        ("[::1]:4700:logs --as x", "peer [::1]:4700;", Some("logs"), ".", Some("x")),
        ("--sha256 HEX a:1 b:2 new", "peer a:1;peer b:2;", None, "new", None),
        ("web1:/var/log old/copy", "host web1:/var/log;", Some("/var/log"), "old/copy", None),
        (
            "web1:/var/log/ old/copy",
            "host web1:/var/log/;",
            Some("/var/log/"),
            "./old",
            Some("copy"),
        ),
        ("web1: --as home", "host web1:;", Some(""), ".", Some("home")),
    ] {
        let plan = files.get(line).unwrap();
        let source = &plan.groups[0].sources[0];
        let text = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        assert_eq!(
            (&*describe(&plan.routes[0]), text(&source.path).as_deref()),
            (route, path),
            "{line}"
        );
        assert_eq!(
            (text(&source.destination).as_deref(), source.options.name().as_deref()),
            (Some(destination), name),
            "{line}"
        );
    }
}

#[test]
fn by_host_gives_each_host_a_login_and_a_directory() {
    let line = "--by-host ann@a:x ann@a:y b:x bob@b:x c:1:x d:1:x d:2:x [::1]:x logs";
    let plan = SourceFixture::new().get(line).unwrap();
    let sources = plan.groups.iter().flat_map(|group| &group.sources);
    let dirs: Vec<_> =
        sources.map(|it| it.destination.as_ref().unwrap().to_str().unwrap()).collect();
    assert_eq!(dirs.join(" ").replace("logs/", ""), "a/ a/ b/ bob@b/ c/ d:1/ d:2/ ::1/");
    assert_eq!(plan.routes.iter().map(Route::peers).collect::<Vec<_>>(), [4, 3]);
    assert_eq!(plan.groups.len(), 7);
}

#[test]
fn shared_flags_mean_the_same_for_send_and_get() {
    let files = SourceFixture::new();
    let flags = "-a -c -l -z=7 --delete --max-delete 3 --strict --no-resume --retries 9 --timeout 2s --limit-rate 1k";
    let sent = files.send(&format!("@site a:1 {flags}")).unwrap();
    for options in [sent.copy.options, files.get_options(&format!("a:1:site {flags}"))] {
        assert!(
            options.archive()
                && options.checksum()
                && options.links()
                && options.delete()
                && options.strict()
        );
        assert_eq!(
            (options.compress(), options.max_delete(), options.retries()),
            (Some(7), Some(3), 9)
        );
        assert_eq!((options.resume(), options.timeout()), (false, Some(Duration::from_secs(2))));
        assert_eq!(options.rate_limit().map(u64::from), Some(1024));
    }
    let options = files.get_options("a:1:site -n --timeout 0");
    assert_eq!(
        (options.retries(), options.timeout(), options.compress()),
        (0, None, Some(TransferPlan::COMPRESS_AUTO))
    );
    assert_eq!(files.get_options("a:1:site -z --no-compress").compress(), None);
}

#[test]
fn send_and_get_keep_their_own_defaults() {
    let files = SourceFixture::new();
    let get = |line| files.get_options(line);
    let send = |line| files.send(line).unwrap().copy.options;
    assert!(send("@site a:1").links() && !send("@site a:1 --no-links").links());
    assert!(get("a:1:site").links() && !get("a:1:site --no-links").links());
    assert!(!get("a:1:site --delete").force() && get("a:1:site --delete --force").force());
    let existing =
        ["a:1:site", "a:site", "a:site --existing skip"].map(|line| get(line).existing());
    assert_eq!(existing, [Existing::KeepBoth, Existing::Replace, Existing::Skip]);
}

#[test]
fn options_for_files_leave_directories_alone() {
    let plan = SourceFixture::new().send("@notes @site a:1 --no-resume --ack received").unwrap();
    let options = plan.copy.items.iter().map(|item| (item.options.resume(), item.options.ack()));
    assert_eq!(options.collect::<Vec<_>>(), [(false, Some(AckLevel::Received)), (true, None)]);
}
