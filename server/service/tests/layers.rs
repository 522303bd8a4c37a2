//! Each module of the crate imports only the layers below it. The table in `lib.rs` gives their order.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test may stop where it stands"
)]

use std::fs;
use std::path::{Path, PathBuf};

fn source() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

/// The layers, from the top down.
fn layers() -> Vec<String> {
    let root = fs::read_to_string(source().join("lib.rs")).unwrap();
    let rows = root.lines().filter(|line| line.starts_with("//! |"));
    rows.filter_map(|row| Some(row.split('`').nth(1)?.to_owned()))
        .collect()
}

fn files(path: PathBuf) -> Vec<PathBuf> {
    match fs::read_dir(&path) {
        Ok(entries) => entries
            .flat_map(|entry| files(entry.unwrap().path()))
            .collect(),
        Err(_) if path.extension().is_some_and(|extension| extension == "rs") => vec![path],
        Err(_) => Vec::new(),
    }
}

/// The layers that a file's code names from the crate's root. Its module is `depth` steps below that root.
fn imports<'a>(text: &str, depth: usize, layers: &'a [String]) -> Vec<&'a str> {
    let lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"));
    let code = lines.collect::<Vec<_>>().join("\n");
    let mut named = Vec::new();
    // An inline test module is one step deeper, and its longer prefix ends with this one.
    for root in ["crate::".to_owned(), "super::".repeat(depth)] {
        for path in code.split(&root).skip(1) {
            let path = path.trim_start_matches("super::");
            let list = path
                .strip_prefix('{')
                .map(|list| list.split(';').next().unwrap());
            let paths = list.map_or(vec![path], |list| list.split(',').collect());
            let is_word = |c: char| c.is_alphanumeric() || c == '_';
            let heads = paths
                .into_iter()
                .filter_map(|path| path.trim().split(|c| !is_word(c)).next());
            named.extend(
                heads
                    .filter_map(|head| layers.iter().find(|layer| *layer == head))
                    .map(String::as_str),
            );
        }
    }
    named
}

#[test]
fn no_layer_imports_one_above_it() {
    let (layers, mut checked) = (layers(), 0);
    for file in files(source()) {
        let module = file.strip_prefix(source()).unwrap().with_extension("");
        let steps: Vec<_> = module
            .iter()
            .map(|step| step.to_str().unwrap())
            .filter(|step| *step != "mod")
            .collect();
        if steps == ["lib"] {
            continue;
        }
        let own = layers.iter().position(|layer| layer == steps[0]);
        let own = own.unwrap_or_else(|| panic!("{} is missing from the table in lib.rs", steps[0]));
        for import in imports(&fs::read_to_string(&file).unwrap(), steps.len(), &layers) {
            let is_above = layers[..own].iter().any(|layer| layer == import);
            assert!(!is_above, "{} imports {import}", file.display());
            checked += 1;
        }
    }
    assert!(checked > 100, "only {checked} imports were found");
}

#[test]
fn each_spelling_of_an_import_is_found() {
    for code in [
        "use crate::api::node;",
        "use crate::{\n    other::{A, B},\n    api,\n};",
        "let version = crate::api::etcd::ETCD_VERSION;",
        "use super::super::api::node;",
        "mod tests {\n    use super::super::super::api::node;\n}",
    ] {
        assert_eq!(imports(code, 2, &layers()), ["api"], "{code}");
    }
}

#[test]
fn no_struct_of_the_api_holds_a_service() {
    let mut services = 0;
    for file in files(source().join("api")) {
        for item in fs::read_to_string(&file).unwrap().split("struct ").skip(1) {
            let item = item.split("\n\n").next().unwrap();
            let mut words = item.split(|c: char| !c.is_alphanumeric());
            let name = words.next().unwrap();
            services += usize::from(name.ends_with("Service"));
            let held = words.find(|word| word.ends_with("Service"));
            assert_eq!(held, None, "{name} in {}", file.display());
        }
    }
    assert!(services >= 12, "only {services} services were found");
}
