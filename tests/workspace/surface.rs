//! A public item stays for good once it is released, so each one is listed in `tests/compat/surface`.
//!
//! The lists come from the source. Types and the modules of glob imports are matched by name within a crate. Trait
//! implementations and the output of macros are not listed. `UPDATE_SURFACE=1` writes the lists anew.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use syn::{Attribute, Ident, ImplItem, Item, ItemMod, TraitItem, Type, UseTree, Visibility};

/// The public names of a crate's modules and types, whether or not another crate can reach them.
#[derive(Default)]
struct Names {
    /// By the module's path: each exported name with its original name.
    modules: BTreeMap<String, BTreeSet<(String, String)>>,
    members: BTreeMap<String, BTreeSet<String>>,
}

fn is_shown(attributes: &[Attribute]) -> bool {
    let mut lists = attributes
        .iter()
        .filter_map(|one| one.meta.require_list().ok());
    !lists.any(|list| {
        let is = |name, word| list.path.is_ident(name) && list.tokens.to_string() == word;
        is("doc", "hidden") || is("cfg", "test")
    })
}

fn is_public(visibility: &Visibility, attributes: &[Attribute]) -> bool {
    matches!(visibility, Visibility::Public(_)) && is_shown(attributes)
}

fn parse(file: &Path) -> Vec<Item> {
    let text =
        fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    let mut file = syn::parse_file(&text).unwrap();
    if !is_shown(&file.attrs) {
        file.items.clear();
    }
    file.items
}

fn declared(item: &Item) -> Option<&Ident> {
    let (visibility, attributes, name) = match item {
        Item::Const(it) => (&it.vis, &it.attrs, &it.ident),
        Item::Enum(it) => (&it.vis, &it.attrs, &it.ident),
        Item::Fn(it) => (&it.vis, &it.attrs, &it.sig.ident),
        Item::Mod(it) => (&it.vis, &it.attrs, &it.ident),
        Item::Static(it) => (&it.vis, &it.attrs, &it.ident),
        Item::Struct(it) => (&it.vis, &it.attrs, &it.ident),
        Item::Trait(it) => (&it.vis, &it.attrs, &it.ident),
        Item::Type(it) => (&it.vis, &it.attrs, &it.ident),
        _ => return None,
    };
    is_public(visibility, attributes).then_some(name)
}

/// A type, with the fields, variants or methods that this item gives it.
fn members(item: &Item) -> Option<(&Ident, Vec<&Ident>)> {
    match item {
        Item::Struct(it) => {
            let fields = it
                .fields
                .iter()
                .filter(|field| is_public(&field.vis, &field.attrs));
            Some((
                declared(item)?,
                fields.flat_map(|field| &field.ident).collect(),
            ))
        }
        Item::Enum(it) => {
            let variants = it
                .variants
                .iter()
                .filter(|variant| is_shown(&variant.attrs));
            Some((
                declared(item)?,
                variants.map(|variant| &variant.ident).collect(),
            ))
        }
        Item::Trait(it) => {
            let names = it.items.iter().filter_map(|member| match member {
                TraitItem::Const(it) if is_shown(&it.attrs) => Some(&it.ident),
                TraitItem::Fn(it) if is_shown(&it.attrs) => Some(&it.sig.ident),
                TraitItem::Type(it) if is_shown(&it.attrs) => Some(&it.ident),
                _ => None,
            });
            Some((declared(item)?, names.collect()))
        }
        Item::Impl(it) if is_shown(&it.attrs) => {
            let Type::Path(owner) = &*it.self_ty else {
                return None;
            };
            let names = it.items.iter().filter_map(|member| match member {
                ImplItem::Const(it) if is_public(&it.vis, &it.attrs) => Some(&it.ident),
                ImplItem::Fn(it) if is_public(&it.vis, &it.attrs) => Some(&it.sig.ident),
                _ => None,
            });
            Some((&owner.path.segments.last()?.ident, names.collect()))
        }
        _ => None,
    }
}

fn imported(tree: &UseTree, parent: &str) -> Vec<(String, String)> {
    match tree {
        UseTree::Path(it) => imported(&it.tree, &it.ident.to_string()),
        UseTree::Name(it) => vec![(it.ident.to_string(), it.ident.to_string())],
        UseTree::Rename(it) => vec![(it.rename.to_string(), it.ident.to_string())],
        UseTree::Glob(_) => vec![("*".to_owned(), parent.to_owned())],
        UseTree::Group(it) => it
            .items
            .iter()
            .flat_map(|tree| imported(tree, parent))
            .collect(),
    }
}

