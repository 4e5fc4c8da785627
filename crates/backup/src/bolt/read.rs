//! Reads a file by descending its trees from the meta page.
//!
//! Any number in a page may be corrupt, so each is validated before use. A traversal always
//! terminates, because it may not visit more pages than the file has.

use std::{collections::BTreeMap, ops::ControlFlow};

use kvraft_base::DiskFile;

use super::{
    BoltError,
    layout::{
        BUCKET_SIZE, ELEMENT_IS_BUCKET, ELEMENT_SIZE, FLAG_BRANCH, FLAG_LEAF, FLAG_META,
        HEADER_SIZE, Header, META_SIZE, Meta, VALUE_SIZE_BYTES_MAX, u32_at, u64_at,
    },
};

/// Maximum tree depth. A valid tree of this depth would not fit on any disk.
const DEPTH_MAX: usize = 32;
/// Maximum size of a branch page. Its elements are keys, which the format limits to 32 KiB.
const BRANCH_SIZE_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of buckets. etcd has eleven.
const BUCKET_COUNT_MAX: usize = 1024;
/// Valid page sizes: at least 1 KiB, and at most 64 KiB, the largest that machines use.
const PAGE_SIZES: std::ops::RangeInclusive<u32> = 1024..=1 << 16;
/// A page within this distance after the previous one is left to the system's read-ahead. Also the
/// limit of one prefetch.
const READ_AHEAD_BYTES: u64 = 128 << 10;

/// A key and its value.
pub type Row = (Vec<u8>, Vec<u8>);

type RowRef<'a> = (&'a [u8], &'a [u8]);

/// Called with each key and value; breaks to stop early.
type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// An open file. It must not change while it is read.
#[derive(Debug)]
pub struct Bolt<'f> {
    file: &'f dyn DiskFile,
    page_size: u64,
    /// The first page that is not in use.
    end: u64,
    /// The id of the last committed transaction.
    transaction: u64,
    buckets: BTreeMap<Vec<u8>, Bucket>,
}

/// The location of a bucket's keys.
#[derive(Clone, Debug)]
pub struct Bucket(BucketRoot);

#[derive(Clone, Debug)]
enum BucketRoot {
    /// The root page of the bucket's tree.
    Root(u64),
    /// A page stored inline in its parent leaf.
    Inline(Page),
}

#[derive(Clone, Debug)]
struct Page {
    header: Header,
    /// The page's bytes, including the header.
    bytes: Vec<u8>,
    /// The page number. For an inline page, that of the containing page.
    id: u64,
    offset: u64,
}

struct Element<'a> {
    is_bucket: bool,
    key: &'a [u8],
    value: &'a [u8],
}

impl<'f> Bolt<'f> {
    /// Opens a file and reads its list of buckets.
    ///
    /// # Errors
    /// [`BoltError`].
    pub fn open(file: &'f dyn DiskFile) -> Result<Self, BoltError> {
        let size = file.size()?;
        let meta = find_meta(file, size)?;
        let page_size = u64::from(meta.page_size);
        let wanted = meta.end.saturating_mul(page_size);
        if size < wanted {
            return Err(BoltError::Short { found: size, wanted });
        }
        let Meta { end, transaction, .. } = meta;
        let mut bolt = Self { file, page_size, end, transaction, buckets: BTreeMap::new() };
        let mut buckets = BTreeMap::new();
        let mut cursor = bolt.cursor(&Bucket(BucketRoot::Root(meta.root)))?;
        while let Some((page, element)) = cursor.element()? {
            if !element.is_bucket {
                return Err(page.damaged("the root tree contains a value instead of a bucket"));
            }
            if buckets.len() >= BUCKET_COUNT_MAX {
                return Err(page.damaged("there are too many buckets"));
            }
            buckets.insert(element.key.to_vec(), Bucket::decode(page, element.value)?);
            cursor.advance()?;
        }
        bolt.buckets = buckets;
        Ok(bolt)
    }

