//! Tests of the file and the variables, and of their documentation.

mod manual;

use std::time::Duration;

use octopii_raft::RaftConfig;
use octopii_rpc::ClientOptions;
use octopii_transport::{Congestion, EndpointOptions, Limits, Profile};

use super::{Config, ConfigError, IdentitySource, load};

fn read(text: &str) -> Result<Config, ConfigError> {
    read_with(text, &[])
}

fn read_with(text: &str, variables: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let variable = |name: &str| {
        variables.iter().find(|(known, _)| *known == name).map(|(_, value)| value.into())
    };
    load::combine(text, "octopii.toml", variable)
}

#[test]
fn variables_override_the_file() {
    let file = "share = ['old']\n[members]\n9 = 'a:1'\n[limits]\njoins = 3\n[raft]\nvoters = 5\n\
        [external_identity]\ncertificate = 'c'\nkey = 'k'\nroots = 'r'\ncluster = 'prod'\nnames = ['n{id}.example.com']";
    let variables = [
        ("OCTOPII_PROFILE", "WAN"),
        ("OCTOPII_RAFT_VOTERS", " 7\r"),
        ("OCTOPII_MEMBERS", "1=a:1, 2 = b:2,"),
        ("OCTOPII_SHARE", "my logs, b"),
        ("OCTOPII_NO_FORM", "yes"),
        ("OCTOPII_BIND", ""),
        ("OCTOPII_IDENTITY", "operator.pem"),
    ];
    let config = read_with(file, &variables).expect("valid");
    assert_eq!(config.limits, Limits { joins: 3, ..Profile::Wan.limits() });
    assert_eq!((config.raft.voters, config.no_form), (7, true));
    assert_eq!(config.members, [(1, "a:1".parse().unwrap()), (2, "b:2".parse().unwrap())].into());
    assert_eq!(config.share, ["my logs", "b"].map(std::path::PathBuf::from));
    assert!(matches!(config.identity, IdentitySource::External(_)));
    let config = read_with(file, &[("OCTOPII_NODE_IDENTITY", "node.pem")]).expect("valid");
    assert!(matches!(config.identity, IdentitySource::File(path) if path.ends_with("node.pem")));
}

#[test]
fn values_have_every_form_of_toml() {
    let config = read("transfer.min_free_space = 0x10_00").expect("valid");
    assert_eq!(config.transfer.min_free_space, 4096);
    let config =
        read("node_id = 18446744073709551615\nshare = ['a, b ']\nmembers = {}").expect("valid");
    assert_eq!((config.node_id, config.share), (Some(u64::MAX), vec!["a, b ".into()]));
}

#[test]
fn every_setting_reaches_its_option() {
    let text = r#"
        advertise = "node-2.example.com:4701"
        no_form = true
        [client]
        max_response = 70000
        lanes = false
        [client.retry]
        max_attempts = 2
        initial_backoff = "3ms"
        max_backoff = "4s"
        budget = 5
        deposit = 0.5
        refill_per_second = 7
        [endpoint]
        mtu = 8952
        congestion = "new-reno"
        connect_timeout = "1s"
        keep_alive = "20s"
        idle_timeout = "30s"
        close_unused = "4m"
    "#;
    let config = read(text).expect("valid");
    assert_eq!((config.advertise, config.no_form), ("node-2.example.com:4701".parse().ok(), true));
    let ClientOptions { max_response, lanes, retry } = config.client;
    assert_eq!((max_response, lanes, retry.max_attempts, retry.budget), (70_000, false, 2, 5));
    assert_eq!((retry.initial_backoff.as_millis(), retry.max_backoff.as_secs()), (3, 4));
    assert_eq!((retry.deposit, retry.refill_per_second), (0.5, 7.0));
    let options = config.endpoint.apply(EndpointOptions::default()).expect("valid");
    assert_eq!((options.mtu, options.congestion), (Some(8952), Congestion::NewReno));
    let times = [options.connect_timeout, options.keep_alive, options.idle_timeout];
    assert_eq!(times.map(|time| time.as_secs()), [1, 20, 30]);
    assert_eq!(options.close_unused, Some(Duration::from_secs(240)));
}

#[test]
fn documented_settings_are_read() {
    let text = r#"
        data_dir = "/var/lib/octopii"
        bind = "127.0.0.1:5001"
        node_id = 1
        durability = "synced"
        call_timeout = "3s"
        profile = "wan"
        [limits]
        connections_per_peer = 5
        handshake_timeout = "2s"
        [members]
        1 = "127.0.0.1:5001"
        2 = "node-2.example.com:5002"
        [raft]
        heartbeat_interval = "20ms"
        snapshot_every = 100
        voters = 5
    "#;
    let config = read(text).expect("valid");
    assert_eq!(config.node_id, Some(1));
    let members: Vec<_> = config.members.values().map(ToString::to_string).collect();
    assert_eq!(members, ["127.0.0.1:5001", "node-2.example.com:5002"]);
    let limits = Limits {
        connections_per_peer: 5,
        handshake_timeout: Duration::from_secs(2),
        ..Profile::Wan.limits()
    };
    assert_eq!((config.profile, &config.limits), (Some(Profile::Wan), &limits));
    assert_eq!(config.call_timeout, Duration::from_secs(3));
    assert_eq!(config.raft.heartbeat_interval, Duration::from_millis(20));
    let far = RaftConfig::default().with_profile(Profile::Wan);
    assert_eq!(
        config.raft.election_timeout_max, far.election_timeout_max,
        "differs from the profile"
    );
    assert_eq!((config.raft.snapshot_every, config.raft.voters), (100, 5));
    let config = read_with(text, &[("OCTOPII_BIND", "127.0.0.1:6001")]).expect("valid");
    assert_eq!(config.bind.port(), 6001);
}

