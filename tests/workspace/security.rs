//! Each test that `tests/security.md` names exists.

use std::path::Path;

#[test]
fn the_tests_of_the_security_rules_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let read = |file: &str| std::fs::read_to_string(root.join(file)).unwrap();
    let rules = read("tests/security.md");
    let named = rules.split('`').filter_map(|text| text.split_once(".rs::"));
    assert!(named.clone().count() > 50);
    for (file, test) in named {
        let source = read(&format!("{file}.rs"));
        assert!(source.contains(&format!("fn {test}(")), "{file}: {test}");
    }
}
