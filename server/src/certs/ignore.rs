//! Keeps generated secrets out of git.
//!
//! The rules name only the secrets. A rule for all files would hide the user's own work after `--dir .`.

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::cli::print_note;

/// The file with the Kubernetes Secrets of `group credentials`.
pub(crate) const SECRETS_FILE: &str = "secrets.yaml";

/// Calls [`ignore_secret`] if the file's name shows that it holds a private key.
pub(crate) fn ignore_if_secret(file: &Path) {
    if usual_rule(file).is_some() {
        ignore_secret(file);
    }
}

/// Adds a rule for the file to the `.gitignore` in its directory. A failure only prints a warning.
pub(crate) fn ignore_secret(file: &Path) {
    let rule = usual_rule(file).map_or_else(|| exact_rule(file), str::to_owned);
    let rules = file.with_file_name(".gitignore");
    if let Err(error) = add_rule(&rules, &rule) {
        let (rules, file) = (rules.display(), file.display());
        print_note(&format!("warning: {rules}: {error}; do not commit {file}"));
    }
}

fn usual_rule(file: &Path) -> Option<&'static str> {
    if file.extension().is_some_and(|end| end == "key") {
        Some("*.key")
    } else {
        file.ends_with(SECRETS_FILE).then_some(SECRETS_FILE)
    }
}

fn exact_rule(file: &Path) -> String {
    let mut rule = "/".to_owned();
    for letter in file
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .chars()
    {
        match letter {
            '\\' | '*' | '?' | '[' | ' ' => rule.extend(['\\', letter]),
            '\n' | '\r' | char::REPLACEMENT_CHARACTER => rule.push('?'),
            _ => rule.push(letter),
        }
    }
    rule
}

fn add_rule(rules: &Path, rule: &str) -> io::Result<()> {
    let present = match fs::read(rules) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    let present = String::from_utf8_lossy(&present);
    if present.lines().any(|line| line == rule) {
        return Ok(());
    }
    let is_at_line_start = present.is_empty() || present.ends_with('\n');
    let start = if is_at_line_start { "" } else { "\n" };
    let mut options = OpenOptions::new();
    let mut file = options.append(true).create(true).mode(0o600).open(rules)?;
    file.write_all(format!("{start}{rule}\n").as_bytes())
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
