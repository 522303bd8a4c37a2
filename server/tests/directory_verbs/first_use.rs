//! What the command line tells a new operator.

use super::backup::with_bucket;

#[test]
fn config_print_warns_of_each_unreadable_file() {
    let dir = tempfile::tempdir().unwrap();
    let shell = with_bucket(dir.path());
    assert_eq!(shell.run("config print --node 1").2, "");
    let files = [
        "backup-key-file=a",
        "cert-file=b",
        "key-file=c",
        "token-file=.",
        "cluster-secret-file=d",
    ];
    let (code, _, warnings) = shell.run(&format!("config print --node 1 --{}", files.join(" --")));
    assert_eq!(code, Some(0), "{warnings}");
    assert_eq!(warnings.lines().count(), files.len(), "{warnings}");
    for file in files {
        let warning = file.replace('=', ": this user cannot read ");
        assert!(warnings.contains(&warning), "{warnings}");
    }
}
