//! Writes a whole file from sorted keys in one pass.
//!
//! Pages are filled from left to right. A full page is written out and its first key is added to
//! its parent, so only one page per level is in memory. The meta pages are written last, so an
//! incomplete file is invalid.

use kvraft_base::{DiskError, DiskFile};

use super::layout::{
    BUCKET_SIZE, ELEMENT_IS_BUCKET, ELEMENT_SIZE, FLAG_BRANCH, FLAG_FREE_LIST, FLAG_LEAF,
    FLAG_META, HEADER_SIZE, Header, Meta,
};

/// The page size of most machines. Machines with another page size can still read the file.
const PAGE_SIZE: usize = 4096;
/// The size of the two meta pages at the start of a file that [`BoltWriter`] writes.
pub(crate) const META_SIZE_BYTES: u64 = 2 * PAGE_SIZE as u64;
/// Amount of data to buffer before each write. It fits into the CPU's cache.
const BUFFER_SIZE_BYTES: usize = 256 << 10;
/// A bucket up to this size is stored inline in its parent leaf.
const INLINE_SIZE_BYTES_MAX: usize = PAGE_SIZE / 4;
/// The minimum number of children per branch page. bbolt panics when it deletes a key from a page
/// that has no sibling.
const CHILDREN_MIN: usize = 2;

/// Writes a new bbolt file.
pub struct BoltWriter<'f> {
    pages: Pages<'f>,
    root: Tree,
    /// The current bucket, to which keys are added.
    open: Option<(Vec<u8>, Tree)>,
}

impl<'f> BoltWriter<'f> {
    /// Starts writing to `file`, which must be empty.
    #[must_use]
    pub fn new(file: &'f dyn DiskFile) -> Self {
        Self::with_sink(|offset, bytes| file.write_at(offset, bytes))
    }

    /// Creates a writer that passes the file to `sink` in pieces, each with its offset. The data
    /// pages come first, in order and without gaps from offset [`META_SIZE_BYTES`]. The meta pages
    /// at the start of the file come last.
    pub(crate) fn with_sink(sink: impl FnMut(u64, &[u8]) -> Result<(), DiskError> + 'f) -> Self {
        let sink = Box::new(sink);
        let pages = Pages { sink, is_measuring: false, buffer: Vec::new(), written: 2, next: 2 };
        Self { pages, root: Tree::default(), open: None }
    }

    /// Creates a writer that only computes the file's size, and appends its meta pages to
    /// `meta_pages`. Neither depends on the bytes of any value.
    pub(crate) fn measuring(meta_pages: &'f mut Vec<u8>) -> Self {
        let mut writer = Self::with_sink(|_, page| {
            meta_pages.extend_from_slice(page);
            Ok(())
        });
        writer.pages.is_measuring = true;
        writer
    }

    /// Finishes the current bucket and starts a new one.
    ///
    /// # Errors
    /// When the disk fails.
    ///
    /// # Panics
    /// When the name does not sort after the previous bucket's.
    pub fn bucket(&mut self, name: &str) -> Result<(), DiskError> {
        self.close()?;
        self.open = Some((name.as_bytes().to_vec(), Tree::default()));
        Ok(())
    }

    /// Adds a key to the current bucket.
    ///
    /// # Errors
    /// When the disk fails.
    ///
    /// # Panics
    /// When there is no bucket, or the key is empty or does not sort after the previous one.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), DiskError> {
        let (_, tree) = self.open.as_mut().expect("a bucket must be started before its keys");
        tree.put(&mut self.pages, key, value, value.len(), 0)
    }

    /// As [`Self::put`], for a [measuring](Self::measuring) writer and a value of this size.
    pub(crate) fn put_size(&mut self, key: &[u8], size: usize) -> Result<(), DiskError> {
        assert!(self.pages.is_measuring, "a file needs the bytes of its values");
        let (_, tree) = self.open.as_mut().expect("a bucket must be started before its keys");
        tree.put(&mut self.pages, key, &[], size, 0)
    }

    /// Completes the file, which is not synced yet, and returns its size.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn finish(mut self) -> Result<u64, DiskError> {
        self.close()?;
        let root = self.root.finish(&mut self.pages)?;
        let free_list = self.pages.next;
        self.pages.add(FLAG_FREE_LIST, &Node::default())?;
        self.pages.flush()?;
        let end = self.pages.next;
        let page_size = u32::try_from(PAGE_SIZE).expect("the page size fits in u32");
        for id in [0, 1] {
            let mut page = Vec::with_capacity(PAGE_SIZE);
            Header { id, flags: FLAG_META, count: 0, overflow: 0 }.encode(&mut page);
            Meta { page_size, root, free_list, end, transaction: id }.encode(&mut page);
            page.resize(PAGE_SIZE, 0);
            (self.pages.sink)(offset(id), &page)?;
        }
        Ok(offset(end))
    }

    fn close(&mut self) -> Result<(), DiskError> {
        let Some((name, tree)) = self.open.take() else { return Ok(()) };
        let mut value = Vec::new();
        match tree.inline() {
            Some(page) => {
                value.resize(BUCKET_SIZE, 0);
                value.extend(page);
            }
            None => {
                value.extend(tree.finish(&mut self.pages)?.to_le_bytes());
                value.resize(BUCKET_SIZE, 0);
            }
        }
        self.root.put(&mut self.pages, &name, &value, value.len(), ELEMENT_IS_BUCKET)
    }
}

