//! Writes the client credentials that `group credentials` has issued, to files or to standard output.
//!
//! The output takes two steps. Staging does all work that is likely to fail. Publishing then only renames files or prints.
//! The command changes the cluster between the two steps.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde_json::json;
use tempfile::TempPath;

use super::formats::{Rendered, yaml};
use crate::certs::credentials::{private_file, refused};
use crate::certs::ignore::{SECRETS_FILE, ignore_if_secret};
use crate::cli::{Failure, print_line, wrap};

/// How an existing file at the destination is treated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfExists {
    Refuse,
    Replace,
}

/// Credentials that are ready to be published. Dropping the value deletes its temporary files.
pub(super) struct Staged {
    /// The temporary path and the final path of each file.
    files: Vec<(TempPath, PathBuf)>,
    /// The Kubernetes Secrets, if they go to standard output instead of files.
    stdout_text: Option<String>,
    /// The text that tells the user where the credentials are, and how to use them. It starts with a colon or a line break, because
    /// the caller appends it directly to a heading.
    report: String,
}

impl Staged {
    /// Stages the Kubernetes Secrets for standard output, as YAML documents or as one JSON list.
    pub fn for_stdout(rendered: &Rendered, is_json: bool) -> Self {
        let text = if is_json {
            json!({"apiVersion": "v1", "kind": "List", "items": rendered.secrets}).to_string()
        } else {
            yaml(&rendered.secrets)
        };
        let settings = rendered
            .settings
            .iter()
            .map(|(_, settings)| settings.clone());
        Self {
            files: Vec::new(),
            stdout_text: Some(text.trim_end().to_owned()),
            report: format!(
                "\n{}\n{}",
                wrap::for_stream(&io::stderr(), &rendered.instructions),
                yaml(&settings.collect::<Vec<_>>()).trim_end()
            ),
        }
    }

    /// Stages the credentials as temporary files below `dir`. Only their owner can read the files.
    pub fn for_files(rendered: Rendered, dir: &Path, if_exists: IfExists) -> Result<Self, Failure> {
        let secrets =
            (!rendered.secrets.is_empty()).then(|| (SECRETS_FILE, yaml(&rendered.secrets)));
        let settings = rendered
            .settings
            .map(|(name, settings)| (name, yaml(&[settings])));
        let contents = rendered.files.into_iter().chain(secrets).chain(settings);
        let contents: Vec<_> = contents
            .map(|(name, text)| (dir.join(name), text))
            .collect();
        let is_occupied =
            |path: &Path| path.is_dir() || (if_exists == IfExists::Refuse && path.exists());
        if let Some((existing_path, _)) = contents.iter().find(|(path, _)| is_occupied(path)) {
            return Err(refused(format!(
                "{} is there already: name another --out, or replace files with --force",
                existing_path.display()
            )));
        }
        let (mut files, mut report_lines) = (Vec::new(), vec![":".to_owned()]);
        for (path, text) in contents {
            let parent = path.parent().unwrap_or(dir);
            let created = DirBuilder::new().recursive(true).mode(0o700).create(parent);
            let temporary_path = created
                .and_then(|()| private_file(parent, &text))
                .map_err(to_file_failure(parent))?;
            report_lines.push(format!("  {}", path.display()));
            files.push((temporary_path, path));
        }
        report_lines.push(rendered.instructions);
        Ok(Self {
            files,
            stdout_text: None,
            report: report_lines.join("\n"),
        })
    }

    pub fn report(&self) -> &str {
        &self.report
    }

    /// Prints the staged text, or renames the staged files and syncs their directories. Returns the paths of the files.
    pub fn publish(self) -> Result<Vec<String>, Failure> {
        if let Some(text) = &self.stdout_text {
            print_line(text)?;
        }
        let mut paths = Vec::new();
        for (temporary_path, path) in self.files {
            // A file with a private key is added to the `.gitignore` in its directory.
            ignore_if_secret(&path);
            temporary_path
                .persist(&path)
                .map_err(|error| to_file_failure(&path)(error.error))?;
            paths.push(path);
        }
        for dir in paths.iter().filter_map(|path| path.parent()) {
            File::open(dir)
                .and_then(|dir| dir.sync_all())
                .map_err(to_file_failure(dir))?;
        }
        Ok(paths
            .iter()
            .map(|path| path.display().to_string())
            .collect())
    }
}

/// Returns only the certificates of a PEM file. A private key in the same file must not reach the group's clients.
pub(super) fn read_certificates(file: &Path) -> Result<String, Failure> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let text = std::fs::read_to_string(file).map_err(to_file_failure(file))?;
    let bodies = text
        .split(BEGIN)
        .skip(1)
        .filter_map(|rest| rest.split_once(END));
    Ok(bodies
        .flat_map(|(body, _)| [BEGIN, body, END, "\n"])
        .collect())
}

fn to_file_failure(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |source| Failure::file(path, source)
}
