//! Runs `config print`, which validates and prints the effective settings of `serve`.

use std::fs::File;
use std::io;
use std::path::Path;

use multiraft_server_service::config::Given;

use super::{Failure, print_line, print_note};

/// Prints the settings that result from the flags and the configuration file, and checks the files that the settings name.
///
/// An unreadable file only causes a warning, because the node may run on another machine or as another user.
pub(super) fn print(serve_flags: &Given) -> Result<(), Failure> {
    let settings = serve_flags.load()?;
    let printed = print_line(&settings.to_string());
    for (setting, path) in settings.files() {
        if let Err(error) = check_readable(path) {
            let path = path.display();
            print_note(&format!(
                "warning: {setting}: this user cannot read {path}: {error}"
            ));
        }
    }
    printed
}

/// Checks that this user can read the file. A named pipe is not opened, because that would block until it has a writer.
fn check_readable(path: &Path) -> io::Result<()> {
    match path.metadata()? {
        metadata if metadata.is_dir() => Err(io::ErrorKind::IsADirectory.into()),
        metadata if metadata.is_file() => File::open(path).map(drop),
        _ => Ok(()),
    }
}
