//! Cargo does not discover the test files of the crates with merged executables, so a file without a `mod` line would never run.

use std::fs;
use std::path::Path;

#[test]
fn every_test_file_is_part_of_an_executable() {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for (package, roots) in [
        ("server", &["main", "quiet"][..]),
        ("engine", &["main"]),
        ("engine/node", &["main"]),
        ("proto", &["main"]),
        ("tests", &["main"]),
        ("tests/judges", &["main"]),
        ("transport", &["main"]),
    ] {
        let folder = workspace.join(package).join("tests");
        let read = |root: &&str| fs::read_to_string(folder.join(format!("{root}.rs"))).unwrap();
        let declared: String = roots.iter().map(read).collect();
        for file in fs::read_dir(&folder).unwrap() {
            let name = file.unwrap().file_name().into_string().unwrap();
            if let Some(module) = name.strip_suffix(".rs") {
                let is_declared = declared.contains(&format!("\nmod {module};"));
                assert!(
                    is_declared || roots.contains(&module),
                    "{package}/tests/{name}"
                );
            }
        }
    }
}
