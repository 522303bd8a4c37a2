#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;

use clap::{CommandFactory, FromArgMatches, Parser};

use super::*;

#[derive(Parser)]
struct Serve {
    #[command(flatten)]
    given: Given,
}

fn serve_args(flags: &[&str]) -> Given {
    let command = spelling::with_usual_spellings(Serve::command());
    let matches = command.try_get_matches_from([&["serve"], flags].concat());
    Serve::from_arg_matches(&matches.unwrap()).unwrap().given
}

fn load(flags: &[&str]) -> Result<Config, ConfigError> {
    Ok(serve_args(flags).load()?.config)
}

/// Loads with a file of this name and text, and the flags.
fn load_file(name: &str, text: &str, flags: &[&str]) -> Result<Config, ConfigError> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(name);
    fs::write(&path, text).unwrap();
    load(&[&["--node", "1", "--config", path.to_str().unwrap()], flags].concat())
}

fn node(id: u32) -> NodeId {
    NodeId::new(id).unwrap()
}

#[test]
fn without_a_file_or_flags_the_defaults_count() {
    let config = load(&["--node", "3"]).unwrap();
    assert_eq!(config, Config::new(node(3)));
    assert_eq!(config.data_dir, PathBuf::from("data/node-3"));
    assert_eq!(
        (config.api_port, config.raft_port, config.metrics_port),
        (8080, 5000, None)
    );
    assert_eq!(
        (config.api_host.as_str(), config.raft_host.as_str()),
        ("127.0.0.1", "127.0.0.1")
    );
    assert_eq!(config.heartbeat_period, Duration::from_millis(100));
    assert_eq!(config.election_timeout, Duration::from_secs(1));
}

#[test]
fn the_file_beats_the_defaults_and_flags_beat_the_file() {
    let json = r#"{"heartbeatPeriod": "0.050s", "election_timeout": "2s", "dataDir": "d",
        "snapshotEntryThreshold": "7", "compactionRetainEntries": 8}"#;
    let toml = "heartbeat_period = '0.050s'\nelectionTimeout = '2s'\ndata_dir = 'd'\n\
        snapshot_entry_threshold = 7\ncompaction_retain_entries = 8\n";
    let want = Config {
        heartbeat_period: Duration::from_millis(50),
        election_timeout: Duration::from_secs(2),
        data_dir: PathBuf::from("d"),
        snapshot_entry_threshold: 7,
        compaction_retain_entries: 8,
        ..Config::new(node(1))
    };
    for (name, text) in [("c.json", json), ("c.toml", toml), ("c.conf", json)] {
        assert_eq!(load_file(name, text, &[]).unwrap(), want, "{name}");
        let flagged = load_file(name, text, &["--data-dir", "e", "--api-port", "1"]).unwrap();
        let data_dir = PathBuf::from("e");
        assert_eq!(
            flagged,
            Config {
                data_dir,
                api_port: 1,
                ..want.clone()
            },
            "{name}"
        );
    }
}

#[test]
fn the_default_group_is_an_id_a_name_or_none() {
    let default_group = |text| load(&["--node=1", "--default-group", text]);
    for (text, want) in [
        ("7", DefaultGroup::Named(7.into())),
        (
            " orders ",
            DefaultGroup::Named(GroupRef::Name("orders".to_owned())),
        ),
        ("None", DefaultGroup::None),
    ] {
        assert_eq!(default_group(text).unwrap().default_group, want, "{text}");
    }
    assert!(matches!(
        default_group("0"),
        Err(ConfigError::DefaultGroupZero)
    ));
}

#[test]
fn a_flag_says_how_much_may_wait() {
    let want = Config {
        queue_bytes: 16 << 20,
        given_budgets: vec!["queue-size"],
        ..Config::new(node(1))
    };
    assert_eq!(
        load(&["--node", "1", "--queue-size", "16MiB"]).unwrap(),
        want
    );
    let error = load(&["--node", "1", "--queue-size", "1MiB"]).unwrap_err();
    assert!(error.to_string().contains("at least 16MiB"), "{error}");
}

