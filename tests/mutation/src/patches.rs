//! The bugs: a patch for each in `tests/mutation/bugs`. One copy of the sources gets them all, so that one build has them
//! all, and the sources themselves none.
//!
//! `docs/testing/injected-bugs.md` describes the header lines of a patch, and how to add or update one.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use diffy::patch_set::{FileOperation, ParseOptions, PatchKind, PatchSet};

/// The patch that is no bug: by it a process chooses its own.
const COMMON: &str = "common";

/// The beginnings of the paths under `engine/src` that the fuzzer runs.
const FUZZED: [&str; 6] = [
    "raft/", "shard", "apply", "snapshot", "start.rs", "meetings",
];

/// Texts of the files that differ, by their paths in the workspace.
type Patched = BTreeMap<PathBuf, String>;

/// A file of `tests/mutation/bugs`.
pub struct Patch {
    /// Of the file, without its extension; `MULTIRAFT_PLANTED` chooses the bug by it.
    pub name: String,
    text: String,
}

/// The kind of property that a bug of the Raft core or its driver breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Breaks {
    Safety,
    Liveness,
    /// A second rule makes the bug harmless.
    Nothing,
}

/// The bugs, in the order of their names.
pub fn bugs(root: &Path) -> io::Result<Vec<Patch>> {
    let mut patches = patches(root)?;
    patches.retain(|patch| patch.name != COMMON);
    Ok(patches)
}

/// Brings a copy of the workspace's sources up to date, with every bug in it. Files that are as they should be are not
/// written: cargo builds what changed.
pub fn copy_with_bugs(root: &Path, copy: &Path) -> io::Result<()> {
    let patched = patched(root).map_err(io::Error::other)?;
    let manifest = fs::read_to_string(root.join("Cargo.toml"))?;
    let manifest: toml::Table = manifest.parse().map_err(io::Error::other)?;
    let members = manifest["workspace"]["members"].as_array();
    let members = members.into_iter().flatten().filter_map(|m| m.as_str());
    // A test of the engine compares the manual with the code.
    let others = ["Cargo.toml", "Cargo.lock", "docs"];
    let mut names: BTreeSet<OsString> = others.map(OsString::from).into();
    names.extend(members.filter_map(|member| Some(member.split('/').next()?.into())));
    copy_names(root, copy, Path::new(""), &names, &patched)
}

fn patches(root: &Path) -> io::Result<Vec<Patch>> {
    let mut patches = Vec::new();
    for entry in fs::read_dir(root.join("tests/mutation/bugs"))? {
        let path = entry?.path();
        if let (Some(name), Some("patch")) =
            (path.file_stem(), path.extension().and_then(OsStr::to_str))
        {
            patches.push(Patch {
                name: name.to_string_lossy().into_owned(),
                text: fs::read_to_string(&path)?,
            });
        }
    }
    patches.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(patches)
}

/// The files that the patches change. The error names each patch that fits no longer.
fn patched(root: &Path) -> Result<Patched, String> {
    let mut patched = Patched::new();
    let mut misfits = Vec::new();
    for patch in patches(root).map_err(|error| error.to_string())? {
        if let Err(why) = patch.apply(root, &mut patched) {
            misfits.push(format!("tests/mutation/bugs/{}.patch: {why}\n", patch.name));
        }
    }
    if misfits.is_empty() {
        return Ok(patched);
    }
    Err(format!(
        "{}The code around these bugs has changed; docs/testing/injected-bugs.md says how to update a patch.",
        misfits.concat()
    ))
}

impl Patch {
    /// The first line: what the bug does.
    pub fn what(&self) -> &str {
        self.text.lines().next().unwrap_or_default()
    }

    /// The value of a header line, such as `Breaks: safety`.
    pub fn header(&self, key: &str) -> Option<&str> {
        let lines = self.text.lines().skip(1);
        let mut header = lines.take_while(|line| !line.starts_with("--- "));
        header.find_map(|line| line.strip_prefix(key)?.strip_prefix(": "))
    }

    /// Whether this is its present or its former name.
    pub fn is_named(&self, name: &str) -> bool {
        self.name == name || self.header("Formerly") == Some(name)
    }

    /// `None` outside the Raft core and its driver.
    pub fn breaks(&self) -> Option<Breaks> {
        match self.header("Breaks")? {
            "safety" => Some(Breaks::Safety),
            "liveness" => Some(Breaks::Liveness),
            "nothing" => Some(Breaks::Nothing),
            _ => None,
        }
    }

    /// Whether it is in the Raft core or its driver, and breaks only liveness.
    pub fn breaks_liveness(&self) -> bool {
        self.breaks() == Some(Breaks::Liveness)
    }

    /// Whether it changes the Raft core or its driver, which the fuzzer runs.
    pub fn is_fuzzed(&self) -> bool {
        let changes = |path| self.text.contains(&format!("+++ b/engine/src/{path}"));
        FUZZED.into_iter().any(changes)
    }

    /// Whether its name says that it changes the account of space or the rules of health.
    pub fn is_in_resources(&self) -> bool {
        self.name.starts_with("space-") || self.name.starts_with("health-")
    }

    /// Whether it changes the rules of the directory or the steward.
    pub fn is_in_control_plane(&self) -> bool {
        self.text.contains("+++ b/server/cluster/")
    }

