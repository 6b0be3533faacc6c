//! Nodes and commands with the certificates of a company's authority.

use std::fs;
use std::process::Stdio;
use std::time::{Duration, UNIX_EPOCH};

use octopii_testkit::eventually_blocking;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};

use crate::{Home, Running, failed, free_addresses, status_with, succeeded};

const NAMES: &str = "spiffe://example.com/octopii/{role}/{id}";
const DAY: u64 = 24 * 3600;

struct Company {
    root: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Company {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let root = params.self_signed(&key).unwrap().pem();
        Self { root, issuer: Issuer::new(params, key) }
    }

    /// Writes the certificate, the key, the roots and the settings of `subject`, such as
    /// `member/1`.
    fn issue(&self, home: &Home, file: &str, subject: &str, seconds: u64) {
        let mut params = CertificateParams::default();
        let uri = format!("spiffe://example.com/octopii/{subject}");
        params.subject_alt_names.push(SanType::URI(uri.try_into().unwrap()));
        params.not_after = rcgen::date_time_ymd(1970, 1, 1)
            + UNIX_EPOCH.elapsed().unwrap()
            + Duration::from_secs(seconds);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();

        let settings = format!(
            "[external_identity]\ncertificate = '{file}.crt'\nkey = '{file}.key'\n\
             roots = '{file}.roots'\ncluster = 'prod'\nnames = ['{NAMES}']\n"
        );
        for (ending, text) in [
            ("crt", certificate.pem()),
            ("key", key.serialize_pem()),
            ("roots", self.root.clone()),
            ("toml", settings),
        ] {
            fs::write(home.path().join(format!("{file}.{ending}")), text).unwrap();
        }
    }
}

/// A cluster of one node with the settings `node.toml`. It writes its log to the file `log`.
struct Node {
    _running: Running,
    addr: String,
}

impl Node {
    fn start(home: &Home) -> Self {
        let addr = free_addresses(1)[0].to_string();
        let script = r#"exec "$0" node --config node.toml --data-dir data --bind "$1" --member "1=$1" "$2" 2>log"#;
        let args = ["-c", script, env!("CARGO_BIN_EXE_octopii"), &addr];
        let mut running = Running::start(home.program("sh", &args).stdin(Stdio::null()));
        assert_eq!(running.line()["event"], "ready");
        Self { _running: running, addr }
    }

    fn ask(&self, home: &Home, identity: &str, words: &str) -> std::process::Output {
        let mut args = Vec::from_iter(words.split(' '));
        args.extend(["--node", &self.addr, "--identity", identity]);
        home.run(&args)
    }
}

/// Runs a command with the variables that name the certificate `me`.
fn run_with_variables(home: &Home, args: &[&str]) -> std::process::Output {
    let mut command = home.command(args);
    for (name, value) in [
        ("CERTIFICATE", "me.crt"),
        ("KEY", "me.key"),
        ("ROOTS", "me.roots"),
        ("CLUSTER", "prod"),
        ("NAMES", NAMES),
    ] {
        command.env(format!("OCTOPII_EXTERNAL_IDENTITY_{name}"), value);
    }
    command.output().unwrap()
}

fn wait_for_log(home: &Home, text: &str) {
    eventually_blocking(text, || {
        let log = fs::read_to_string(home.path().join("log")).unwrap();
        if log.contains(text) { Ok(()) } else { Err(log) }
    });
}

#[test]
fn an_operator_uses_a_certificate_of_the_company() {
    let (home, company) = (Home::new(), Company::new());
    company.issue(&home, "node", "member/1", DAY);
    company.issue(&home, "me", "operator/100", DAY);
    let node = Node::start(&home);

    succeeded(&node.ask(&home, "me.toml", "kv put colour blue"));
    succeeded(&node.ask(&home, "me.toml", "cluster status"));
    succeeded(&node.ask(&home, "me.toml", "cluster backup saved"));
    succeeded(&node.ask(&home, "me.toml", "http-token create"));

    let get = run_with_variables(&home, &["kv", "get", "colour", "--node", &node.addr]);
    assert_eq!(succeeded(&get).trim(), "blue");

    fs::write(home.path().join("empty.toml"), "bind = '127.0.0.1:0'").unwrap();
    failed(&node.ask(&home, "empty.toml", "kv get colour"), 1, "has no table [external_identity]");
}

#[test]
fn pem_files_and_settings_work_however_they_were_saved() {
    let (home, company) = (Home::new(), Company::new());
    company.issue(&home, "node", "member/1", DAY);
    let node = Node::start(&home);

    let encodings: [fn(&str) -> Vec<u8>; 3] = [
        |text| text.into(),
        |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];
    for encode in encodings {
        company.issue(&home, "me", "operator/100", DAY);
        for name in ["me.crt", "me.key", "me.roots", "me.toml"] {
            let path = home.path().join(name);
            let text = fs::read_to_string(&path).unwrap().replace('\n', "\r\n");
            fs::write(path, encode(&format!("\u{feff}{text}"))).unwrap();
        }
        succeeded(&node.ask(&home, "me.toml", "kv put colour blue"));
    }
}

