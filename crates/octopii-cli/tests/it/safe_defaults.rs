//! Ordinary steps of an operator that must lose no data, and leave no access open.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::{Command, Output};

use octopii_testkit::eventually_blocking;
use serde_json::Value;

use crate::{Home, Running, entries, failed, free_addresses, noise, stderr, stdout, succeeded};

/// A cluster with an authority of its own. Node `N` has the directory `dataN`.
struct Site {
    nodes: BTreeMap<usize, Running>,
    addresses: Vec<SocketAddr>,
    home: Home,
}

impl Site {
    fn with_members(count: usize) -> Self {
        let mut site =
            Self { nodes: BTreeMap::new(), addresses: free_addresses(5), home: Home::new() };
        succeeded(&site.home.run(&["cluster", "init"]));
        site.start(1, &site.founding(1));
        site.until_it_works("kv put secret 1");
        for id in 2..=count {
            let token = site.ok(&format!("token create --id {id}"));
            fs::write(site.home.path().join("token"), token).unwrap();
            site.start(id, "--join token");
            while site.nodes.get_mut(&id).unwrap().line()["event"] != "ready" {}
        }
        site
    }

    fn founding(&self, id: usize) -> String {
        format!("--authority octopii-authority.pem --id {id} --member {id}={}", self.addresses[id])
    }

    fn node_command(&self, id: usize, options: &str) -> Command {
        let line = format!("node --data-dir data{id} --bind {} {options}", self.addresses[id]);
        self.home.command(&Vec::from_iter(line.split_whitespace()))
    }

    fn start(&mut self, id: usize, options: &str) {
        self.nodes.insert(id, Running::start(&mut self.node_command(id, options)));
    }

    fn lose(&mut self, id: usize) {
        self.nodes.remove(&id);
        fs::remove_dir_all(self.home.path().join(format!("data{id}"))).unwrap();
    }

    /// Returns a command of the operator for the running nodes. `''` is an empty argument.
    fn command(&self, line: &str) -> Command {
        let words = line.split(' ').map(|word| if word == "''" { "" } else { word });
        let nodes = self.nodes.keys().map(|id| self.addresses[*id].to_string());
        let mut command = self.home.command(&Vec::from_iter(words));
        command.env("OCTOPII_IDENTITY", "octopii-operator.pem");
        if !self.nodes.is_empty() {
            command.env("OCTOPII_NODES", Vec::from_iter(nodes).join(","));
        }
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    fn ok(&self, line: &str) -> String {
        succeeded(&self.run(line))
    }

    fn until_it_works(&self, line: &str) -> String {
        eventually_blocking(line, || {
            let output = self.run(line);
            if output.status.success() { Ok(stdout(&output)) } else { Err(output) }
        })
    }

    fn until_refused(&self, line: &str, cause: &str) {
        eventually_blocking(line, || {
            let output = self.run(line);
            let is_refused = !output.status.success() && stderr(&output).contains(cause);
            if is_refused { Ok(()) } else { Err(output) }
        });
    }

    fn publish(&self, content: &[u8]) {
        let dir = self.home.path().join("build");
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("model"), content).unwrap();
        self.ok("release put model build");
    }
}

#[test]
fn empty_input_changes_nothing() {
    let site = Site::with_members(1);
    failed(&site.run("kv put secret"), 1, "standard input is empty");
    failed(&site.run("kv del --prefix ''"), 1, "add --yes");
    failed(&site.run("kv put '' value"), 1, "name is empty");
    failed(&site.run("http-token create --prefix ''"), 1, "a prefix is empty");
    let unset = site.command("kv get secret").env("OCTOPII_IDENTITY", "").output().unwrap();
    assert!(stderr(&unset).contains("OCTOPII_IDENTITY is empty"), "{unset:?}");
    assert_eq!(site.ok("kv get secret"), "1\n");

    site.ok("kv put secret ''");
    assert_eq!(site.ok("kv del --prefix '' --yes"), "1 key removed\n");
}