    /// Size of the database in bytes. A snapshot appends the SHA-256 of these bytes.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.end * self.page_size
    }

    /// The size of a page.
    #[must_use]
    pub(crate) fn page_size_bytes(&self) -> u64 {
        self.page_size
    }

    /// Whether [`BoltWriter`](super::BoltWriter) wrote the file and bbolt has not modified it. Such
    /// a file has transaction id 0 or 1, which bbolt itself uses only for a file without buckets.
    #[must_use]
    pub(crate) fn is_from_writer(&self) -> bool {
        self.transaction <= 1
    }

    /// Looks up a bucket by name.
    #[must_use]
    pub fn bucket(&self, name: &str) -> Option<&Bucket> {
        self.buckets.get(name.as_bytes())
    }

    /// Visits all keys of a bucket in order.
    ///
    /// # Errors
    /// [`BoltError`].
    pub fn scan(&self, bucket: &Bucket, visit: &mut Visitor<'_>) -> Result<(), BoltError> {
        let mut cursor = self.cursor(bucket)?;
        while cursor.row()?.is_some_and(|(key, value)| visit(key, value).is_continue()) {
            cursor.advance()?;
        }
        Ok(())
    }

    /// The last key of a bucket, and its value.
    ///
    /// # Errors
    /// [`BoltError`].
    pub fn last(&self, bucket: &Bucket) -> Result<Option<Row>, BoltError> {
        let mut pages_left = self.end;
        let mut page = match &bucket.0 {
            BucketRoot::Root(id) => self.page(*id, &mut pages_left)?,
            BucketRoot::Inline(page) => page.clone(),
        };
        // The loop terminates because `pages_left` limits the number of reads.
        while let Some(last) = page.header.count.checked_sub(1) {
            if page.header.flags == FLAG_LEAF {
                let element = page.element(last)?;
                return Ok(Some((element.key.to_vec(), element.value.to_vec())));
            }
            let (_, child) = page.child(last)?;
            page = self.page(child, &mut pages_left)?;
        }
        Ok(None)
    }

    /// Returns a cursor at the first key of a bucket.
    ///
    /// # Errors
    /// [`BoltError`].
    pub(crate) fn cursor(&self, bucket: &Bucket) -> Result<Cursor<'_>, BoltError> {
        let mut pages_left = self.end;
        let first = match &bucket.0 {
            BucketRoot::Root(id) => self.page(*id, &mut pages_left)?,
            BucketRoot::Inline(page) => page.clone(),
        };
        let mut cursor =
            Cursor { bolt: self, path: vec![(first, 0)], pages_left, last_key: None, leaf_size: 0 };
        cursor.advance()?;
        Ok(cursor)
    }

    /// Starts to load the scattered children of a branch, so that their reads overlap. etcd reuses
    /// free pages, so after compactions the order of keys is unrelated to that of the file.
    fn prefetch_children(&self, branch: &Page, child_size: usize) {
        let size = child_size.clamp(to_size(self.page_size), to_size(READ_AHEAD_BYTES));
        let mut previous = branch.offset;
        // The cursor reports a damaged element when it reaches it.
        let children = (0..branch.header.count).map_while(|at| branch.child(at).ok());
        for (_, id) in children.filter(|(_, id)| *id < self.end) {
            let offset = id * self.page_size;
            if !(previous..previous + READ_AHEAD_BYTES).contains(&offset) {
                self.file.prefetch(offset, size);
            }
            previous = offset;
        }
    }

    /// Reads a tree page and its overflow pages.
    fn page(&self, id: u64, pages_left: &mut u64) -> Result<Page, BoltError> {
        let offset = id.saturating_mul(self.page_size);
        let wrong = |detail: &str| BoltError::Damaged { page: id, offset, detail: detail.into() };
        if !(2..self.end).contains(&id) {
            return Err(wrong("a tree references a page outside the data area"));
        }
        let mut bytes = self.file.read_vec(offset, to_size(self.page_size))?;
        let header = Header::decode(&bytes).ok_or_else(|| wrong("the page has no header"))?;
        if header.id != id {
            return Err(wrong(&format!("the page header has the wrong page number {}", header.id)));
        }
        let size_max = match header.flags {
            FLAG_BRANCH => BRANCH_SIZE_BYTES_MAX,
            FLAG_LEAF => VALUE_SIZE_BYTES_MAX as u64 + self.page_size,
            _ => return Err(wrong("the page is neither a branch nor a leaf")),
        };
        let more = u64::from(header.overflow) * self.page_size;
        if self.end - id <= u64::from(header.overflow) || size_max < more {
            return Err(wrong("the page is too large"));
        }
        let used = 1 + u64::from(header.overflow);
        *pages_left =
            pages_left.checked_sub(used).ok_or_else(|| wrong("the tree contains a cycle"))?;
        if more > 0 {
            bytes.resize(to_size(self.page_size + more), 0);
            self.file.read_at(offset + self.page_size, &mut bytes[to_size(self.page_size)..])?;
        }
        Ok(Page { header, bytes, id, offset })
    }
}

