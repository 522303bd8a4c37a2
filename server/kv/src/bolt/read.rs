//! Reads an untrusted file of bbolt, the B+tree database that etcd uses. Every length, page id and tree depth is validated.
//! The restore of an etcd snapshot calls this module.
//!
//! An intact file yields each row exactly once. A damaged file yields an error: reading always terminates, and holds only a few
//! pages in memory.
//!
//! A file holds *buckets*, which are named trees of rows. Its first two pages are *meta pages*, and the newer of them points to the
//! root. A page begins with a header: its id (offset 0), kind (8), number of elements (10) and number of overflow pages (12).

use std::io::{self, Read, Seek, SeekFrom};

use super::{
    BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, KIND_BRANCH, KIND_LEAF, MAGIC,
    META_BYTES, VERSION, damaged, fnv1a,
};
use crate::rows::{u16_at, u32_at, u64_at};

/// The range of valid page sizes.
const PAGE_BYTES: std::ops::RangeInclusive<u64> = 1 << 10..=1 << 20;
/// The maximum size of a leaf with its overflow pages. bbolt puts at most four long values into one leaf.
const MAX_LEAF_BYTES: u64 = 256 << 20;
const MAX_BRANCH_BYTES: u64 = 1 << 20;
/// The maximum number of pages from the root to a leaf. A tree of this depth would not fit on any disk.
const MAX_DEPTH: usize = 32;

/// A bbolt file that is open for reading.
pub(crate) struct Database<F> {
    file: F,
    page_bytes: u64,
    pages: u64,
    /// The root page of the root bucket, which lists all other buckets.
    root: u64,
}

/// The decoded content of a meta page.
struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl Meta {
    fn decode(page: &[u8]) -> Option<Self> {
        let content = page.get(HEADER_BYTES..HEADER_BYTES + META_BYTES)?;
        // The checksum covers all earlier fields. The offsets below follow the layout in the parent module's comment.
        let sum = u64_at(content, META_BYTES - 8)?;
        let is_valid = u32_at(content, 0)? == MAGIC
            && u32_at(content, 4)? == VERSION
            && sum == fnv1a(&content[..META_BYTES - 8]);
        let page_bytes = u64::from(u32_at(content, 8)?);
        let is_valid_size = PAGE_BYTES.contains(&page_bytes) && page_bytes.is_power_of_two();
        (is_valid && is_valid_size).then_some(Self {
            page_bytes,
            root: u64_at(content, 16)?,
            pages: u64_at(content, 40)?,
            transaction: u64_at(content, 48)?,
        })
    }
}

impl<F: Read + Seek> Database<F> {
    /// Opens a file whose length is `bytes`, and reads its current meta page.
    pub fn open(mut file: F, bytes: u64) -> io::Result<Self> {
        let mut newest: Option<Meta> = None;
        let mut offset = 0;
        // The first meta page is at offset 0, and the second is one page into the file. The page size is not known yet, so each valid
        // size is tried as an offset: 0, 1 KiB, 2 KiB, 4 KiB and so on.
        while offset <= *PAGE_BYTES.end() && offset < bytes {
            let mut page = Vec::new();
            file.seek(SeekFrom::Start(offset))?;
            let length = (HEADER_BYTES + META_BYTES) as u64;
            file.by_ref().take(length).read_to_end(&mut page)?;
            // A meta page counts only if its offset agrees with the page size that it states.
            let meta = Meta::decode(&page).filter(|meta| [0, meta.page_bytes].contains(&offset));
            let is_newer = |meta: &Meta| {
                let newest = newest.as_ref();
                newest.is_none_or(|newest| newest.transaction < meta.transaction)
            };
            newest = meta.filter(is_newer).or(newest);
            offset = (2 * offset).max(*PAGE_BYTES.start());
        }
        let meta = newest.ok_or_else(|| damaged("it does not begin as one"))?;
        if meta.pages > bytes / meta.page_bytes {
            return Err(damaged("it is cut short"));
        }
        Ok(Self {
            file,
            page_bytes: meta.page_bytes,
            pages: meta.pages,
            root: meta.root,
        })
    }

    /// Returns the rows of a bucket, or `None` if it does not exist.
    pub fn bucket(&mut self, name: &str) -> io::Result<Option<Rows<'_, F>>> {
        let root = self.root;
        let mut buckets = Rows::new(self);
        buckets.descend_to(root)?;
        let mut found = None;
        while let Some(row) = buckets.next_element()? {
            if row.key == name.as_bytes() && row.flags & IS_BUCKET != 0 {
                found = Some(row.value.to_vec());
                break;
            }
        }
        let Some(bucket) = found else {
            return Ok(None);
        };
        let root = u64_at(&bucket, 0).ok_or_else(|| damaged("a bucket is too short"))?;
        let mut rows = Rows::new(self);
        // The root page id 0 marks an inline bucket, whose only page follows the bucket's header.
        if root == 0 {
            let page = bucket.get(BUCKET_BYTES..).unwrap_or_default();
            rows.push(Page::new(page.to_vec())?)?;
        } else {
            rows.descend_to(root)?;
        }
        Ok(Some(rows))
    }

    /// Reads and validates a page with its overflow pages.
    fn page(&mut self, id: u64) -> io::Result<Page> {
        // Pages 0 and 1 are the meta pages.
        if !(2..self.pages).contains(&id) {
            return Err(damaged("a page is not there"));
        }
        self.file.seek(SeekFrom::Start(id * self.page_bytes))?;
        let mut bytes = vec![0; HEADER_BYTES];
        self.file.read_exact(&mut bytes)?;
        let pages = 1 + u64::from(u32_at(&bytes, 12).unwrap_or_default());
        let max_bytes = match u16_at(&bytes, 8) {
            Some(KIND_LEAF) => MAX_LEAF_BYTES,
            _ => MAX_BRANCH_BYTES,
        };
        // The page must carry its own id, end within the file, and respect the size limit of its kind.
        if u64_at(&bytes, 0) != Some(id)
            || pages > self.pages - id
            || pages * self.page_bytes > max_bytes
        {
            return Err(damaged("a page is not what it should be"));
        }
        let body_bytes = pages * self.page_bytes - HEADER_BYTES as u64;
        self.file
            .by_ref()
            .take(body_bytes)
            .read_to_end(&mut bytes)?;
        Page::new(bytes)
    }
}

