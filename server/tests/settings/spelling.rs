//! A value is understood, or refused with its cause, and never misread: in flags, variables and files alike.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use clap::Parser;
use multiraft_server_service::config::{Config, Given, Retention};
use multiraft_tests_harness::Signal;

use crate::support::Cluster;
use crate::support::cli::{done, multiraft_within};

/// What `config print` writes without its comments, or its error.
fn print(flags: &[&str], variables: &[(&str, &str)]) -> Result<String, String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_multiraft"));
    command.args(["config", "print", "--node=1"]).args(flags);
    let output = command.envs(variables.iter().copied()).output().unwrap();
    if !output.status.success() {
        assert_eq!(output.status.code(), Some(2), "{flags:?}");
        return Err(String::from_utf8(output.stderr).unwrap());
    }
    let text = String::from_utf8(output.stdout).unwrap();
    let lines = text
        .lines()
        .map(|line| line.split('#').next().unwrap().trim());
    Ok(lines.collect::<Vec<_>>().join("\n"))
}

/// The flags of `serve`.
#[derive(Parser)]
struct Serve {
    #[command(flatten)]
    given: Given,
}

fn load(flags: &[&str]) -> Config {
    let serve = Serve::try_parse_from([&["serve", "--node=1"], flags].concat());
    serve.unwrap().given.load().unwrap().config
}

fn config_flag(dir: &Path, name: &str, bytes: impl AsRef<[u8]>) -> String {
    std::fs::write(dir.join(name), bytes).unwrap();
    format!("--config={}", dir.join(name).display())
}

#[test]
fn spellings_of_one_value_give_one_configuration() {
    let dir = tempfile::tempdir().unwrap();
    for (name, typed, plain) in [
        ("client-timeout", "1h30m", "90m"),
        ("client-timeout", "1h0m0s", "1h"),
        ("client-timeout", "1m 0.5s", "60500ms"),
        ("client-timeout", "2d", "48h"),
        ("slow-request", "250us", "0.25ms"),
        ("slow-request", "0s", "0"),
        ("corrupt-check-time", "0s", "0"),
        ("corrupt-check-time", "off", "0"),
        ("election-timeout", "1500", "1.5s"),
        ("election-timeout", "1500ms", "1.5s"),
        ("heartbeat-period", "50ms", "0.05s"),
        ("auto-compaction-retention", "5m0s", "5m"),
        ("auto-compaction-retention", "0s", "0"),
        ("api-host", "[::1]", "::1"),
        ("raft-host", " [::1] ", "::1"),
        ("api-advertise", "http://one.test:2379/", "one.test:2379"),
        ("raft-advertise", "HTTP://[::1]:2380", "[::1]:2380"),
        ("group-quota-of", "a=1GiB, b = 2GiB", "a=1GiB,b=2GiB"),
        ("operator", "ann, ben", "ann,ben"),
        ("refuse-node", "8, 9", "8,9"),
        ("entry-compression", "LZ4", "lz4"),
    ] {
        let (flag, want) = (
            format!("--{name}={typed}"),
            load(&[&format!("--{name}={plain}")]),
        );
        assert_eq!(load(&[&flag]), want, "{flag}");
        let field = name.replace('-', "_");
        let file = config_flag(dir.path(), "c.toml", format!("{field} = '{typed}'"));
        assert_eq!(load(&[&file]), want, "{flag} in a file");
        let variable = format!("MULTIRAFT_{}", field.to_uppercase());
        let printed = print(&[], &[(&variable, typed)]).unwrap();
        assert_eq!(
            load(&[&config_flag(dir.path(), "c.toml", printed)]),
            want,
            "{variable}"
        );
    }
    let retention = load(&["--auto-compaction-retention=1h30m"]).retention;
    assert_eq!(retention, Some(Retention::Time(Duration::from_mins(90))));
    assert_eq!(load(&[]).corrupt_check_time, Duration::from_secs(20));
    assert_eq!(
        load(&["--corrupt-check-time=0"]).corrupt_check_time,
        Duration::ZERO
    );
}

#[test]
fn a_printed_file_sets_no_budget_that_follows_the_memory() {
    let printed = print(&["--memory=128MiB", "--queue-size=256MiB"], &[]).unwrap();
    assert!(printed.contains("queue-size = "), "{printed}");
    for budget in ["request-memory", "answer-memory", "max-calls"] {
        assert!(!printed.contains(budget), "{printed}");
    }
}

#[test]
fn a_refusal_names_its_cause() {
    for (flag, cause) in [
        ("--log-level=info.", "`info.` is no level"),
        ("--log-level=multiraftd", "`multiraftd` is no level"),
        (
            "--log-level=multiraft_engin=debug",
            "nothing would be logged",
        ),
        ("--log-level=multiraft=loud", "`loud` is no level"),
        ("--log-level=engine=debug", "nothing would be logged"),
        ("--client-timeout=1h30", "unit"),
        ("--client-timeout=5M", "unit"),
        ("--client-timeout=-5s", "positive"),
        ("--client-timeout=0s", "more than zero"),
        ("--heartbeat-period=1", "unit"),
        ("--api-host=127.0.0.1,::1", "not a list"),
        ("--api-host=unix:///run/multiraft", "Unix sockets"),
        (
            "--api-host=http://127.0.0.1:2379",
            "give 2379 with --api-port",
        ),
        ("--raft-advertise=one,two", "not a list"),
        ("--raft-advertise=one two", "neither a host name"),
        ("--raft-advertise=tcp://one:1", "neither http nor https"),
        ("--raft-advertise=https://one:1", "has no certificate"),
        ("--api-advertise=https://one:1", "has no certificate"),
        ("--api-advertise=http://one", "needs its port"),
        ("--api-advertise=http://one:1/v3", "no path"),
        ("--insecure-clients=maybe", "true or false"),
        ("--client-cert-auth=true", "--trusted-ca-file"),
        ("--refuse-node=8, 0", "--refuse-node"),
    ] {
        let error = print(&[flag], &[]).unwrap_err();
        assert!(error.contains(cause), "{flag}: {error}");
    }
}