/// A position among the keys of a bucket, which moves in key order.
#[derive(Debug)]
pub(crate) struct Cursor<'b> {
    bolt: &'b Bolt<'b>,
    /// The pages from the root to the current leaf, each with the index of its next element.
    path: Vec<(Page, u16)>,
    pages_left: u64,
    last_key: Option<Vec<u8>>,
    /// The size of the largest leaf since the last branch, as an estimate for the next leaves.
    leaf_size: usize,
}

impl Cursor<'_> {
    /// The current key and its value, or `None` after the last key.
    ///
    /// # Errors
    /// [`BoltError`].
    pub(crate) fn row(&self) -> Result<Option<RowRef<'_>>, BoltError> {
        match self.element()? {
            Some((page, element)) if element.is_bucket => {
                Err(page.damaged("nested buckets are not supported"))
            }
            found => Ok(found.map(|(_, element)| (element.key, element.value))),
        }
    }

    fn element(&self) -> Result<Option<(&Page, Element<'_>)>, BoltError> {
        self.path.last().map(|(page, next)| Ok((page, page.element(next - 1)?))).transpose()
    }

    /// Moves to the next key.
    ///
    /// # Errors
    /// [`BoltError`].
    pub(crate) fn advance(&mut self) -> Result<(), BoltError> {
        while let Some((page, next)) = self.path.last_mut() {
            let at = *next;
            if at == page.header.count {
                self.path.pop();
                continue;
            }
            *next += 1;
            if page.header.flags == FLAG_LEAF {
                let key = page.element(at)?.key;
                if self.last_key.as_deref().is_some_and(|last| key <= last) {
                    return Err(page.damaged("keys are out of order"));
                }
                key.clone_into(self.last_key.get_or_insert_default());
                break;
            }
            let (key, child) = page.child(at)?;
            let child = self.bolt.page(child, &mut self.pages_left)?;
            if child.header.count == 0 || child.first_key()? < key {
                return Err(
                    child.damaged("the page is empty or its first key is below its parent's key")
                );
            }
            if self.path.len() == DEPTH_MAX {
                return Err(child.damaged("the tree is too deep"));
            }
            if child.header.flags == FLAG_LEAF {
                self.leaf_size = self.leaf_size.max(child.bytes.len());
            } else {
                self.bolt.prefetch_children(&child, std::mem::take(&mut self.leaf_size));
            }
            self.path.push((child, 0));
        }
        Ok(())
    }
}

impl Bucket {
    /// Decodes a bucket from an element's value.
    fn decode(page: &Page, value: &[u8]) -> Result<Self, BoltError> {
        let cut = || page.damaged("a bucket header is truncated");
        let root = u64_at(value, 0).ok_or_else(cut)?;
        if root != 0 {
            return Ok(Self(BucketRoot::Root(root)));
        }
        let bytes = value.get(BUCKET_SIZE..).ok_or_else(cut)?;
        let header = Header::decode(bytes).ok_or_else(cut)?;
        if header.flags != FLAG_LEAF {
            return Err(page.damaged("an inline bucket is not a leaf"));
        }
        let id = page.id;
        let offset = page.offset;
        Ok(Self(BucketRoot::Inline(Page { header, bytes: bytes.to_vec(), id, offset })))
    }
}