/// A cursor over the rows of a bucket, in key order.
pub(crate) struct Rows<'a, F> {
    file: &'a mut Database<F>,
    /// The pages from the root to the current one, each with the position of its next element.
    path: Vec<(Page, usize)>,
    /// The number of pages, overflow pages included, that may still be read. A valid tree contains each page only once, so this
    /// limit ends a cycle of pages.
    pages_left: u64,
    /// The last key that was returned, for checking the order.
    previous_key: Vec<u8>,
}

impl<'a, F: Read + Seek> Rows<'a, F> {
    fn new(file: &'a mut Database<F>) -> Self {
        let pages_left = file.pages;
        Self {
            file,
            path: Vec::new(),
            pages_left,
            previous_key: Vec::new(),
        }
    }

    /// Returns the next key and its value, or `None` at the end.
    pub fn next(&mut self) -> io::Result<Option<(&[u8], &[u8])>> {
        let element = self.next_element()?;
        Ok(element.map(|element| (element.key, element.value)))
    }

    /// Returns the last key, if there is one.
    pub fn last_key(mut self) -> io::Result<Option<Vec<u8>>> {
        while let Some((page, _)) = self.path.last() {
            let Some(last) = page.count.checked_sub(1) else {
                return Ok(None);
            };
            if !page.is_branch {
                return Ok(Some(page.leaf(last)?.key.to_vec()));
            }
            let child = page.child(last)?;
            self.descend_to(child)?;
        }
        Ok(None)
    }

    /// Advances to the next leaf element in key order, and checks that order. Returns `None` at the end.
    fn next_element(&mut self) -> io::Result<Option<Leaf<'_>>> {
        loop {
            let Some((page, next)) = self.path.last_mut() else {
                return Ok(None);
            };
            if *next == page.count {
                self.path.pop();
                continue;
            }
            *next += 1;
            if !page.is_branch {
                break;
            }
            let child = page.child(*next - 1)?;
            self.descend_to(child)?;
        }
        let (page, next) = self.path.last().expect("it was there");
        let leaf = page.leaf(next - 1)?;
        if leaf.key <= self.previous_key.as_slice() {
            return Err(damaged("keys are not in order"));
        }
        self.previous_key.clear();
        self.previous_key.extend_from_slice(leaf.key);
        Ok(Some(leaf))
    }

    /// Reads a page, and makes it the current one.
    fn descend_to(&mut self, id: u64) -> io::Result<()> {
        let page = self.file.page(id)?;
        self.push(page)
    }

    /// Makes a page the current one. Fails if the tree is too deep, or has more pages than the file.
    fn push(&mut self, page: Page) -> io::Result<()> {
        let pages = (page.bytes.len() as u64).div_ceil(self.file.page_bytes);
        let pages_left = self.pages_left.checked_sub(pages);
        self.pages_left = pages_left.ok_or_else(|| damaged("a page is in it twice"))?;
        if self.path.len() == MAX_DEPTH {
            return Err(damaged("a tree is too deep"));
        }
        self.path.push((page, 0));
        Ok(())
    }
}

/// A page and its overflow pages.
struct Page {
    bytes: Vec<u8>,
    is_branch: bool,
    /// The number of elements.
    count: usize,
}

/// An element of a leaf.
struct Leaf<'a> {
    flags: u32,
    key: &'a [u8],
    value: &'a [u8],
}

impl Page {
    fn new(bytes: Vec<u8>) -> io::Result<Self> {
        let is_branch = match u16_at(&bytes, 8) {
            Some(KIND_BRANCH) => true,
            Some(KIND_LEAF) => false,
            _ => return Err(damaged("a page is neither branch nor leaf")),
        };
        let count = usize::from(u16_at(&bytes, 10).unwrap_or_default());
        Ok(Self {
            bytes,
            is_branch,
            count,
        })
    }

    /// Returns the id of the child page of a branch element.
    fn child(&self, at: usize) -> io::Result<u64> {
        let child = u64_at(&self.bytes, HEADER_BYTES + at * ELEMENT_BYTES + 8);
        child.ok_or_else(|| damaged("a page is too short"))
    }

    /// Decodes a leaf element. Its four `u32` fields are the flags, the key's offset from the element, the key's length and the
    /// value's length.
    fn leaf(&self, at: usize) -> io::Result<Leaf<'_>> {
        let start = HEADER_BYTES + at * ELEMENT_BYTES;
        let read = || {
            let number = |offset| usize::try_from(u32_at(&self.bytes, start + offset)?).ok();
            let data = self.bytes.get(start.checked_add(number(4)?)?..)?;
            let (key, data) = data.split_at_checked(number(8)?)?;
            let value = data.get(..number(12)?)?;
            let flags = u32_at(&self.bytes, start)?;
            Some(Leaf { flags, key, value })
        };
        read().ok_or_else(|| damaged("a row is longer than its page"))
    }
}
