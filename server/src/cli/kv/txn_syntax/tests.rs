#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use super::*;

/// The key, the operator and the operand that are sent.
fn comparison(text: &str) -> String {
    let compare = parse_compare(text).unwrap();
    let (target, operand) = match compare.target_union.clone().unwrap() {
        TargetUnion::Value(value) => (CompareTarget::Value, in_backticks(&value)),
        TargetUnion::Version(number) => (CompareTarget::Version, number.to_string()),
        TargetUnion::CreateRevision(number) => (CompareTarget::Create, number.to_string()),
        TargetUnion::ModRevision(number) => (CompareTarget::Mod, number.to_string()),
        TargetUnion::Lease(number) => (CompareTarget::Lease, number.to_string()),
    };
    assert_eq!(compare.target(), target, "{text}");
    let (key, result) = (in_backticks(&compare.key), compare.result());
    format!("{target:?} {key} {result:?} {operand}")
}

/// The verb, the key, and the value or the range's end.
fn request(text: &str) -> String {
    let (subcommand, key, second) = match parse_request(text).unwrap().request.unwrap() {
        Request::RequestPut(put) => ("put", put.key, put.value),
        Request::RequestRange(get) => ("get", get.key, get.range_end),
        Request::RequestDeleteRange(del) => ("del", del.key, del.range_end),
        Request::RequestTxn(_) => panic!("{text}"),
    };
    format!(
        "{subcommand} {} {}",
        in_backticks(&key),
        in_backticks(&second)
    )
}

#[test]
fn bare_words_are_literal() {
    for (text, want) in [
        ("version(a b) != 3", "Version `a b` NotEqual 3"),
        ("value(k)=x = y", "Value `k` Equal `x = y`"),
        ("value(k) = =x", "Value `k` Equal `=x`"),
        (r#"value(k) = {"a":1}"#, r#"Value `k` Equal `{"a":1}`"#),
        (" create (k)<-1 ", "Create `k` Less -1"),
        ("lease(k) > 0", "Lease `k` Greater 0"),
    ] {
        assert_eq!(comparison(text), want, "{text}");
    }
    for (text, want) in [
        ("put k two  words", "put `k` `two  words`"),
        ("put k ", "put `k` ``"),
        ("put k ls --all", "put `k` `ls --all`"),
        ("put k `a`", "put `k` ``a``"),
        (r#"put k {"a": "b"}"#, r#"put `k` `{"a": "b"}`"#),
        (" get  k ", "get `k` ``"),
        ("del it's", "del `it's` ``"),
    ] {
        assert_eq!(request(text), want, "{text}");
    }
}

#[test]
fn comparisons_have_the_forms_of_etcdctl() {
    for (text, want) in [
        (r#"version("owner") = "0""#, "Version `owner` Equal 0"),
        (r#"ver("a) = (b") != "1""#, "Version `a) = (b` NotEqual 1"),
        (r#"c("k") > "1""#, "Create `k` Greater 1"),
        ("m(`k`) < `2`", "Mod `k` Less 2"),
        (r#"val("k") = " a\x41""#, "Value `k` Equal ` aA`"),
        (r#"lease("k") = "10""#, "Lease `k` Equal 16"),
        ("lease(k) = 1f", "Lease `k` Equal 31"),
        ("version(k) == 1", "Version `k` Equal 1"),
        ("mod(k) <= 5", "Mod `k` Less 6"),
        ("mod(k) >= 5", "Mod `k` Greater 4"),
    ] {
        assert_eq!(comparison(text), want, "{text}");
    }
}

#[test]
fn only_a_wholly_quoted_word_of_a_comparison_is_unquoted() {
    for (text, want) in [
        (r#"version("owner") = 0"#, "Version `owner` Equal 0"),
        ("version('owner') = 0", "Version `owner` Equal 0"),
        ("version( owner ) = 0", "Version `owner` Equal 0"),
        (r#"version( " a" ) = 0"#, "Version ` a` Equal 0"),
        (r#"version("\"a\"") = 0"#, r#"Version `"a"` Equal 0"#),
        (r#"version("a) = 0"#, r#"Version `"a` Equal 0"#),
        (r#"value(k) = "first""#, "Value `k` Equal `first`"),
        (r#"value(k) = "a" b"#, r#"Value `k` Equal `"a" b`"#),
        ("value(k) == first", "Value `k` Equal `first`"),
        ("value(k) <= a", r"Value `k` Less `a\u{0}`"),
        ("lease(k) = 10", "Lease `k` Equal 10"),
    ] {
        assert_eq!(comparison(text), want, "{text}");
    }
}

#[test]
fn requests_take_quoted_words_and_ranges() {
    for (text, want) in [
        (r#"put "a b" "c""#, "put `a b` `c`"),
        (r#"put  'a b'  "" "#, "put `a b` ``"),
        (r#"put "k" two words"#, "put `k` `two words`"),
        (r#"put k '"json"'"#, r#"put `k` `"json"`"#),
        (r#"put k "a" or "b""#, r#"put `k` `"a" or "b"`"#),
        (r#"put "a"b c"#, r#"put `"a"b` `c`"#),
        ("put k  two words", "put `k` ` two words`"),
        ("put k v --lease=1f", "put `k` `v --lease=1f`"),
        (r#"get "k""#, "get `k` ``"),
        (r#"get "k"#, r#"get `"k` ``"#),
        (r#"get "a" c"#, "get `a` `c`"),
        ("get a --prefix", "get `a` `b`"),
        (r#"get --prefix "a b""#, "get `a b` `a c`"),
        (r#"get "" --from-key"#, r"get `\u{0}` `\u{0}`"),
        ("del a --from-key", r"del `a` `\u{0}`"),
        (r#"del "a" "c d""#, "del `a` `c d`"),
        (r#"del "a --prefix""#, "del `a --prefix` ``"),
        ("del a c", "del `a c` ``"),
        ("del a --prev-kv", "del `a --prev-kv` ``"),
    ] {
        assert_eq!(request(text), want, "{text}");
    }
}

#[test]
fn errors_say_what_to_write() {
    for (text, needle) in [
        ("version a = 0", "TARGET(KEY)"),
        ("version(a) ~ 0", "TARGET(KEY)"),
        ("mod(a) = new", "no number"),
        (r#"mod(a) = "1f""#, "no number"),
        ("mod(a) <= 9223372036854775807", "every number"),
        ("value(a) >= b", "no >= for values"),
        ("size(a) = 1", "cannot be compared"),
    ] {
        let error = parse_compare(text).unwrap_err();
        assert!(error.contains(needle), "{text}: {error}");
    }
    for (text, needle) in [
        ("", "put KEY VALUE"),
        ("get", "put KEY VALUE"),
        ("move a b", "put KEY VALUE"),
        ("put k", "put KEY VALUE"),
        (r#"put "a b""#, "put KEY VALUE"),
        (r#"put "k" "v" --lease=1f"#, "no flags"),
        (r#"del "k" --prev-kv"#, "--prefix"),
        (r#"del "a" b c"#, "--prefix"),
        (r#"del "a" "b"#, "--prefix"),
    ] {
        let error = parse_request(text).unwrap_err();
        assert!(error.contains(needle), "{text}: {error}");
    }
}
