//! Checks that the build would otherwise leave out without a word.

use std::fs;
use std::path::Path;

/// Cargo does not discover the test files of the crates with merged executables, so a file without a `mod` line would never run.
#[test]
fn every_test_file_is_part_of_an_executable() {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    for (tests, roots) in [
        ("server/tests", &["main", "quiet"][..]),
        ("engine/tests", &["main"]),
        ("engine/node/tests", &["main"]),
        ("proto/tests", &["main"]),
        ("tests/cluster/cases", &["main"]),
        ("tests/fuzzing/cases", &["regressions"]),
        ("tests/simulation/cases", &["main"]),
        ("tests/storage/cases", &["main"]),
        ("tests/workspace", &["main"]),
        ("transport/tests", &["main"]),
    ] {
        let folder = workspace.join(tests);
        let read = |root: &&str| fs::read_to_string(folder.join(format!("{root}.rs"))).unwrap();
        let declared: String = roots.iter().map(read).collect();
        for file in fs::read_dir(&folder).unwrap() {
            let name = file.unwrap().file_name().into_string().unwrap();
            if let Some(module) = name.strip_suffix(".rs") {
                let is_declared = declared.contains(&format!("\nmod {module};"));
                assert!(is_declared || roots.contains(&module), "{tests}/{name}");
            }
        }
    }
}

/// A seed that fails in a release build must replay in any other. The tests' profile would not run such an assertion either.
#[test]
fn libraries_have_no_debug_assertions() {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let packages = "engine engine/node logdb server/backup server/bench server/client server/cluster server/kv server/planner \
        server/service tests/raft tests/simulation tests/storage transport"
        .split(' ');
    let mut paths: Vec<_> = packages.map(|it| workspace.join(it).join("src")).collect();
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|file| file.unwrap().path()));
        } else {
            let source = fs::read(&path).unwrap();
            assert!(
                !String::from_utf8_lossy(&source).contains("debug_assert"),
                "{path:?}"
            );
        }
    }
}
