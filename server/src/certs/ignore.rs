//! Keeps the secrets that commands write, such as private keys, out of git by adding rules to `.gitignore`.
//!
//! The rules name only the secrets. A rule for all files would also hide the user's own files if a command runs with `--dir .`.

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::cli::print_note;

/// The file with the Kubernetes Secrets of `group credentials`.
pub(crate) const SECRETS_FILE: &str = "secrets.yaml";

/// Calls [`ignore_secret`] if the file is a private key (`*.key`) or `secrets.yaml`.
pub(crate) fn ignore_if_secret(file: &Path) {
    if standard_rule(file).is_some() {
        ignore_secret(file);
    }
}

/// Adds a rule for the file to the `.gitignore` in its directory. A failure only prints a warning.
pub(crate) fn ignore_secret(file: &Path) {
    let rule = standard_rule(file).map_or_else(|| exact_rule(file), str::to_owned);
    let gitignore = file.with_file_name(".gitignore");
    if let Err(error) = add_rule(&gitignore, &rule) {
        let (gitignore, file) = (gitignore.display(), file.display());
        print_note(&format!(
            "warning: {gitignore}: {error}; do not commit {file}"
        ));
    }
}

/// Returns the rule for a private key or for [`SECRETS_FILE`], or `None` for any other file.
fn standard_rule(file: &Path) -> Option<&'static str> {
    if file.extension().is_some_and(|extension| extension == "key") {
        Some("*.key")
    } else {
        file.ends_with(SECRETS_FILE).then_some(SECRETS_FILE)
    }
}

/// Returns a rule for this file alone. Pattern characters are escaped. The wildcard `?` replaces each character that a rule
/// cannot contain.
fn exact_rule(file: &Path) -> String {
    let mut rule = "/".to_owned();
    for character in file
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .chars()
    {
        match character {
            '\\' | '*' | '?' | '[' | ' ' => rule.extend(['\\', character]),
            '\n' | '\r' | char::REPLACEMENT_CHARACTER => rule.push('?'),
            _ => rule.push(character),
        }
    }
    rule
}

/// Appends the rule to the file, unless the file already has it.
fn add_rule(gitignore: &Path, rule: &str) -> io::Result<()> {
    let existing_rules = match fs::read(gitignore) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    let existing_rules = String::from_utf8_lossy(&existing_rules);
    if existing_rules.lines().any(|line| line == rule) {
        return Ok(());
    }
    let is_at_line_start = existing_rules.is_empty() || existing_rules.ends_with('\n');
    let separator = if is_at_line_start { "" } else { "\n" };
    let mut options = OpenOptions::new();
    let mut file = options
        .append(true)
        .create(true)
        .mode(0o600)
        .open(gitignore)?;
    file.write_all(format!("{separator}{rule}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rule_is_added_once_after_the_users_rules() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let rules = dir.path().join(".gitignore");
        fs::write(&rules, "mine")?;
        for name in [
            "ca.pem",
            "ca.key",
            "secrets.yaml",
            "node-1.key",
            "values.yaml",
        ] {
            ignore_if_secret(&dir.path().join(name));
        }
        assert_eq!(fs::read_to_string(rules)?, "mine\n*.key\nsecrets.yaml\n");
        Ok(())
    }
}