impl Page {
    fn damaged(&self, detail: &str) -> BoltError {
        BoltError::Damaged { page: self.id, offset: self.offset, detail: detail.into() }
    }

    fn first_key(&self) -> Result<&[u8], BoltError> {
        match self.header.flags {
            FLAG_LEAF => self.element(0).map(|element| element.key),
            _ => self.child(0).map(|(key, _)| key),
        }
    }

    fn element(&self, number: u16) -> Result<Element<'_>, BoltError> {
        let at = HEADER_SIZE + ELEMENT_SIZE * usize::from(number);
        let field = |place: usize| u32_at(&self.bytes, at + 4 * place);
        let parts = || {
            let is_bucket = field(0)? & ELEMENT_IS_BUCKET != 0;
            let (key, rest) = self.part(at, field(1)?, field(2)?)?;
            let value = rest.get(..usize::try_from(field(3)?).ok()?)?;
            Some(Element { is_bucket, key, value })
        };
        parts().ok_or_else(|| self.damaged(&format!("element {number} extends beyond the page")))
    }

    /// An element of a branch: the child's smallest key and its page number.
    fn child(&self, number: u16) -> Result<(&[u8], u64), BoltError> {
        let at = HEADER_SIZE + ELEMENT_SIZE * usize::from(number);
        let parts = || {
            let (key, _) = self.part(at, u32_at(&self.bytes, at)?, u32_at(&self.bytes, at + 4)?)?;
            Some((key, u64_at(&self.bytes, at + 8)?))
        };
        parts().ok_or_else(|| self.damaged(&format!("element {number} extends beyond the page")))
    }

    /// Returns the `size` bytes at `at + position`, and the bytes after them.
    fn part(&self, at: usize, position: u32, size: u32) -> Option<(&[u8], &[u8])> {
        let begin = at.checked_add(usize::try_from(position).ok()?)?;
        self.bytes.get(begin..)?.split_at_checked(usize::try_from(size).ok()?)
    }
}

/// The newer of the valid meta pages.
fn find_meta(file: &dyn DiskFile, size: u64) -> Result<Meta, BoltError> {
    let first = read_meta(file, size, 0);
    // Without a valid first meta page, the page size is unknown, so try each size.
    let sizes = match &first {
        Ok(meta) => meta.page_size..=meta.page_size,
        Err(_) => PAGE_SIZES,
    };
    let mut best = first;
    let mut page_size = *sizes.start();
    while page_size <= *sizes.end() {
        match read_meta(file, size, page_size.into()) {
            Ok(meta) if meta.page_size == page_size => {
                let is_newer = best.as_ref().is_ok_and(|best| meta.transaction < best.transaction);
                best = if is_newer { best } else { Ok(meta) };
            }
            Ok(_) => {}
            Err(error @ BoltError::Disk(_)) => return Err(error),
            Err(_) => {}
        }
        page_size *= 2;
    }
    best
}

fn read_meta(file: &dyn DiskFile, size: u64, offset: u64) -> Result<Meta, BoltError> {
    let foreign = |detail: &str| BoltError::Foreign { detail: detail.into() };
    if size < offset + (HEADER_SIZE + META_SIZE) as u64 {
        return Err(foreign("the file is too short"));
    }
    let bytes = file.read_vec(offset, HEADER_SIZE + META_SIZE)?;
    let header = Header::decode(&bytes).filter(|header| header.flags == FLAG_META);
    header.ok_or_else(|| foreign("there is no meta page"))?;
    let meta = Meta::decode(&bytes[HEADER_SIZE..]).map_err(foreign)?;
    let is_size = PAGE_SIZES.contains(&meta.page_size) && meta.page_size.is_power_of_two();
    if is_size { Ok(meta) } else { Err(foreign("invalid page size")) }
}

/// Converts a size that the caller has already bounded.
fn to_size(size: u64) -> usize {
    usize::try_from(size).expect("pages are much smaller than memory")
}