#[test]
fn flags_say_how_the_log_is_stored() {
    let flags = "--node 1 --segment-size 4MiB --spare-segments 3 --preallocated-segments 2 \
        --entry-compression lz4";
    let flags: Vec<&str> = flags.split_whitespace().collect();
    let want = Config {
        segment_bytes: 4 << 20,
        spare_segments: 3,
        preallocated_segments: 2,
        entry_compression: multiraft_logdb::Compression::Lz4,
        ..Config::new(node(1))
    };
    assert_eq!(load(&flags).unwrap(), want);
    let defaults = Config::new(node(1)).log_options("log".into());
    let logs_own = multiraft_logdb::Options::new("log", defaults.identity);
    assert_eq!(format!("{defaults:?}"), format!("{logs_own:?}"));
    for (flags, needle) in [
        (["--segment-size", "1KiB"], "in bytes, is 1024"),
        (["--segment-size", "2GiB"], "from 65536 to 1073741824"),
        (["--spare-segments", "65"], "at most 64"),
        (
            ["--preallocated-segments", "9"],
            "at most the number of spare segments",
        ),
    ] {
        let flags = [&["--node", "1"][..], &flags].concat();
        let error = load(&flags).unwrap_err().to_string();
        assert!(
            error.contains(needle) && error.contains(flags[2]),
            "{error}"
        );
    }
}

#[test]
fn flags_say_when_snapshots_are_made_and_how_they_travel() {
    let flags = "--node 1 --snapshot-entry-threshold 5 --snapshot-byte-threshold 2MiB \
        --compaction-retain-entries 0 --snapshot-rate 20MB --raft-advertise [::1]:6000";
    let flags: Vec<&str> = flags.split_whitespace().collect();
    let want = Config {
        snapshot_entry_threshold: 5,
        snapshot_bytes: 2 << 20,
        compaction_retain_entries: 0,
        snapshot_rate: 20_000_000,
        raft_advertise: Some(("::1".to_owned(), Some(6000))),
        ..Config::new(node(1))
    };
    assert_eq!(load(&flags).unwrap(), want);
    let json = r#"{"snapshotEntryThreshold": 7, "compactionRetainEntries": 8}"#;
    let flags = ["--snapshot-entry-threshold", "9"];
    let config = load_file("c.json", json, &flags).unwrap();
    let entries = (
        config.snapshot_entry_threshold,
        config.compaction_retain_entries,
    );
    assert_eq!(entries, (9, 8), "a flag beats the file");
    for (flags, needles) in [
        (
            &["--snapshot-rate", "1KiB"][..],
            &["1.0 KiB", "273.1 KiB", "0 for no limit"][..],
        ),
        (
            &["--snapshot-byte-threshold", "0"],
            &["--snapshot-byte-threshold", "from 1"],
        ),
        (
            &["--raft-port", "0", "--raft-advertise", "h"],
            &["HOST:PORT"],
        ),
    ] {
        let error = load(&[&["--node", "1"], flags].concat()).unwrap_err();
        let text = error.to_string();
        assert!(needles.iter().all(|n| text.contains(n)), "{text}");
    }
}

#[test]
fn an_empty_file_and_zero_numbers_leave_the_defaults() {
    for text in ["{}", r#"{"snapshotEntryThreshold": 0, "dataDir": null}"#] {
        assert_eq!(
            load_file("c.json", text, &[]).unwrap(),
            Config::new(node(1)),
            "{text}"
        );
    }
}

