//! Writes a new file of bbolt (etcd's B+ tree database) sequentially, so that it can be streamed while it is produced.
//!
//! The backup code uses it to write etcd snapshots. A file holds *buckets*, which are named trees of rows.
//!
//! The file begins with two *meta pages*, which point to the root page. The root is written last, so its id must be known in advance.
//! Writing therefore takes two passes over the buckets: [`measure`] counts the pages, and [`write`] writes them. Each pass holds one page
//! for each level of a tree in memory.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::mem;

use super::{
    ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, KIND_BRANCH, KIND_FREE, KIND_LEAF, KIND_META, MAGIC,
    VERSION, fnv1a,
};

/// The page size, which is etcd's on most machines.
pub(super) const PAGE_BYTES: usize = 4096;
/// The id of the first data page. Two meta pages and the free list precede it.
const FIRST_PAGE: u64 = 3;
/// The minimum number of children of a branch other than the root. bbolt relies on it when it deletes.
const MIN_CHILDREN: usize = 2;

/// The facts about a file that must be known before its first byte is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Layout {
    /// The root page of the root bucket, which lists all other buckets.
    root: u64,
    pages: u64,
}

impl Layout {
    /// Returns the length of the file in bytes.
    pub fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// Computes the layout of a file with the buckets that `fill` adds. `sink` receives their pages, and may abort with an error.
pub(crate) fn measure(
    sink: &mut dyn Write,
    fill: impl FnOnce(&mut Buckets<'_>) -> io::Result<()>,
) -> io::Result<Layout> {
    let mut buckets = Buckets::new(sink);
    fill(&mut buckets)?;
    buckets.finish()
}

/// Writes a file. `fill` must add exactly the same rows as it did for [`measure`].
pub(crate) fn write(
    out: &mut dyn Write,
    layout: Layout,
    fill: impl FnOnce(&mut Buckets<'_>) -> io::Result<()>,
) -> io::Result<()> {
    // A file has two meta pages. The id of each is also its transaction number.
    for transaction in 0..2 {
        out.write_all(&meta_page(layout, transaction))?;
    }
    // The third page is the list of free pages, which is empty.
    let mut free = page_header(FIRST_PAGE - 1, KIND_FREE, 0, 0).to_vec();
    free.resize(PAGE_BYTES, 0);
    out.write_all(&free)?;
    let mut buckets = Buckets::new(out);
    fill(&mut buckets)?;
    assert_eq!(buckets.finish()?, layout, "the file is as it was measured");
    Ok(())
}

fn meta_page(layout: Layout, transaction: u64) -> Vec<u8> {
    let mut page = page_header(transaction, KIND_META, 0, 0).to_vec();
    let page_bytes = u32::try_from(PAGE_BYTES).expect("the page size fits in 32 bits");
    // The zero is the flags field.
    for number in [MAGIC, VERSION, page_bytes, 0] {
        page.extend(number.to_le_bytes());
    }
    // The fields are the root bucket's page and sequence number, the free list's page, the page count, and the transaction id.
    for number in [layout.root, 0, FIRST_PAGE - 1, layout.pages, transaction] {
        page.extend(number.to_le_bytes());
    }
    let sum = fnv1a(&page[HEADER_BYTES..]);
    page.extend(sum.to_le_bytes());
    page.resize(PAGE_BYTES, 0);
    page
}

/// Encodes a page header. `overflow` is the number of further pages that an oversized page occupies.
fn page_header(id: u64, kind: u16, elements: u16, overflow: u32) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&id.to_le_bytes());
    header[8..10].copy_from_slice(&kind.to_le_bytes());
    header[10..12].copy_from_slice(&elements.to_le_bytes());
    header[12..].copy_from_slice(&overflow.to_le_bytes());
    header
}

/// The buckets of a file that is being written.
pub(crate) struct Buckets<'a> {
    out: &'a mut dyn Write,
    /// The id of the next page.
    next: u64,
    /// The root page of each finished bucket, by name.
    roots: BTreeMap<&'static str, u64>,
}

impl<'a> Buckets<'a> {
    fn new(out: &'a mut dyn Write) -> Self {
        Self {
            out,
            next: FIRST_PAGE,
            roots: BTreeMap::new(),
        }
    }

    /// Adds a bucket with the rows that `fill` inserts.
    pub fn add(
        &mut self,
        name: &'static str,
        fill: impl FnOnce(&mut Tree<'_, 'a>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut tree = Tree::new(self);
        fill(&mut tree)?;
        let root = tree.finish()?;
        self.roots.insert(name, root);
        Ok(())
    }

    /// Writes the root bucket, which lists all other buckets, and returns the file's layout.
    fn finish(mut self) -> io::Result<Layout> {
        let roots = mem::take(&mut self.roots);
        let mut tree = Tree::new(&mut self);
        for (name, root) in roots {
            // A bucket's value is its root page and its sequence number, which is unused.
            let bucket = [root, 0].map(u64::to_le_bytes).concat();
            tree.put_element(IS_BUCKET, name.as_bytes(), &bucket)?;
        }
        let root = tree.finish()?;
        Ok(Layout {
            root,
            pages: self.next,
        })
    }

    /// Writes a page, and returns its id.
    fn put(&mut self, page: &Page) -> io::Result<u64> {
        let id = self.next;
        let pages = page.bytes().div_ceil(PAGE_BYTES);
        let overflow =
            u32::try_from(pages - 1).expect("a page spans fewer than 2^32 overflow pages");
        let count =
            u16::try_from(page.elements.len()).expect("a page has fewer than 2^16 elements");
        self.out
            .write_all(&page_header(id, page.kind, count, overflow))?;
        self.out.write_all(&page.element_headers())?;
        self.out.write_all(&page.data)?;
        let padding = pages * PAGE_BYTES - page.bytes();
        self.out.write_all(&[0; PAGE_BYTES][..padding])?;
        self.next += pages as u64;
        Ok(id)
    }
}

/// The B+ tree of a bucket that is being written.
pub(crate) struct Tree<'b, 'a> {
    file: &'b mut Buckets<'a>,
    /// The unfinished page of each level, from the leaf up.
    levels: Vec<Page>,
}

impl<'b, 'a> Tree<'b, 'a> {
    fn new(file: &'b mut Buckets<'a>) -> Self {
        Self {
            file,
            levels: vec![Page::new(KIND_LEAF)],
        }
    }

