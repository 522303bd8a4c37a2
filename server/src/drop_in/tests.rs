use std::time::Duration;

use multiraft_server_service::config::Retention;
use multiraft_transport::PeerCheck;

use super::*;

fn flags(line: &str, variables: &[(&str, &str)]) -> Result<Flags, String> {
    let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
    let variables = variables
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_string()));
    match Flags::gather(&words, variables)? {
        Request::Run(flags) => flags.with_file(),
        other => panic!("{other:?}"),
    }
}

fn setup(line: &str) -> Result<Setup, String> {
    Setup::of(&flags(line, &[])?)
}

fn of_file(text: &str, more: &str) -> Result<Flags, String> {
    let file = tempfile::NamedTempFile::new().expect("it is valid");
    std::fs::write(&file, text).expect("it is valid");
    flags(
        &format!("--config-file {} {more}", file.path().display()),
        &[],
    )
}

#[test]
fn flags_override_variables_in_any_of_gos_spellings() {
    let variables = [
        ("ETCD_NAME", "a"),
        ("ETCD_MAX_TXN_OPS", "7"),
        ("ETCD_DATA_DIR", ""),
        ("ETCD_SERVICE_HOST", "x"),
    ];
    let line = "-name b --experimental-watch-progress-notify-interval=5s --enable-pprof -quota-backend-bytes -1 --pre-vote=false";
    let flags = flags(line, &variables).expect("it is valid");
    assert_eq!(
        flags.without_effect(),
        ["enable-pprof", "pre-vote", "service-host"]
    );
    let setup = Setup::of(&flags).expect("it is valid");
    assert_eq!(setup.config.data_dir, Path::new("b.etcd/member"));
    assert_eq!(
        (setup.config.max_txn_ops, setup.config.quotas.bytes.all),
        (7, 0)
    );
    assert_eq!(setup.config.watch_progress_interval, Duration::from_secs(5));
    assert_eq!(
        (
            setup.config.api_port,
            setup.member().peer_ports.listeners[0].0.port
        ),
        (2379, 2380)
    );
    assert_eq!(setup.member().client_urls, ["http://localhost:2379"]);
}

#[test]
fn a_file_replaces_flags_and_has_its_own_spellings() {
    let text = "\u{feff}name: 'f'\r\nwal-dir:\r\ndiscovery:\r\nproxy: 'off'\r\nforce-new-cluster: false\r\nlog-outputs: [stderr]\r\n\
        auto-compaction-retention: \"1\"\r\ncorrupt-check-time: 60000000000\r\nlisten-peer-urls: https://localhost:2380\r\n\
        peer-transport-security:\r\n  cert-file: c\r\n  key-file: k\r\n  trusted-ca-file: ca\r\n  allowed-cn: [x, y]\r\n";
    let flags = of_file(text, "--max-txn-ops 9").expect("it is valid");
    assert_eq!(
        flags.without_effect(),
        ["max-txn-ops (beside --config-file)"]
    );
    let setup = Setup::of(&flags).expect("it is valid");
    assert_eq!(
        (&*setup.member().name, setup.config.max_txn_ops),
        ("f", 128)
    );
    assert_eq!(
        setup.config.retention,
        Some(Retention::Time(Duration::from_secs(3600)))
    );
    assert_eq!(setup.config.corrupt_check_time, Duration::from_secs(60));
    assert!(
        matches!(&setup.member().peer_check, PeerCheck::Host(check) if check.common_names == ["x", "y"])
    );
    for (text, cause) in [
        (
            "client-transport-security:\n  trusted-ca: x",
            "no field `trusted-ca`",
        ),
        ("proxy: on", "--proxy is not supported"),
        ("- a", "write fields"),
        ("name: [", "not valid YAML"),
        ("data-dir: {a: b}", "data-dir: write text"),
    ] {
        let error = of_file(text, "").expect_err("it is refused");
        assert!(error.contains(cause), "{text}: {error}");
    }
}

#[test]
fn settings_that_would_be_lost_or_misread_are_refused() {
    let https = "--listen-client-urls https://127.0.0.1:1";
    for (line, cause) in [
        ("--client-cert-allowed-hostname x", "need --trusted-ca-file"),
        ("--answer-memory much", "--answer-memory"),
        ("--max-txn-ops -1", "negative"),
        ("--discovery-srv example.com", "--initial-cluster"),
        ("--bcrypt-cost 13", "above 12"),
        ("--host-whitelist a", "not supported"),
        ("--data-dri x", "no flag --data-dri"),
        ("--name", "needs a value"),
        ("--client-cert-auth true", "not a flag"),
        ("--election-timeout soon", "--election-timeout soon"),
        ("--listen-client-urls unixs://a:1", "needs --cert-file"),
        ("--listen-peer-urls unixs://a:0", "needs --peer-cert-file"),
        ("--listen-client-urls htps://a:0", "neither http nor https"),
        ("--listen-client-urls 127.0.0.1:1", "write a URL"),
        (https, "needs --cert-file and --key-file"),
        (
            &format!("{https} --cert-file c --key-file k --client-cert-auth"),
            "need --trusted-ca-file",
        ),
        (
            "--listen-peer-urls https://127.0.0.1:1 --peer-cert-file c --peer-key-file k",
            "--peer-trusted-ca-file",
        ),
        (
            "--listen-peer-urls https://127.0.0.1:1 --peer-auto-tls --peer-cert-allowed-cn a",
            "--peer-trusted-ca-file",
        ),
        ("--tls-min-version TLS1.3 --tls-max-version TLS1.2", "above"),
    ] {
        let error = setup(line).expect_err("it is refused");
        assert!(error.contains(cause), "{line}: {error}");
    }
}