#[test]
fn errors_of_the_file_name_file_and_field() {
    for (name, text, needles) in [
        ("a.json", "{", &["a.json", "not valid JSON", "line 1"][..]),
        (
            "a.toml",
            "data_dir =",
            &["a.toml", "not valid TOML", "line 1"],
        ),
        ("a.json", "[]", &["a.json", "one object"]),
        (
            "a.json",
            r#"{"dataDirr": ""}"#,
            &["a.json", "`dataDirr`", "config print"],
        ),
        ("a.toml", "rtt = 1", &["a.toml", "`rtt`", "config print"]),
        (
            "a.toml",
            "api-port = 'high'",
            &["a.toml", "--api-port", "high"],
        ),
        (
            "a.toml",
            "[reader]\nname = 1",
            &["a.toml", "`reader`", "a list"],
        ),
        ("a.toml", "cert-file = 'c'", &["a.toml", "--key-file"]),
        (
            "a.toml",
            "insecure-clients = 'maybe'",
            &["a.toml", "--insecure-clients"],
        ),
        ("a.toml", "operator = []", &["--operator is empty"]),
        ("a.toml", "reader = ['ann']", &["--token-file"]),
        ("a.toml", "log-level = 'a=b=c'", &["--log-level"]),
        (
            "a.json",
            r#"{"dataDir": 5}"#,
            &["a.json", "`dataDir`", "quotation marks"],
        ),
        (
            "a.toml",
            "data_dir = 5",
            &["a.toml", "`data_dir`", "quotation marks"],
        ),
        (
            "a.json",
            r#"{"heartbeatPeriod": 100}"#,
            &["a.json", "`heartbeatPeriod`", "\"0.1s\""],
        ),
        (
            "a.json",
            r#"{"heartbeatPeriod": "100"}"#,
            &["a.json", "`heartbeatPeriod`", "\"0.1s\""],
        ),
        (
            "a.json",
            r#"{"heartbeatPeriod": "-1s"}"#,
            &["a.json", "`heartbeat_period`", "-1 s"],
        ),
        (
            "a.json",
            r#"{"snapshotEntryThreshold": -1}"#,
            &["`snapshotEntryThreshold`", "from 0"],
        ),
        (
            "a.json",
            r#"{"dataDir": "a", "data_dir": "b"}"#,
            &["a.json", "`data", "twice"],
        ),
    ] {
        let error = load_file(name, text, &[]).unwrap_err().to_string();
        for needle in needles {
            assert!(
                error.contains(needle),
                "{text}: `{needle}` is not in: {error}"
            );
        }
    }
}

#[test]
fn a_missing_file_is_named() {
    let error = load(&["--node", "1", "--config", "/no/such/file"])
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("/no/such/file") && error.contains("No such file"),
        "{error}"
    );
}

#[test]
fn values_that_cannot_work_are_refused_with_what_to_do() {
    type Change = fn(&mut Config);
    let cases: [(Change, &str); 13] = [
        (
            |c| c.heartbeat_period = Duration::ZERO,
            "heartbeat_period is zero",
        ),
        (
            |c| c.election_timeout = Duration::ZERO,
            "election_timeout is zero",
        ),
        (
            |c| c.election_timeout = Duration::from_millis(299),
            "at least 300ms",
        ),
        (
            |c| c.heartbeat_period = Duration::MAX,
            "shorter than 3 heartbeat periods",
        ),
        (
            |c| c.snapshot_entry_threshold = 0,
            "snapshot_entry_threshold is zero",
        ),
        (
            |c| c.default_group = DefaultGroup::Named(0.into()),
            "--default-group",
        ),
        (|c| c.api_host.clear(), "--api-host is empty"),
        (
            |c| c.group_domains = vec![String::new()],
            "--group-domain is empty",
        ),
        (
            |c| c.group_domains = vec!["groups example".to_owned()],
            "is no domain",
        ),
        (
            |c| (c.api_port, c.api_advertise) = (0, Some(("h".to_owned(), None))),
            "--api-advertise HOST:PORT",
        ),
        (|c| c.data_dir = PathBuf::new(), "--data-dir is empty"),
        (
            |c| c.raft_port = 8080,
            "--api-port and --raft-port are both port 8080",
        ),
        (
            |c| c.metrics_port = Some(5000),
            "--raft-port and --metrics-port are both port 5000",
        ),
    ];
    for (change, needle) in cases {
        let mut config = Config::new(node(1));
        change(&mut config);
        let error = config.validate().unwrap_err().to_string();
        assert!(error.contains(needle), "`{needle}` is not in: {error}");
    }
}

#[test]
fn the_shortest_election_timeout_and_free_ports_are_accepted() {
    let mut config = Config::new(node(1));
    config.election_timeout = Duration::from_millis(300);
    (config.api_port, config.raft_port, config.metrics_port) = (0, 0, Some(0));
    config.validate().unwrap();
}