#[test]
fn every_limit_can_be_set() {
    let text = "[limits]\nhandshakes = 11\nhandshake_timeout = \"12s\"\nincoming_buffer = 20001\n\
        incoming_buffer_total = 20002\njoins = 13\nconnections = 14\nconnections_per_peer = 15\n\
        streams_per_connection = 16\nstream_header_timeout = \"17s\"\naccept_queue = 18\nstream_window = 20003\n\
        connection_window = 20004\nsend_window = 20005\n";
    let config = read(text).expect("valid");
    let set = Limits {
        handshakes: 11,
        handshake_timeout: Duration::from_secs(12),
        incoming_buffer: 20_001,
        incoming_buffer_total: 20_002,
        joins: 13,
        connections: 14,
        connections_per_peer: 15,
        streams_per_connection: 16,
        stream_header_timeout: Duration::from_secs(17),
        accept_queue: 18,
        stream_window: 20_003,
        connection_window: 20_004,
        send_window: 20_005,
    };
    assert_eq!(config.limits, set);
}

#[test]
fn errors_name_the_invalid_setting() {
    for (text, expected) in [
        ("bynd = \"x\"", "bynd"),
        ("bind = \"localhost\"", "bind"),
        ("durability = \"none\"", "always \"synced\""),
        ("durability = \"200ms\"", "always \"synced\""),
        ("call_timeout = \"5 parsecs\"", "parsecs"),
        ("[members]\nseven = \"127.0.0.1:1\"", "seven"),
        ("[members]\n7 = \"node 7:1\"", "node 7:1"),
        ("[members]\n7 = \"node-7\"", "node-7"),
        ("profile = \"moon\"", "moon"),
        ("existing = \"both\"", "keep-both"),
        ("[limits]\naccept_queue = 0", "limits.accept_queue"),
        ("[limits]\nstream_window = 5", "limits.stream_window"),
        ("[limits]\nhandshake_timeout = \"soon\"", "soon"),
        ("[limits]\nconections = 5", "conections"),
        ("[limits]\nhandshake_timeout = \"0ms\"", "limits.handshake_timeout"),
        ("[limits]\nstream_header_timeout = \"99ms\"", "limits.stream_header_timeout"),
        ("[limits]\nincoming_buffer = 0", "limits.incoming_buffer"),
        ("[raft]\nspeed = 1", "speed"),
        ("[client]\nmax_respons = 1", "max_respons"),
        ("[client]\nmax_response = 1", "client.max_response"),
        ("[client.retry]\nmax_attempts = 0", "client.retry.max_attempts"),
        ("[client.retry]\ndeposit = nan", "client.retry.deposit"),
        ("[client.retry]\nmax_backoff = \"long\"", "client.retry.max_backoff"),
        ("[endpoint]\nmtu = 500", "endpoint.mtu"),
        ("[endpoint]\ncongestion = \"bbr\"", "new-reno"),
        ("[endpoint]\nkeep_alive = \"0s\"", "endpoint.keep_alive"),
        ("[endpoint]\nidle_timeout = \"99999999h\"", "endpoint.idle_timeout"),
        ("[endpoint]\nkeep_alive = \"20s\"", "less than the endpoint.idle_timeout of 10s"),
        ("[external_identity]", "external_identity.certificate"),
        ("[disk]", "unknown field `disk`"),
        ("raft = 5", "`raft` is a table"),
        ("voters = 5", "`[raft]`"),
        ("[raft]\nvoters = [5]", "not a list"),
        ("[raft]\ncache_bytes = -1", "raft.cache_bytes"),
        ("[raft]\ncache_bytes = \"1,5 GiB\"", "such as"),
        ("[limits]\nstream_window = \"4 GiB\"", "limits.stream_window"),
        ("[messages]\nqueue = 0", "messages.queue"),
        ("[transfer]\nidle_timeout = 0", "transfer.idle_timeout"),
        ("min_free_space = 1", "it belongs in `[transfer]`"),
        (
            "[external_identity]\ncertificate = \"c\"\nkey = \"k\"\nroots = \"r\"\ncluster = \"prod\"\nnames = [\"node\"]",
            "{id}",
        ),
    ] {
        let error = read(text).expect_err(text).to_string();
        assert!(error.contains(expected) && error.contains("octopii.toml"), "{error}");
        assert_eq!(error.lines().count(), 1, "{error}");
    }
    let error = read_with("", &[("OCTOPII_NODE_ID", "one")]).expect_err("not a number");
    assert!(error.to_string().contains("OCTOPII_NODE_ID"), "{error}");
    read("profile = \"wan\"\n[endpoint]\nkeep_alive = \"20s\"").expect("the profile waits 30 s");
}