#[test]
fn a_switch_takes_the_usual_booleans() {
    let dir = tempfile::tempdir().unwrap();
    let is_on = |flags: &[&str], variables: &[(&str, &str)]| {
        print(flags, variables)
            .unwrap()
            .contains("insecure-clients = true")
    };
    let on_in_file = config_flag(dir.path(), "on.toml", "insecure-clients = true");
    for (words, want) in [
        (["true", "True", "1", "yes"], true),
        (["false", "FALSE", "0", "off"], false),
    ] {
        for word in words {
            assert_eq!(
                is_on(&[&on_in_file, &format!("--insecure-clients={word}")], &[]),
                want,
                "{word}"
            );
            assert_eq!(
                is_on(&[], &[("MULTIRAFT_INSECURE_CLIENTS", word)]),
                want,
                "{word}"
            );
            let file = config_flag(dir.path(), "c.toml", format!("insecure-clients = '{word}'"));
            assert_eq!(is_on(&[&file], &[]), want, "{word}");
        }
    }
    let empty = [("MULTIRAFT_INSECURE_CLIENTS", "")];
    assert!(!is_on(&[], &empty) && is_on(&[&on_in_file], &empty));

    // A switch that is off neither needs nor excludes another flag.
    assert!(!load(&["--client-cert-auth=false"]).client_cert_auth);
    let tls = ["--cert-file=c", "--key-file=k", "--trusted-ca-file=a"];
    assert!(!is_on(
        &[&tls[..], &["--insecure-clients=false"]].concat(),
        &[]
    ));
    let error = print(&[&tls[..], &["--insecure-clients=1"]].concat(), &[]).unwrap_err();
    assert!(error.contains("cannot be used with"), "{error}");
}

#[test]
fn a_file_is_read_as_editors_and_shells_save_it() {
    let dir = tempfile::tempdir().unwrap();
    let (toml, json) = (
        "\u{feff}data-dir = 'd\u{e4}ta'\r\n",
        "\u{feff}{\"dataDir\": \"d\u{e4}ta\"}\r\n",
    );
    for (name, text) in [
        ("a.TOML", toml),
        ("a.conf", toml),
        ("a.json", json),
        ("b.TOML", json),
    ] {
        let units = text.encode_utf16();
        for bytes in [
            text.as_bytes().to_vec(),
            units.clone().flat_map(u16::to_le_bytes).collect(),
            units.flat_map(u16::to_be_bytes).collect(),
        ] {
            let config = load(&[&config_flag(dir.path(), name, bytes)]);
            assert_eq!(config.data_dir, Path::new("d\u{e4}ta"), "{name}");
        }
    }
    for (name, bytes, cause) in [
        ("a.toml", &b"data-dir = 'd\xe4ta'"[..], "save it as UTF-8"),
        ("a.yml", b"data-dir: d", "must be TOML or JSON"),
    ] {
        let error = print(&[&config_flag(dir.path(), name, bytes)], &[]).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test]
async fn a_node_and_its_clients_take_etcds_spellings() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    let tokens = node.data_dir.with_extension("tokens");
    std::fs::write(&tokens, "\u{feff}ann a-token-of-ann-0123456789\r\n").unwrap();
    let file = config_flag(node.data_dir.parent().unwrap(), "c.toml", "");
    let tokens = format!("--token-file={}", tokens.display());
    node.restart_with(&[
        "--log-level=WARNING,sqlx",
        "--operator=ben, ann",
        &tokens,
        &file,
    ]);
    node.channel().await;
    done(&[node], &["group", "create", "1", super::ANN]);
    done(&[node], &["kv", "put", "key", "value", super::ANN]);
    let endpoints = format!("--endpoints= 127.0.0.1:{}", node.api_port);
    let get = [
        "kv",
        "get",
        "k",
        "--prefix=true",
        "--json=false",
        super::ANN,
        &endpoints,
    ];
    let found = multiraft_within("60s", &endpoints[12..], &get);
    assert_eq!(found, (true, "key\tvalue\n".to_owned()));

    std::fs::write(&file[9..], "max-calls = 'many'").unwrap();
    node.signal(Signal::HUP);
    let log = || (node.log().contains("stay as they were"), node.log());
    super::until("an error is logged", log).await;
    assert!(!node.log().contains("ready node="), "{}", node.log());
}

#[test]
fn a_host_that_is_not_this_machines_is_not_blamed_on_the_port() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.kill();
    for flag in ["--api-host", "--raft-host"] {
        // A link-local address without a zone can never be bound.
        let output = node.command().args([flag, "[fe80::1]"]).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(
            error.contains(&format!("{flag} must be an address")),
            "{error}"
        );
    }
}