    /// Adds a row. Its key must not be empty, and must be greater than all earlier keys.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.put_element(0, key, value)
    }

    fn put_element(&mut self, flags: u32, key: &[u8], value: &[u8]) -> io::Result<()> {
        let leaf = &mut self.levels[0];
        let needed = ELEMENT_BYTES + key.len() + value.len();
        if !leaf.elements.is_empty() && leaf.bytes() + needed > PAGE_BYTES {
            let full = mem::replace(leaf, Page::new(KIND_LEAF));
            self.write_full_page(0, &full)?;
        }
        self.levels[0].push(ElementKind::Leaf(flags), key, value);
        Ok(())
    }

    /// Writes a finished page of `level` (0 for a leaf), and adds it to its parent. Repeats this for each ancestor that becomes full.
    fn write_full_page(&mut self, mut level: usize, full: &Page) -> io::Result<()> {
        let mut id = self.file.put(full)?;
        let mut key = full.first_key().to_vec();
        loop {
            level += 1;
            if level == self.levels.len() {
                self.levels.push(Page::new(KIND_BRANCH));
            }
            let branch = &mut self.levels[level];
            branch.push(ElementKind::Branch(id), &key, &[]);
            let Some(full) = branch.take_full() else {
                return Ok(());
            };
            id = self.file.put(&full)?;
            key = full.first_key().to_vec();
        }
    }

    /// Writes the unfinished pages, and returns the id of the root page.
    fn finish(mut self) -> io::Result<u64> {
        let mut level = 0;
        loop {
            let last = mem::replace(&mut self.levels[level], Page::new(KIND_BRANCH));
            if level + 1 == self.levels.len() {
                return self.file.put(&last);
            }
            self.write_full_page(level, &last)?;
            level += 1;
        }
    }
}

/// A page that is being filled.
struct Page {
    kind: u16,
    elements: Vec<Element>,
    /// The keys and values of the elements.
    data: Vec<u8>,
}

struct Element {
    kind: ElementKind,
    key_bytes: usize,
    value_bytes: usize,
}

/// The field of an element that depends on the kind of its page.
enum ElementKind {
    /// The id of the child page.
    Branch(u64),
    /// The flags.
    Leaf(u32),
}

impl Page {
    fn new(kind: u16) -> Self {
        Self {
            kind,
            elements: Vec::new(),
            data: Vec::new(),
        }
    }

    fn bytes(&self) -> usize {
        HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len()
    }

    fn push(&mut self, kind: ElementKind, key: &[u8], value: &[u8]) {
        self.elements.push(Element {
            kind,
            key_bytes: key.len(),
            value_bytes: value.len(),
        });
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    fn first_key(&self) -> &[u8] {
        let first = self.elements.first();
        &self.data[..first.map_or(0, |first| first.key_bytes)]
    }

    /// Splits a branch that no longer fits into one page, and returns the first part. Returns `None` if the branch still fits, or has too
    /// few children to split. The last [`MIN_CHILDREN`] children stay, so that the last page of the level has that minimum too.
    fn take_full(&mut self) -> Option<Self> {
        let split_at = self.elements.len().checked_sub(MIN_CHILDREN)?;
        if self.bytes() <= PAGE_BYTES || split_at < MIN_CHILDREN {
            return None;
        }
        let rest = self.elements.split_off(split_at);
        let rest_bytes: usize = rest.iter().map(|child| child.key_bytes).sum();
        let data = self.data.split_off(self.data.len() - rest_bytes);
        let rest = Self {
            kind: self.kind,
            elements: rest,
            data,
        };
        Some(mem::replace(self, rest))
    }

    /// Encodes the element headers.
    fn element_headers(&self) -> Vec<u8> {
        let to_u32 = |length: usize| u32::try_from(length).expect("a page is smaller than 4 GiB");
        let mut bytes = Vec::with_capacity(self.elements.len() * ELEMENT_BYTES);
        let mut offset = self.elements.len() * ELEMENT_BYTES;
        for element in &self.elements {
            // An element stores the position of its key relative to its own header.
            let distance = to_u32(offset - bytes.len()).to_le_bytes();
            let key_bytes = to_u32(element.key_bytes).to_le_bytes();
            match element.kind {
                ElementKind::Branch(id) => {
                    bytes.extend([distance, key_bytes].concat());
                    bytes.extend(id.to_le_bytes());
                }
                ElementKind::Leaf(flags) => {
                    let value_bytes = to_u32(element.value_bytes).to_le_bytes();
                    let flags = flags.to_le_bytes();
                    bytes.extend([flags, distance, key_bytes, value_bytes].concat());
                }
            }
            offset += element.key_bytes + element.value_bytes;
        }
        bytes
    }
}