#[test]
fn a_pem_file_works_under_any_name() {
    let home = Home::new();
    succeeded(&home.run(&["cluster", "init"]));
    fs::rename(home.path().join("octopii-operator.pem"), home.path().join("me.toml")).unwrap();
    home.start(&["recv", "inbox", "--bind", "127.0.0.1:0", "--identity", "me.toml"]);
}

#[test]
fn a_node_takes_a_renewed_certificate_without_a_signal() {
    let (home, company) = (Home::new(), Company::new());
    company.issue(&home, "node", "member/1", 100);
    company.issue(&home, "me", "operator/100", DAY);
    let node = Node::start(&home);

    // Only SIGHUP changes the trusted authorities.
    let stranger = Company::new();
    stranger.issue(&home, "node", "member/1", DAY);
    wait_for_log(&home, "none of the trusted authorities has issued it");
    succeeded(&node.ask(&home, "me.toml", "kv put colour blue"));

    company.issue(&home, "node", "member/1", DAY);
    fs::write(home.path().join("node.roots"), company.root.clone() + &stranger.root).unwrap();
    wait_for_log(&home, "has been renewed");
    succeeded(&node.ask(&home, "me.toml", "kv put colour red"));

    stranger.issue(&home, "other", "operator/101", DAY);
    fs::write(home.path().join("other.roots"), company.root.clone() + &stranger.root).unwrap();
    assert!(!node.ask(&home, "other.toml", "kv put colour green --timeout 2s").status.success());
}

#[test]
fn the_variables_serve_the_company_and_leave_local_nodes_alone() {
    let (home, company) = (Home::new(), Company::new());
    company.issue(&home, "node", "member/1", DAY);
    company.issue(&home, "me", "operator/100", DAY);
    let node = Node::start(&home);
    let local = free_addresses(1)[0].to_string();
    let member = format!("1={local}");
    let args = ["node", "--data-dir", "local", "--id", "1", "--bind", &local, "--member", &member];
    let _local = home.start(&args);

    fs::write(home.path().join("file"), "content").unwrap();
    for (addr, dir) in [(&local, "local"), (&node.addr, "data")] {
        succeeded(&run_with_variables(&home, &["kv", "put", "key", "value", "--node", addr]));
        succeeded(&run_with_variables(&home, &["send", "file", "--to-all", "--node", addr]));
        assert!(home.path().join(dir).join("inbox/file").exists());
    }
}

#[test]
fn a_receiver_and_a_follower_take_their_renewed_certificates() {
    let (home, company) = (Home::new(), Company::new());
    company.issue(&home, "node", "member/1", DAY);
    let node = Node::start(&home);
    let follow = format!("release follow site into --node {}", node.addr);
    for words in ["recv inbox --bind 127.0.0.1:0", &follow] {
        company.issue(&home, "own", "operator/100", 100);
        let script = format!(r#"exec "$0" {words} --identity own.toml 2>log"#);
        fs::write(home.path().join("log"), "").unwrap();
        let args = ["-c", &script, env!("CARGO_BIN_EXE_octopii")];
        let _running = Running::spawn(home.program("sh", &args).stdin(Stdio::null()));
        wait_for_log(&home, "certificate expires within 1 h");

        company.issue(&home, "own", "operator/100", DAY);
        wait_for_log(&home, "has been renewed");
    }
}

#[test]
fn an_expired_member_is_named_by_itself_and_by_the_status() {
    let (home, company) = (Home::new(), Company::new());
    company.issue(&home, "me", "operator/100", DAY);
    let addresses = free_addresses(3);
    let members = (1..).zip(&addresses).map(|(id, addr)| format!("--member {id}={addr}"));
    let members = members.collect::<Vec<_>>().join(" ");
    let mut nodes = Vec::new();
    for (id, addr) in (1..).zip(&addresses) {
        let (seconds, log) = if id == 3 { (8, "log") } else { (DAY, "/dev/null") };
        company.issue(&home, &format!("n{id}"), &format!("member/{id}"), seconds);
        let script = format!(
            r#"exec "$0" node --identity n{id}.toml --data-dir d{id} --bind {addr} {members} 2>{log} >&2"#
        );
        fs::write(home.path().join("log"), "").unwrap();
        let args = ["-c", &script, env!("CARGO_BIN_EXE_octopii")];
        nodes.push(Running::spawn(home.program("sh", &args).stdin(Stdio::null())));
    }
    wait_for_log(&home, "this node's certificate has expired");
    wait_for_log(&home, "no quorum");

    let first = addresses[0].to_string();
    let args = ["cluster", "status", "--node", &first, "--identity", "me.toml"];
    let status =
        status_with(&["connect to node 3, because one of them refuses"], || home.run(&args));
    assert!(!status.contains("start it"), "{status}");
    assert!(!fs::read_to_string(home.path().join("log")).unwrap().contains("has risen"));
}
