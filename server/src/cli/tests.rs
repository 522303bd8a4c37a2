#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::time::Duration;

use clap::{CommandFactory, FromArgMatches};
use multiraft_proto::node::MemberConfig;
use multiraft_proto::node::member_config::Role;
use multiraft_server_client::GroupRef;
use multiraft_server_client::address::parse_member;

use super::group::GroupSubcommand;
use super::output::json_line;
use super::tree::Tree;
use super::*;

fn parse(line: &str) -> Result<Tree, clap::Error> {
    let matches = tree::command().try_get_matches_from(line.split_whitespace())?;
    Tree::from_arg_matches(&matches)
}

async fn run(line: &str) -> Result<(), Failure> {
    Box::pin(parse(line).unwrap().run()).await
}

#[test]
fn no_help_text_has_words_that_only_the_code_uses() {
    let mut commands = vec![tree::command()];
    while let Some(mut command) = commands.pop() {
        commands.extend(command.get_subcommands().cloned());
        let help = command.render_long_help().to_string();
        let mut words = help.split(|letter: char| !letter.is_alphabetic());
        let found = words.find(|word| ["verb", "verbs", "wish"].contains(word));
        assert_eq!(found, None, "{help}");
    }
}

#[test]
fn no_help_text_names_an_earlier_release() {
    let mut commands = vec![tree::command()];
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands().cloned());
        let help = command.term_width(0).render_long_help().to_string();
        for words in ["release 0", "earlier release", "older release"] {
            assert!(!help.to_lowercase().contains(words), "{help}");
        }
    }
}

#[test]
fn the_command_line_is_consistent() {
    tree::command().debug_assert();
}

#[test]
fn every_verb_and_flag_is_explained_in_sentences() {
    fn check(command: &clap::Command) {
        for subcommand in command
            .get_subcommands()
            .filter(|subcommand| subcommand.get_name() != "help")
        {
            let about = subcommand.get_about().unwrap().to_string();
            assert!(!about.is_empty(), "{}", subcommand.get_name());
            for argument in subcommand.get_arguments() {
                let name = argument.get_id();
                if name != "help" && name != "version" {
                    assert!(
                        argument.get_help().is_some(),
                        "{} {name}",
                        subcommand.get_name()
                    );
                }
            }
            check(subcommand);
        }
    }
    check(&Tree::command());
}

/// The parser of a new list flag has to trim its items, or be of a type that is trimmed for it.
#[test]
fn every_list_takes_spaces_around_its_items() {
    fn check(command: &clap::Command) {
        for flag in command
            .get_arguments()
            .filter(|flag| flag.get_value_delimiter().is_some())
        {
            let parser = clap::Arg::new("item").value_parser(flag.get_value_parser().clone());
            let alone = clap::Command::new("list").arg(parser);
            let takes = |item: &str| alone.clone().try_get_matches_from(["list", item]).is_ok();
            let choice = flag
                .get_possible_values()
                .first()
                .map(|choice| choice.get_name().to_owned());
            let mut items = ["1", "a=1", "h:1"].into_iter().chain(choice.as_deref());
            let item = items.find(|item| takes(item)).unwrap();
            assert!(
                takes(&format!(" {item} ")),
                "{} {}",
                command.get_name(),
                flag.get_id()
            );
        }
        command.get_subcommands().for_each(check);
    }
    check(&Tree::command());
}

#[test]
fn members_are_read_with_and_without_a_role() {
    let line = "multiraft group create 1 --member 1=127.0.0.1:5000 \
        --member 2=[::1]:5001:witness --member 3=h:65535:observer";
    let Tree::Group(GroupSubcommand::Create(args)) = parse(line).unwrap() else {
        panic!("not create")
    };
    let member = |node_id, host: &str, port, role: Role| MemberConfig {
        node_id,
        host: host.to_owned(),
        port,
        role: role.into(),
    };
    assert_eq!(
        args.members,
        [
            member(1, "127.0.0.1", 5000, Role::Member),
            member(2, "::1", 5001, Role::Witness),
            member(3, "h", 65_535, Role::Observer),
        ]
    );
}

#[test]
fn roles_have_the_names_of_the_manual_and_of_the_api() {
    for (word, want) in [
        ("voter", Role::Member),
        ("member", Role::Member),
        ("Learner", Role::Observer),
        ("observer", Role::Observer),
    ] {
        let line = format!("multiraft group add 1 --new h:1 --role {word}");
        let Tree::Group(GroupSubcommand::Add(args)) = parse(&line).unwrap() else {
            panic!("not add")
        };
        let member = parse_member(&format!("1=h:1:{word}")).unwrap();
        assert_eq!((args.role.into(), member.role()), (want, want), "{word}");
    }
}

