//! Runs `multiraft completions` and `multiraft man`, which generate shell completions and man pages from the clap definitions.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, Command, Subcommand, ValueHint};
use clap_complete::Shell;
use clap_mangen::Man;

use super::{Failure, print_line};

/// The subcommands that describe the program.
#[derive(Debug, Subcommand)]
pub(crate) enum Documentation {
    /// Print a completion script for a shell.
    #[command(after_long_help = "Examples:\n  \
        source <(multiraft completions bash)\n  \
        multiraft completions fish > ~/.config/fish/completions/multiraft.fish")]
    Completions {
        /// The shell that will run the script.
        shell: Shell,
    },
    /// Write man pages for the program and each subcommand.
    #[command(after_long_help = "Example:\n  multiraft man ~/.local/share/man/man1")]
    Man {
        /// The directory for the pages.
        ///
        /// A missing directory is created. Existing pages with the same names are replaced.
        #[arg(value_hint = ValueHint::DirPath)]
        dir: PathBuf,
    },
}

impl Documentation {
    pub(super) fn run(self, program: Command) -> Result<(), Failure> {
        match self {
            Self::Completions { shell } => print_completions(program, shell),
            Self::Man { dir } => write_man_pages(program, &dir),
        }
    }
}

fn print_completions(program: Command, shell: Shell) -> Result<(), Failure> {
    let mut program = map_flags(program, without_optional_value);
    let name = program.get_name().to_owned();
    // The generator panics if a write fails, and standard output may be a closed pipe. The script therefore goes to a buffer first.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut program, name, &mut script);
    print_line(String::from_utf8_lossy(&script).trim_end())
}

fn write_man_pages(program: Command, dir: &Path) -> Result<(), Failure> {
    fs::create_dir_all(dir).map_err(|source| Failure::file(dir, source))?;
    let mut program = map_flags(program, for_man_page).disable_help_subcommand(true);
    program.build(); // gives each subcommand its full name
    write_pages_of(&program, dir)
}

/// Writes the pages of a command and of all its subcommands.
fn write_pages_of(command: &Command, dir: &Path) -> Result<(), Failure> {
    let page = Man::new(command.clone())
        .source(concat!("multiraft ", env!("CARGO_PKG_VERSION")))
        .manual("multiraft manual");
    page.generate_to(dir)
        .map_err(|source| Failure::file(&dir.join(page.get_filename()), source))?;
    command
        .get_subcommands()
        .try_for_each(|subcommand| write_pages_of(subcommand, dir))
}

/// Applies `change` to every flag of the command and of all its subcommands.
fn map_flags(command: Command, change: fn(Arg) -> Arg) -> Command {
    command
        .mut_args(change)
        .mut_subcommands(|subcommand| map_flags(subcommand, change))
}

/// Removes the optional `=BOOL` from a boolean flag. Otherwise a shell would complete the next word as the flag's value.
fn without_optional_value(flag: Arg) -> Arg {
    if !matches!(flag.get_action(), ArgAction::SetTrue) {
        return flag;
    }
    flag.num_args(0)
        .require_equals(false)
        .value_name(None)
        .hide_default_value(false)
}

/// Adds the flag's environment variable to its help, and hides the values that depend on the current environment.
fn for_man_page(flag: Arg) -> Arg {
    // A default that is the temporary directory depends on `TMPDIR`.
    if flag.get_default_values() == [std::env::temp_dir().as_os_str()] {
        return flag.hide_default_value(true);
    }
    let (Some(variable), Some(help)) = (flag.get_env(), flag.get_long_help().or(flag.get_help()))
    else {
        return flag;
    };
    let help = format!(
        "{help}\n\nEnvironment variable: {}",
        variable.to_string_lossy()
    );
    flag.long_help(help).hide_env(true)
}