    fn apply(&self, root: &Path, patched: &mut Patched) -> Result<(), String> {
        for file in PatchSet::parse(&self.text, ParseOptions::unidiff()) {
            let file = file.map_err(|error| error.to_string())?;
            let operation = file.operation().strip_prefix(1);
            let (FileOperation::Modify { modified, .. }, PatchKind::Text(hunks)) =
                (operation, file.patch())
            else {
                return Err("it may only change files".to_owned());
            };
            let path = PathBuf::from(modified.as_ref());
            let in_file = |error: &dyn std::error::Error| format!("{}: {error}", path.display());
            let text = match patched.get(&path) {
                Some(text) => text.clone(),
                None => fs::read_to_string(root.join(&path)).map_err(|error| in_file(&error))?,
            };
            let text = diffy::apply(&text, hunks).map_err(|error| in_file(&error))?;
            patched.insert(path, text);
        }
        Ok(())
    }
}

/// Makes these names of a directory the same in the copy, and removes the others there.
fn copy_names(
    root: &Path,
    copy: &Path,
    dir: &Path,
    names: &BTreeSet<OsString>,
    patched: &Patched,
) -> io::Result<()> {
    fs::create_dir_all(copy.join(dir))?;
    for entry in fs::read_dir(copy.join(dir))? {
        let entry = entry?;
        if names.contains(&entry.file_name()) {
            continue;
        }
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    for name in names {
        let path = dir.join(name);
        if root.join(&path).is_dir() {
            copy_names(root, copy, &path, &sources_in(&root.join(&path))?, patched)?;
            continue;
        }
        let text = match patched.get(&path) {
            Some(text) => text.clone().into_bytes(),
            None => fs::read(root.join(&path))?,
        };
        write_if_changed(&copy.join(&path), &text)?;
    }
    Ok(())
}

/// All names of a directory but hidden ones and what was built.
fn sources_in(dir: &Path) -> io::Result<BTreeSet<OsString>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name()));
    let is_source =
        |name: &OsString| name != "target" && !name.as_encoded_bytes().starts_with(b".");
    names
        .filter(|name| name.as_ref().map_or(true, is_source))
        .collect()
}

fn write_if_changed(path: &Path, text: &[u8]) -> io::Result<()> {
    match fs::read(path) {
        Ok(old) if old == text => Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        Ok(_) | Err(_) => fs::write(path, text),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use super::*;

    fn root() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
    }

    #[test]
    fn every_patch_fits_the_sources() {
        if let Err(misfits) = patched(&root()) {
            panic!("{misfits}");
        }
    }

    #[test]
    fn every_bug_says_what_it_does_and_can_be_chosen() {
        for bug in bugs(&root()).unwrap() {
            let name = &bug.name;
            let condition = format!("planted::is(\"{name}\")");
            assert!(
                bug.text.contains(&condition),
                "{name}.patch: no {condition}"
            );
            let is_told = !bug.what().is_empty() && !bug.what().starts_with("---");
            assert!(
                is_told,
                "{name}.patch: the first line has to say what the bug does"
            );
        }
    }

    #[test]
    fn every_fuzzed_bug_says_what_it_breaks() {
        for bug in bugs(&root()).unwrap() {
            let name = &bug.name;
            assert_eq!(
                bug.breaks().is_some(),
                bug.is_fuzzed(),
                "{name}.patch: exactly the bugs of the core and its driver need `Breaks: safety`, `liveness` or `nothing`"
            );
            assert_eq!(
                bug.header("Because").is_some(),
                bug.breaks() == Some(Breaks::Nothing),
                "{name}.patch: `Breaks: nothing` and `Because:` belong together"
            );
        }
    }

    #[test]
    fn a_present_or_former_name_chooses_one_bug() {
        let bugs = bugs(&root()).unwrap();
        let named = |name: &str| -> Vec<&str> {
            let chosen = bugs.iter().filter(|bug| bug.is_named(name));
            chosen.map(|bug| bug.name.as_str()).collect()
        };
        assert_eq!(named("old-term"), ["commit-old-term-by-counting"]);
        for bug in &bugs {
            for name in bug.header("Formerly").into_iter().chain([&*bug.name]) {
                assert_eq!(named(name), [&bug.name]);
            }
        }
    }

    #[test]
    fn a_copy_follows_its_sources_and_writes_only_what_changed() {
        let dir = tempfile::tempdir().unwrap();
        let (root, copy) = (dir.path().join("root"), dir.path().join("copy"));
        fs::create_dir_all(root.join("a/target")).unwrap();
        for name in ["a/old.rs", "a/same.rs", "a/target/built"] {
            fs::write(root.join(name), name).unwrap();
        }
        let names = BTreeSet::from([OsString::from("a")]);
        let patched = Patched::from([("a/same.rs".into(), "with a bug".to_owned())]);
        let update = || copy_names(&root, &copy, Path::new(""), &names, &patched).unwrap();
        update();
        let written = || {
            fs::metadata(copy.join("a/same.rs"))
                .unwrap()
                .modified()
                .unwrap()
        };
        let first = written();
        fs::rename(root.join("a/old.rs"), root.join("a/new.rs")).unwrap();
        update();
        let names = fs::read_dir(copy.join("a")).unwrap();
        let names: BTreeSet<_> = names.map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names, ["new.rs", "same.rs"].map(OsString::from).into());
        let text = fs::read_to_string(copy.join("a/same.rs")).unwrap();
        assert_eq!((text.as_str(), written()), ("with a bug", first));
    }
}