#[test]
fn redirected_secrets_are_private() {
    let site = Site::with_members(1);
    let path = site.home.path().join("output");
    for line in ["token create", "http-token create", "cluster backup -", "kv export"] {
        let file = fs::File::create(&path).unwrap();
        file.set_permissions(fs::Permissions::from_mode(0o644)).unwrap();
        succeeded(&site.command(line).stdout(file).output().unwrap());
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600, "{line}");
    }
}

#[test]
fn a_configuration_means_the_same_in_every_directory() {
    let (home, addr) = (Home::new(), free_addresses(1)[0]);
    let file = home.path().join("app/octopii.toml");
    fs::create_dir(home.path().join("app")).unwrap();
    let start = || home.command(&["node", "--config", "app/octopii.toml"]);
    fs::write(&file, "\n").unwrap();
    failed(&start().output().unwrap(), 1, "it is empty");

    fs::write(&file, format!("data_dir = 'data'\nbind = '{addr}'")).unwrap();
    let misspelt = start().env("OCTOPII_DATADIR", "other").output().unwrap();
    failed(&misspelt, 1, "rename the variable to OCTOPII_DATA_DIR");
    drop(Running::start(&mut start()));

    // An earlier version has put the data below the working directory.
    fs::rename(home.path().join("app/data"), home.path().join("data")).unwrap();
    drop(Running::start(&mut start()));
    fs::create_dir(home.path().join("app/data")).unwrap();
    fs::copy(home.path().join("data/node.toml"), home.path().join("app/data/node.toml")).unwrap();
    failed(&start().output().unwrap(), 1, "belong to a node");
}

#[test]
fn an_emptied_node_forms_a_second_cluster_only_by_order() {
    let mut site = Site::with_members(1);
    eventually_blocking("the record", || {
        !entries(&site.home.path().join("state/members")).is_empty()
    });
    site.lose(1);
    let refused = site.node_command(1, &site.founding(1)).output().unwrap();
    failed(&refused, 1, "has been a member of a cluster before");
    // A restore and a join token need a directory without it.
    assert!(!site.home.path().join("data1/node.toml").exists());

    site.start(1, &format!("{} --force", site.founding(1)));
    site.until_it_works("kv put other 1");
}

#[test]
fn a_backup_brings_back_releases_and_revocations() {
    let mut site = Site::with_members(1);
    let content = noise(3 << 20);
    site.publish(&content);
    site.ok("cluster issue --id 100 --role client --out stolen.pem");
    site.ok("cluster revoke 100");
    let backup = site.run("cluster backup -");
    assert!(stderr(&backup).contains("1 version of releases in the backup"), "{backup:?}");
    site.ok("cluster backup bare --no-releases");
    site.lose(1);
    let bare = site.run("cluster restore bare --data-dir other");
    assert!(stderr(&bare).contains("the backup lacks the files of version"), "{bare:?}");

    let path = site.home.path().join("backup");
    fs::write(&path, &backup.stdout[..backup.stdout.len() - 1000]).unwrap();
    failed(&site.run("cluster restore backup --data-dir data1"), 1, "damaged or incomplete");
    let empty_start = site.node_command(1, &format!("{} --force", site.founding(1))).output();
    failed(&empty_start.unwrap(), 1, "repeat the restore");
    fs::write(&path, backup.stdout).unwrap();
    site.ok("cluster restore backup --data-dir data1");
    site.start(1, &site.founding(1));
    site.until_it_works("release get model copy");
    assert!(fs::read(site.home.path().join("copy/model")).unwrap() == content);
    site.until_refused("kv get secret --identity stolen.pem", "revoked");
}