#[test]
fn the_program_name_stands_for_the_subcommand() {
    let words = |line: &str| with_subcommand(line.split(' ').map(OsString::from));
    assert_eq!(
        words("/usr/bin/etcd -name a"),
        ["multiraft", "etcd", "-name", "a"]
    );
    assert_eq!(words("/etcd/multiraft dev"), ["/etcd/multiraft", "dev"]);
}

#[test]
fn a_url_with_any_port_may_end_with_a_slash() {
    for port in [0, 2379] {
        let url = format!("http://localhost:{port}/").parse();
        assert_eq!(url, Ok(url::Url::local(port)));
    }
}

#[test]
fn a_unix_url_opens_no_tcp_port() {
    let line = "--listen-client-urls http://a:0,unix://b:0,unixs://c:0 --listen-metrics-urls http://a:1,unix://d:0";
    let setup = setup(line).expect("it is valid");
    let member = setup.member();
    assert_eq!((&*setup.config.api_host, setup.config.api_port), ("a", 0));
    let hosts = member
        .listeners
        .iter()
        .chain(&member.metrics)
        .map(|one| &*one.host);
    assert_eq!(
        hosts.collect::<Vec<_>>(),
        ["a", "unix:b:0", "a", "unix:d:0"]
    );
    assert_eq!(setup.warnings.len(), 1, "{:?}", setup.warnings);
}

#[test]
fn passwords_are_off_where_etcd_issues_no_tokens() {
    for (flags, is_off) in [
        (flags("--auth-token=", &[]), true),
        (flags("--auth-token jwt,pub-key=a", &[]), true),
        (flags("--auth-token jwt,pub-key=a,priv-key=", &[]), true),
        (of_file("auth-token: ''", ""), true),
        (flags("--auth-token jwt,pub-key=a,priv-key=b", &[]), false),
        (flags("--auth-token simple", &[]), false),
        (flags("", &[("ETCD_AUTH_TOKEN", "")]), false),
        (of_file("auth-token:", ""), false),
    ] {
        let flags = flags.expect("it is valid");
        let setup = Setup::of(&flags).expect("it is valid");
        assert_eq!(setup.member().refuses_passwords, is_off, "{flags:?}");
    }
}

#[test]
fn a_malformed_gateway_switch_is_a_warning() {
    for (value, want) in [("maybe", (false, 1)), ("false", (true, 0))] {
        let setup = setup(&format!("--enable-grpc-gateway={value}")).expect("it is valid");
        assert_eq!((setup.member().lacks_gateway, setup.warnings.len()), want);
    }
}

#[test]
fn a_wrong_initial_cluster_stops_only_the_first_start() {
    for (members, cause) in [
        ("default=http://a:1,b=http://a:1", "two members"),
        ("b=http://a:1", "local name"),
        ("b", "NAME=URL"),
    ] {
        let setup = setup(&format!("--initial-cluster {members}")).expect("it is valid");
        assert!(
            setup
                .cluster
                .flag_error
                .is_some_and(|flag_error| flag_error.contains(cause)),
            "{members}"
        );
    }
}

#[test]
fn the_limits_of_serve_come_from_flags_variables_and_the_file() {
    for flags in [
        flags(
            "--answer-memory 1GiB",
            &[("MULTIRAFT_ANSWER_MEMORY", "2GiB")],
        ),
        flags(
            "",
            &[
                ("MULTIRAFT_ANSWER_MEMORY", "1GiB"),
                ("MULTIRAFT_DATA_DIR", "other"),
            ],
        ),
        of_file("answer-memory: 1.073741824e+09", ""),
        of_file("answer-memory: 2GiB", "--answer-memory 1GiB"),
    ] {
        let config = Setup::of(&flags.expect("it is valid"))
            .expect("it is valid")
            .config;
        assert_eq!(config.limits.answer_bytes, 1 << 30);
        assert_eq!(config.data_dir, Path::new("default.etcd/member"));
    }
}

#[test]
fn fields_of_older_releases_keep_their_meaning() {
    let text = "experimental-snapshot-catch-up-entries: 7\nexperimental-corrupt-check-time: 6e10\n\
        experimental-watch-progress-notify-interval: 5000000000\nexperimental-enable-v2v3: x";
    let setup = Setup::of(&of_file(text, "").expect("it is valid")).expect("it is valid");
    assert_eq!(setup.config.compaction_retain_entries, 7);
    assert_eq!(setup.config.corrupt_check_time, Duration::from_secs(60));
    assert_eq!(setup.config.watch_progress_interval, Duration::from_secs(5));
}
