//! The program's whole command line: [`Cli`], plus the subcommands and flags that its public types cannot gain.

use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use multiraft_server_service::config::spelling::with_usual_spellings;

use super::aliases::Alias;
use super::backup_verbs::{BumpArgs, announce, import_with};
use super::documentation::Documentation;
use super::port_verb::{self, PortArgs, Set};
use super::store::Store;
use super::{Cli, ClientCommand, Command, CreateArgs, Failure, GroupCommand, ImportArgs};
use crate::bench::Tenants;
use crate::drop_in::{self, EtcdArgs};

/// A parsed command line.
#[derive(Debug)]
pub(crate) enum Invocation {
    /// A command that [`Cli`] describes completely.
    Public(Box<Command>),
    /// Any other command.
    Extended(Box<Extended>),
}

/// The commands that [`Cli`] cannot express.
#[derive(Debug)]
pub(crate) enum Extended {
    Import(ImportArgs, BumpArgs),
    Create(CreateArgs, PortArgs),
    Set(Set),
    Etcd(EtcdArgs),
    Alias(Alias),
    Documentation(Documentation),
    Store(Store),
    Tenants(Tenants),
}

impl Extended {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self {
            Self::Import(args, bump) => import_with(args, bump, announce).await,
            Self::Create(args, port) => port_verb::create(args, port).await,
            Self::Set(command) => command.run().await,
            Self::Etcd(args) => args.run().await,
            Self::Alias(alias) => alias.run().await,
            Self::Tenants(command) => command.run().await,
            Self::Store(command) => command.run(),
            Self::Documentation(command) => command.run(Invocation::visible_command()),
        }
    }
}

impl Invocation {
    /// The command line without the aliases. Completion scripts would offer hidden subcommands.
    fn visible_command() -> clap::Command {
        let set = Set::augment_subcommands(clap::Command::new("set"));
        let set = set
            .get_subcommands()
            .map(|set| set.clone().display_order(None));
        let more = Documentation::augment_subcommands(Store::augment_subcommands(
            clap::Command::new("more"),
        ));
        let more = more.get_subcommands().cloned();
        let tenants = Tenants::augment_subcommands(clap::Command::new("tenants"));
        Cli::command()
            .mut_subcommand("bench", |bench| {
                bench.subcommands(tenants.get_subcommands().cloned())
            })
            .mut_subcommand("group", |group| {
                let group = group.mut_subcommand("import", with_flags::<BumpArgs>);
                group
                    .mut_subcommand("create", with_flags::<PortArgs>)
                    .subcommands(set)
            })
            .subcommand(drop_in::command())
            .subcommands(more.map(|command| command.display_order(None)))
    }
}

/// A derived `augment_args` would replace the description of the command that it extends.
fn with_flags<A: Args>(command: clap::Command) -> clap::Command {
    let flags = A::augment_args(clap::Command::new("flags"));
    let flags = flags.get_arguments().cloned();
    command.args(flags.map(|flag| flag.display_order(None)))
}

impl Parser for Invocation {}

impl CommandFactory for Invocation {
    fn command() -> clap::Command {
        let aliases = Alias::augment_subcommands(clap::Command::new("aliases"));
        let aliases = aliases.get_subcommands().cloned();
        let aliases = aliases.map(|alias| alias.hide(true).after_long_help(None));
        with_usual_spellings(Self::visible_command().subcommands(aliases))
    }

    fn command_for_update() -> clap::Command {
        Self::command()
    }
}

impl FromArgMatches for Invocation {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let extended = |command| Ok(Self::Extended(Box::new(command)));
        if matches.subcommand_name().is_some_and(Alias::has_subcommand) {
            return extended(Extended::Alias(Alias::from_arg_matches(matches)?));
        }
        if matches
            .subcommand_name()
            .is_some_and(Documentation::has_subcommand)
        {
            return extended(Extended::Documentation(Documentation::from_arg_matches(
                matches,
            )?));
        }
        if matches.subcommand_name().is_some_and(Store::has_subcommand) {
            return extended(Extended::Store(Store::from_arg_matches(matches)?));
        }
        let bench = matches.subcommand_matches("bench");
        if let Some(bench) =
            bench.filter(|bench| bench.subcommand_name().is_some_and(Tenants::has_subcommand))
        {
            return extended(Extended::Tenants(Tenants::from_arg_matches(bench)?));
        }
        let group = matches.subcommand_matches("group");
        let verb = group.and_then(ArgMatches::subcommand);
        if let Some(group) =
            group.filter(|_| verb.is_some_and(|(name, _)| Set::has_subcommand(name)))
        {
            return extended(Extended::Set(Set::from_arg_matches(group)?));
        }
        if let Some(words) = matches.subcommand_matches(drop_in::NAME) {
            return extended(Extended::Etcd(EtcdArgs::from_arg_matches(words)?));
        }
        match (
            Cli::from_arg_matches(matches)?.command,
            verb.map(|(_, flags)| flags),
        ) {
            (Command::Client(ClientCommand::Group(GroupCommand::Create(args))), Some(flags)) => {
                extended(Extended::Create(args, PortArgs::from_arg_matches(flags)?))
            }
            (Command::Client(ClientCommand::Group(GroupCommand::Import(args))), Some(flags)) => {
                extended(Extended::Import(args, BumpArgs::from_arg_matches(flags)?))
            }
            (command, _) => Ok(Self::Public(Box::new(command))),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
