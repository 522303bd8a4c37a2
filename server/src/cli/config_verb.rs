//! `multiraft config print`.

use std::fs::File;
use std::io;
use std::path::Path;

use multiraft_server_service::config::Given;

use super::{Failure, print_line, print_note};

/// An unreadable file is only a warning, because the node may run on another machine or as another user.
pub(super) fn print(given: &Given) -> Result<(), Failure> {
    let settings = given.load()?;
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

/// A named pipe stays closed, because opening it would wait for its writer.
fn check_readable(path: &Path) -> io::Result<()> {
    match path.metadata()? {
        found if found.is_dir() => Err(io::ErrorKind::IsADirectory.into()),
        found if found.is_file() => File::open(path).map(drop),
        _ => Ok(()),
    }
}
