//! The program's whole command line: [`Cli`], with the tree of [`Extended`] grafted onto it.
//!
//! A verb of that tree is added to the public one, or replaces the public verb of its name.

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use multiraft_server_service::config::spelling::with_usual_spellings;

use super::aliases::Alias;
use super::extended::Extended;
use super::{Cli, Command};
use crate::drop_in;

/// A parsed command line.
#[derive(Debug)]
pub(crate) enum Invocation {
    /// A command that [`Cli`] describes completely.
    Public(Box<Command>),
    /// Any other command.
    Extended(Box<Extended>),
}

impl Invocation {
    /// The command line without the aliases. Completion scripts would offer hidden subcommands.
    pub(super) fn visible_command() -> clap::Command {
        let tree = extended_tree();
        let verbs = tree.get_subcommands().filter(|verb| !is_alias(verb));
        verbs.fold(Cli::command(), graft)
    }
}

fn extended_tree() -> clap::Command {
    let tree = Extended::augment_subcommands(clap::Command::new("extended"));
    tree.mut_subcommand(drop_in::NAME, |_| drop_in::command())
}

fn is_alias(verb: &clap::Command) -> bool {
    Alias::has_subcommand(verb.get_name())
}

fn graft(parent: clap::Command, verb: &clap::Command) -> clap::Command {
    if parent.find_subcommand(verb.get_name()).is_none() {
        return parent.subcommand(verb.clone().display_order(None));
    }
    parent.mut_subcommand(verb.get_name(), |public| {
        if verb.has_subcommands() {
            return verb.get_subcommands().fold(public, graft);
        }
        verb.clone().display_order(public.get_display_order())
    })
}

/// Whether the parsed verb is one of this tree.
fn is_in(tree: &clap::Command, matches: &ArgMatches) -> bool {
    matches.subcommand().is_none_or(|(name, inner)| {
        let verb = tree.find_subcommand(name);
        verb.is_some_and(|verb| is_in(verb, inner))
    })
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
        Ok(if is_in(&extended_tree(), matches) {
            Self::Extended(Box::new(Extended::from_arg_matches(matches)?))
        } else {
            Self::Public(Box::new(Cli::from_arg_matches(matches)?.command))
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