#[test]
fn each_node_verb_takes_its_node_in_both_forms() {
    let program = tree::command();
    let subcommands = program.find_subcommand("node").unwrap().get_subcommands();
    for subcommand in subcommands.filter(|subcommand| subcommand.get_name() != "list") {
        for words in [&["verb", "2"][..], &["verb", "--node", "2"]] {
            let parsed = subcommand.clone().try_get_matches_from(words);
            assert!(parsed.is_ok(), "{subcommand}: {parsed:?}");
        }
    }
}

/// Packaging scripts take the second word as the release.
#[test]
fn the_version_has_the_release_and_at_most_a_commit() {
    let line = tree::command().render_version();
    let release = concat!("multiraft ", env!("CARGO_PKG_VERSION"));
    let commit = line.trim_end().strip_prefix(release).unwrap();
    assert!(
        commit.is_empty() || (commit.starts_with(" (") && commit.ends_with(')')),
        "{line}"
    );
}

#[test]
fn wrong_values_are_refused_with_code_2() {
    for (line, needle) in [
        ("multiraft group create 0 --member 1=h:1", "ids go from 1"),
        ("multiraft group create Orders", "lowercase"),
        ("multiraft group create 1 --member h:1", "ID=HOST:PORT"),
        ("multiraft group create 1 --member 0=h:1", "no node id"),
        ("multiraft group create 1 --member 1=h", "port is missing"),
        ("multiraft group create 1 --member 1=h:0", "1 to 65535"),
        ("multiraft group create 1 --member 1=h:1:boss", "observer"),
        ("multiraft group create 1 --member 1=:1", "host is missing"),
        ("multiraft kv put", "<KEY>"),
        ("multiraft kv get a --timeout 5", "unit"),
        ("multiraft kv get a --timeout 0s", "more than zero"),
        ("multiraft kv del a b --prefix", "cannot be used with"),
        ("multiraft kv get --prefix", "KEY"),
        ("multiraft dev --nodes 0", "0 is not in 1.."),
        ("multiraft log inspect", "<DIR>"),
        (
            "multiraft log repair d --quarantine 7,x",
            "\"x\" is no group",
        ),
        ("multiraft log repair d --quarantine 0", "is no group"),
    ] {
        let error = parse(line).unwrap_err();
        assert!(
            error.to_string().contains(needle),
            "{line}: `{needle}` not in {error}"
        );
        assert_eq!(error.exit_code(), 2, "{line}");
    }
}

#[test]
fn endpoints_and_timeout_are_read() {
    let line = "multiraft group status --endpoint a:1,b:2 --timeout 250ms 3 orders --json";
    let Tree::Group(GroupSubcommand::Status(args)) = parse(line).unwrap() else {
        panic!("not status")
    };
    assert_eq!(args.connection.endpoint, ["a:1", "b:2"]);
    assert_eq!(args.connection.timeout, Some(Duration::from_millis(250)));
    let groups = [GroupRef::from(3), GroupRef::Name("orders".to_owned())];
    assert_eq!(
        (&args.groups[..], args.connection.json),
        (&groups[..], true)
    );
}

#[test]
fn json_is_the_proto3_form() {
    let member = MemberConfig {
        node_id: 1,
        host: "h".to_owned(),
        port: 2,
        role: 1,
    };
    let want = r#"{"nodeId":1,"host":"h","port":2,"role":"MEMBER"}"#;
    assert_eq!(json_line("test", &member).unwrap(), want);
}

/// The first endpoint that answers could be another node than the one that is meant.
#[tokio::test]
async fn verbs_about_one_node_do_not_choose_one_of_several() {
    for subcommand in [
        "group leave 1",
        "group join 1 --member 1=h:1",
        "group snapshot 1",
        "group compact-log 1",
        "node drain",
    ] {
        let line = format!("multiraft {subcommand} --endpoint 127.0.0.1:1,127.0.0.1:2");
        let failure = run(&line).await.unwrap_err();
        assert!(failure.to_string().contains("--node ID"), "{failure}");
        assert_eq!(failure.exit_code(), 2, "{line}");
    }
}

#[test]
fn dev_never_works_in_the_directory_of_a_server() {
    let command = Tree::command();
    let dev = command.find_subcommand("dev").unwrap();
    for argument in dev.get_arguments() {
        assert_ne!(argument.get_env(), Some("MULTIRAFT_DATA_DIR".as_ref()));
    }
}

/// Nobody listens on a port that was just given back.
#[tokio::test]
async fn a_node_that_is_not_there_is_said_with_what_to_do() {
    let port = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let line = format!("multiraft kv get a --endpoint 127.0.0.1:{port}");
    let failure = run(&line).await.unwrap_err();
    assert!(
        failure
            .to_string()
            .contains("(UNAVAILABLE): Connection refused"),
        "{failure}"
    );
    assert_eq!(failure.exit_code(), 1);
}