fn offset(page: u64) -> u64 {
    page * PAGE_SIZE as u64
}

type WriteAt<'f> = dyn FnMut(u64, &[u8]) -> Result<(), DiskError> + 'f;

/// Writes the file's pages sequentially.
struct Pages<'f> {
    sink: Box<WriteAt<'f>>,
    /// Whether pages are only counted, so that `buffer` stays empty.
    is_measuring: bool,
    buffer: Vec<u8>,
    /// Number of the first page in the buffer.
    written: u64,
    next: u64,
}

impl Pages<'_> {
    /// Appends a page and returns its number.
    fn add(&mut self, flags: u16, node: &Node) -> Result<u64, DiskError> {
        let id = self.next;
        let used = (HEADER_SIZE + node.size()).div_ceil(PAGE_SIZE);
        self.next += used as u64;
        if self.is_measuring {
            return Ok(id);
        }
        header(id, flags, node.elements.len(), used - 1).encode(&mut self.buffer);
        node.encode(&mut self.buffer);
        self.buffer.resize(self.buffer.len().next_multiple_of(PAGE_SIZE), 0);
        if self.buffer.len() >= BUFFER_SIZE_BYTES {
            self.flush()?;
        }
        Ok(id)
    }

    fn flush(&mut self) -> Result<(), DiskError> {
        (self.sink)(offset(self.written), &self.buffer)?;
        self.buffer.clear();
        self.written = self.next;
        Ok(())
    }
}

fn header(id: u64, flags: u16, count: usize, overflow: usize) -> Header {
    Header {
        id,
        flags,
        count: u16::try_from(count).expect("a page has room for a few hundred elements"),
        overflow: u32::try_from(overflow).expect("a value is smaller than 4 GiB"),
    }
}

/// A tree under construction. It holds only the unfinished, rightmost page of each level, from the
/// leaf up.
#[derive(Debug, Default)]
struct Tree {
    leaf: Node,
    branches: Vec<Node>,
    last_key: Vec<u8>,
}

impl Tree {
    /// Adds a key whose value has `size` bytes. A measuring writer may leave `value` empty.
    fn put(
        &mut self,
        pages: &mut Pages<'_>,
        key: &[u8],
        value: &[u8],
        size: usize,
        flags: u32,
    ) -> Result<(), DiskError> {
        assert!(self.last_key.as_slice() < key, "keys must be ascending and non-empty");
        self.last_key.clear();
        self.last_key.extend(key);
        if !self.leaf.is_empty() && !self.leaf.has_room(key.len() + size) {
            let id = pages.add(FLAG_LEAF, &self.leaf)?;
            let first_key = std::mem::take(&mut self.leaf.first_key);
            self.leaf.clear();
            self.add_child(pages, 0, &first_key, id)?;
        }
        let value_size = u32::try_from(size).expect("a value is smaller than 4 GiB");
        self.leaf.push(key, value, Kind::Leaf { flags, value_size });
        self.leaf.omitted_bytes += size - value.len();
        Ok(())
    }