#[test]
fn node_zero_is_refused() {
    let error = load(&["--node", "0"]).unwrap_err().to_string();
    assert!(error.contains("--node"), "{error}");
}

#[test]
fn flags_say_who_commands_a_node_and_how_much_a_client_may_ask_for() {
    let want = Config {
        roles: ["ann", "ben"]
            .map(|name| (name.to_owned(), Role::Operate))
            .into(),
        limits: ClientLimits {
            concurrent_streams: 100,
            ..ClientLimits::default()
        },
        ..Config::new(node(1))
    };
    let flags = ["--node", "1", "--operator", "ann,ben"];
    let flags = [&flags[..], &["--max-concurrent-streams", "100"]].concat();
    assert_eq!(load(&flags).unwrap(), want);
    let error = load(&["--node", "1", "--operator", ""]).unwrap_err();
    assert!(error.to_string().contains("--operator"), "{error}");
}

#[test]
fn history_is_kept_as_etcd_is_told() {
    let retention = |flags: &[&str]| load(&[&["--node", "1"], flags].concat()).map(|c| c.retention);
    let hours = |hours: u64| Some(Retention::Time(Duration::from_secs(hours * 3600)));
    for (flags, want) in [
        (&[][..], None),
        (&["--auto-compaction-retention=0"], None),
        (&["--auto-compaction-retention=8"], hours(8)),
        (&["--auto-compaction-retention=8h"], hours(8)),
        (
            &[
                "--auto-compaction-mode=revision",
                "--auto-compaction-retention=1000",
            ],
            Some(Retention::Revisions(1000)),
        ),
    ] {
        assert_eq!(retention(flags).unwrap(), want, "{flags:?}");
    }
    for flags in [
        &["--auto-compaction-retention=soon"][..],
        &[
            "--auto-compaction-mode=revision",
            "--auto-compaction-retention=8h",
        ],
    ] {
        let error = retention(flags).unwrap_err().to_string();
        assert!(
            error.starts_with("--auto-compaction-retention: "),
            "{error}"
        );
    }
}

#[test]
fn printed_settings_are_a_file_that_gives_the_same() {
    let flags = "--node 1 --cert-file c --key-file k --trusted-ca-file a --client-cert-auth --reader ann,007 \
        --group-quota-of orders=1GiB --heartbeat-period 0.05s --compaction-retain-entries 0";
    for flags in [flags, "--node 1"] {
        let settings = serve_args(&flags.split_whitespace().collect::<Vec<_>>())
            .load()
            .unwrap();
        assert_eq!(
            load_file("c.toml", &settings.to_string(), &[]).unwrap(),
            settings.config
        );
    }
    let halves = load_file("c.toml", "keyFile = 'k'", &["--cert-file", "c"]);
    assert!(halves.unwrap().tls.is_some());
}

#[test]
fn every_setting_has_an_environment_variable_of_its_name() {
    for flag in <ServeArgs as clap::Args>::augment_args(clap::Command::new("serve")).get_arguments()
    {
        let name = flag.get_long().unwrap().replace('-', "_").to_uppercase();
        assert_eq!(flag.get_env().unwrap(), &*format!("MULTIRAFT_{name}"));
    }
}

#[test]
fn a_budget_that_is_set_to_its_default_does_not_follow_the_memory() {
    let budgets = |flags: &str| {
        let flags: Vec<_> = flags.split(' ').collect();
        let shares = memory::MemoryShares::of(&load(&flags).unwrap(), Some(512 << 20));
        let limits = shares.clients;
        let bytes = [shares.proposals, limits.request_bytes, limits.answer_bytes];
        (bytes.map(|bytes| bytes >> 20), limits.calls)
    };
    assert_eq!(budgets("--node=1"), ([72, 72, 144], 16_384));
    let all = "--node=1 --queue-size=256MiB --request-memory=256MiB --answer-memory=256MiB --max-calls=32768";
    assert_eq!(budgets(all), ([256; 3], 32_768));
}
