//! The help's headings, the shell completions and the man pages.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use super::{multiraft, text};

const PROGRAM: &str = env!("CARGO_BIN_EXE_multiraft");

/// The first word of each item below a heading of a subcommand's `-h`.
fn section(subcommand: &[&str], heading: &str) -> Vec<String> {
    let (help, _) = text(&multiraft(&[subcommand, &["-h"]].concat()));
    let lines = help.lines().skip_while(|line| *line != heading).skip(1);
    lines
        .take_while(|line| line.is_empty() || line.starts_with(' '))
        .filter(|line| !line.starts_with("       ")) // descriptions
        .filter_map(|line| Some(line.split_whitespace().next()?.to_owned()))
        .collect()
}

#[test]
fn every_flag_of_serve_has_a_heading() {
    for subcommand in [&["serve"][..], &["config", "print"]] {
        assert_eq!(section(subcommand, "Options:"), ["-h,"]);
        assert_eq!(
            section(subcommand, "Node:"),
            ["--node", "--config", "--data-dir", "--cluster-id"]
        );
    }
}

#[test]
fn only_connection_flags_are_below_their_heading() {
    for subcommand in [["kv", "get"], ["group", "import"], ["node", "drain"]] {
        assert_eq!(
            section(&subcommand, "Connection:").join(" "),
            "--endpoint --timeout --cacert --cert --key --token"
        );
    }
}

#[test]
fn bash_completes_subcommands_and_flags() {
    let script = r#"eval "$("$0" completions bash)"
        COMP_WORDS=(multiraft "$@") COMP_CWORD=$#
        _multiraft multiraft "${COMP_WORDS[$#]}" "${COMP_WORDS[$# - 1]}"
        echo "${COMPREPLY[*]}""#;
    for (typed, want) in [
        ("gr", "group"),
        ("comp", "completions"),
        ("serve --data", "--data-dir"),
        ("serve --log-format j", "json"),
        ("group import --bump", "--bump-revision"),
        ("group recover-quorum --surv", "--survivors"),
    ] {
        let mut bash = Command::new("bash");
        bash.args(["-c", script, PROGRAM]).args(typed.split(' '));
        let (offered, error) = text(&bash.output().unwrap());
        assert_eq!((offered.trim(), &*error), (want, ""), "{typed}");
    }
}

#[test]
fn completions_end_quietly_on_a_closed_pipe() {
    for shell in ["bash", "zsh", "fish"] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut program = Command::new(PROGRAM);
        program.args(["completions", shell]).stdout(writer);
        let output = program.output().unwrap();
        let ended = (output.status.code(), text(&output).1);
        assert_eq!(ended, (Some(0), String::new()), "{shell}");
    }
}

#[test]
fn each_visible_subcommand_has_a_man_page_without_the_callers_environment() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("man/man1");
    let variables = ["MULTIRAFT_TOKEN", "MULTIRAFT_ENDPOINT", "TMPDIR"];
    let mut man = Command::new(PROGRAM);
    man.envs(variables.map(|name| (name, "/privatevalue")));
    assert!(man.arg("man").arg(&dir).status().unwrap().success());
    let mut pages = BTreeMap::new();
    for entry in fs::read_dir(&dir).unwrap().map(Result::unwrap) {
        let page = fs::read_to_string(entry.path()).unwrap();
        assert!(!page.contains("privatevalue"), "{page}");
        pages.insert(entry.file_name().into_string().unwrap(), page);
    }
    assert!(pages["multiraft-kv-get.1"].contains("MULTIRAFT_TOKEN"));

    let mut commands = vec![vec!["multiraft".to_owned()]];
    while let Some(words) = commands.pop() {
        let name = format!("{}.1", words.join("-"));
        assert!(pages.remove(&name).is_some(), "{name} is missing");
        let path: Vec<_> = words[1..].iter().map(String::as_str).collect();
        let names = section(&path, "Commands:").into_iter();
        let names = names.filter(|name| name != "help");
        commands.extend(names.map(|name| [&words[..], &[name]].concat()));
    }
    assert!(pages.is_empty(), "{:?}", pages.keys());
}

#[test]
fn man_names_a_directory_that_it_cannot_create() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let dir = format!("{}/man1", file.path().display());
    let output = multiraft(&["man", &dir]);
    let (_, error) = text(&output);
    assert_eq!(output.status.code(), Some(1));
    assert!(
        error.contains(&format!("{dir}: Not a directory")),
        "{error}"
    );
}