#[test]
fn http_serves_no_damaged_file_of_a_release() {
    let mut site = Site::with_members(1);
    site.publish(&noise(1 << 20));
    let token = site.ok("http-token create --release model");
    let http = site.addresses[0];
    site.nodes.clear();
    site.start(1, &format!("{} --http {http}", site.founding(1)));
    site.until_it_works("release get model copy");
    let download = |range: &str| {
        let mut stream = std::net::TcpStream::connect(http).unwrap();
        let request = format!(
            "GET /v1/releases/model/current/model HTTP/1.1\r\nHost: {http}\r\n{range}\
             Connection: close\r\nAuthorization: Bearer {}\r\n\r\n",
            token.trim()
        );
        std::io::Write::write_all(&mut stream, request.as_bytes()).unwrap();
        let mut response = Vec::new();
        // The node breaks off a damaged download.
        drop(stream.read_to_end(&mut response));
        response.len()
    };
    assert!(download("") > 1 << 20);

    let files = entries(&site.home.path().join("data1/releases"));
    let path = files.iter().find(|path| path.ends_with("model") && path.is_file()).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o644)).unwrap();
    let file = fs::File::options().write(true).open(path).unwrap();
    let time = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"damage", 5000).and_then(|()| file.set_modified(time)).unwrap();
    assert!(download("") < 1 << 20);
    assert!(download("Range: bytes=0-9999\r\n") < 10_000);
}

#[test]
fn only_members_and_operators_administer() {
    let mut site = Site::with_members(3);
    site.ok("cluster issue --id 50 --out receiver.pem");
    for line in ["cluster backup all", "cluster remove 2"] {
        site.until_refused(&format!("{line} --identity receiver.pem"), "not a member");
    }

    site.nodes.remove(&3);
    site.until_it_works("kv put secret 2");
    failed(&site.run("cluster recover --data-dir data3 --yes"), 1, "would split the cluster");

    site.until_it_works("kv get secret --identity data3/identity.pem");
    site.until_it_works("cluster remove 3");
    for line in ["kv get secret", "release list", "cluster backup all", "cluster remove 2"] {
        site.until_refused(&format!("{line} --identity data3/identity.pem"), "has been removed");
    }
}

#[test]
fn a_recovery_gives_up_no_writes_of_a_running_member() {
    let mut site = Site::with_members(3);
    site.nodes.remove(&3);
    for _ in 0..2 {
        site.until_it_works("kv put secret 2");
    }
    site.until_it_works(&format!("kv get secret --node {}", site.addresses[2]));
    site.nodes.remove(&1);
    site.until_refused("kv get secret --timeout 1s", "");
    failed(
        &site.run("cluster recover --data-dir data3 --yes"),
        1,
        "node 2 runs, and has a longer log",
    );
}

#[test]
fn a_recovery_notices_a_quorum_of_other_voters() {
    let mut site = Site::with_members(3);
    site.nodes.remove(&3);
    site.until_it_works("cluster remove 3");
    site.until_it_works("cluster remove 2");
    site.nodes.remove(&2);
    site.until_it_works("kv put secret 2");
    failed(&site.run("cluster recover --data-dir data3 --yes"), 1, "would split the cluster");
}

#[test]
fn a_rotation_ends_the_old_key_and_a_used_token_cannot_be_revoked() {
    let site = Site::with_members(2);
    let token: Value = serde_json::from_str(&site.ok("token list --json")).unwrap();
    let revoking = format!("token revoke {}", token["id"].as_str().unwrap());
    failed(&site.run(&revoking), 1, "octopii cluster revoke 2");

    let path = |name| site.home.path().join(name);
    fs::copy(path("data2/identity.pem"), path("old.pem")).unwrap();
    site.ok(&format!("cluster rotate --issuer {} --node {}", site.addresses[1], site.addresses[2]));
    site.until_refused("kv get secret --identity old.pem", "revoked");
    site.until_it_works("kv put secret 2 --identity data2/identity.pem");
    assert_eq!(site.ok("cluster revoked --json"), "");
}