impl Names {
    fn read(&mut self, path: &str, dir: &Path, items: &[Item]) {
        for item in items {
            if let Some((owner, names)) = members(item) {
                self.members
                    .entry(owner.to_string())
                    .or_default()
                    .extend(names.iter().map(ToString::to_string));
            }
            let exports = self.modules.entry(path.to_owned()).or_default();
            match item {
                Item::Use(it) if is_public(&it.vis, &it.attrs) => {
                    exports.extend(imported(&it.tree, ""));
                }
                Item::Mod(it) if is_shown(&it.attrs) => {
                    let inner = format!("{path}::{}", it.ident);
                    exports.extend(declared(item).map(|name| (name.to_string(), inner.clone())));
                    self.read_module(&inner, dir, it);
                }
                _ => {
                    exports.extend(declared(item).map(|name| (name.to_string(), name.to_string())));
                }
            }
        }
    }

    fn read_module(&mut self, path: &str, parent: &Path, module: &ItemMod) {
        let dir = parent.join(module.ident.to_string());
        let file = dir.with_extension("rs");
        match &module.content {
            Some((_, items)) => self.read(path, &dir, items),
            None if file.exists() => self.read(path, &dir, &parse(&file)),
            None => self.read(path, &dir, &parse(&dir.join("mod.rs"))),
        }
    }

    /// One line for each item that a module exports, with its members.
    fn lines(&self, module: &str, prefix: &str) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        for (name, original) in self.modules.get(module).into_iter().flatten() {
            if name == "*" {
                lines.insert(format!("{prefix}* {original}"));
                let is_source =
                    |path: &&String| *path != module && path.ends_with(&format!("::{original}"));
                lines.extend(
                    self.modules
                        .keys()
                        .filter(is_source)
                        .flat_map(|path| self.lines(path, prefix)),
                );
            } else {
                let members = self.members.get(original).into_iter().flatten();
                lines.insert(members.fold(format!("{prefix}{name}"), |line, member| {
                    line + " " + member
                }));
                lines.extend(self.lines(original, &format!("{prefix}{name}::")));
            }
        }
        lines
    }
}

fn surface(dir: &Path, items: &[Item]) -> BTreeSet<String> {
    let mut names = Names::default();
    names.read("crate", dir, items);
    names.lines("crate", "")
}

#[test]
fn only_reachable_items_are_public() {
    let source = "mod a { pub struct S { pub f: u8, g: u8 } impl S { pub fn m() {} pub(crate) fn n() {} } pub fn o() {} }
        mod b { pub enum E { V } }
        pub mod c { pub use crate::{a::S as T, b::*}; #[doc(hidden)] pub fn h() {} }";
    let found = surface(Path::new(""), &syn::parse_file(source).unwrap().items);
    assert_eq!(Vec::from_iter(found), ["c", "c::* b", "c::E V", "c::T f m"]);
}

#[test]
fn an_item_that_only_the_rustdoc_hides_is_public() {
    let source = "#[cfg_attr(doc, doc(hidden))] pub mod a { pub fn f() {} }";
    let found = surface(Path::new(""), &syn::parse_file(source).unwrap().items);
    assert_eq!(Vec::from_iter(found), ["a", "a::f"]);
}

#[test]
fn every_public_item_is_listed() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().unwrap();
    let folders = manifest["workspace"]["members"].as_array().unwrap().iter();
    let folders = folders.map(|folder| folder.as_str().unwrap());
    let mut differences = Vec::new();
    for folder in folders.filter(|folder| !folder.contains("tests")) {
        let dir = tests.join("..").join(folder).join("src");
        let found = surface(&dir, &parse(&dir.join("lib.rs")));
        let file = tests.join(format!("compat/surface/{}.txt", folder.replace('/', "-")));
        if std::env::var_os("UPDATE_SURFACE").is_some() {
            fs::write(&file, Vec::from_iter(found.clone()).join("\n") + "\n").unwrap();
        }
        let listed = fs::read_to_string(file).unwrap_or_default();
        let listed: BTreeSet<_> = listed.trim().lines().map(str::to_owned).collect();
        differences.extend(
            listed
                .difference(&found)
                .map(|line| format!("- {folder}: {line}")),
        );
        differences.extend(
            found
                .difference(&listed)
                .map(|line| format!("+ {folder}: {line}")),
        );
    }
    assert!(
        differences.is_empty(),
        "{}\nKeep a new item private, or list it with UPDATE_SURFACE=1.",
        differences.join("\n")
    );
}