    fn add_child(
        &mut self,
        pages: &mut Pages<'_>,
        level: usize,
        key: &[u8],
        child: u64,
    ) -> Result<(), DiskError> {
        if self.branches.len() == level {
            self.branches.push(Node::default());
        }
        let node = &mut self.branches[level];
        if node.elements.len() > CHILDREN_MIN && !node.has_room(key.len()) {
            // Move the last child to the next page, so that the new child is not alone there.
            let (last_key, last) = node.pop_child();
            let full = std::mem::take(node);
            node.push(&last_key, &[], Kind::Branch { child: last });
            node.push(key, &[], Kind::Branch { child });
            let id = pages.add(FLAG_BRANCH, &full)?;
            return self.add_child(pages, level + 1, &full.first_key, id);
        }
        node.push(key, &[], Kind::Branch { child });
        Ok(())
    }

    /// Encodes the tree as an inline page, if it is a single small leaf.
    fn inline(&self) -> Option<Vec<u8>> {
        let size = HEADER_SIZE + self.leaf.size();
        if !self.branches.is_empty() || size > INLINE_SIZE_BYTES_MAX {
            return None;
        }
        let mut page = Vec::new();
        header(0, FLAG_LEAF, self.leaf.elements.len(), 0).encode(&mut page);
        self.leaf.encode(&mut page);
        Some(page)
    }

    /// Writes the remaining pages and returns the root's page number.
    fn finish(mut self, pages: &mut Pages<'_>) -> Result<u64, DiskError> {
        let leaf = std::mem::take(&mut self.leaf);
        let mut id = pages.add(FLAG_LEAF, &leaf)?;
        let mut first_key = leaf.first_key;
        let mut level = 0;
        while level < self.branches.len() {
            self.add_child(pages, level, &first_key, id)?;
            let node = std::mem::take(&mut self.branches[level]);
            id = pages.add(FLAG_BRANCH, &node)?;
            first_key = node.first_key;
            level += 1;
        }
        Ok(id)
    }
}

/// A page under construction.
#[derive(Debug, Default)]
struct Node {
    elements: Vec<Element>,
    /// Keys and values.
    data: Vec<u8>,
    /// The size of the values that a measuring writer has left out of `data`.
    omitted_bytes: usize,
    first_key: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct Element {
    /// Offset of the key in the node's `data`.
    begin: usize,
    key_size: u32,
    kind: Kind,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Leaf { flags: u32, value_size: u32 },
    Branch { child: u64 },
}

impl Node {
    fn is_empty(&self) -> bool {
        self.elements.is_empty()
    }

    fn size(&self) -> usize {
        ELEMENT_SIZE * self.elements.len() + self.data.len() + self.omitted_bytes
    }

    /// Removes all elements, and keeps the buffers.
    fn clear(&mut self) {
        self.elements.clear();
        self.data.clear();
        self.omitted_bytes = 0;
    }

    fn has_room(&self, size: usize) -> bool {
        HEADER_SIZE + self.size() + ELEMENT_SIZE + size <= PAGE_SIZE
    }

    fn push(&mut self, key: &[u8], value: &[u8], kind: Kind) {
        if self.is_empty() {
            self.first_key = key.to_vec();
        }
        let key_size = u32::try_from(key.len()).expect("a key is smaller than 4 GiB");
        self.elements.push(Element { begin: self.data.len(), key_size, kind });
        self.data.extend(key);
        self.data.extend(value);
    }

    /// Removes and returns the last child of a branch.
    fn pop_child(&mut self) -> (Vec<u8>, u64) {
        let last = self.elements.pop().expect("a full branch has children");
        let Kind::Branch { child } = last.kind else { unreachable!("leaves have no children") };
        (self.data.split_off(last.begin), child)
    }

    /// Appends the page, without its header, to `body`.
    fn encode(&self, body: &mut Vec<u8>) {
        for (number, element) in self.elements.iter().enumerate() {
            let position = ELEMENT_SIZE * (self.elements.len() - number) + element.begin;
            let position = u32::try_from(position).expect("a page is smaller than 4 GiB");
            match element.kind {
                Kind::Leaf { flags, value_size } => {
                    for field in [flags, position, element.key_size, value_size] {
                        body.extend(field.to_le_bytes());
                    }
                }
                Kind::Branch { child } => {
                    body.extend(position.to_le_bytes());
                    body.extend(element.key_size.to_le_bytes());
                    body.extend(child.to_le_bytes());
                }
            }
        }
        body.extend(&self.data);
        body.resize(body.len() + self.omitted_bytes, 0);
    }
}
