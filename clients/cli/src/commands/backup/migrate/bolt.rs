//! A read-only parser for bbolt databases, the file format in which etcd stores its data. It knows
//! pages and buckets, but not their contents.
//!
//! All offsets and lengths in the file are checked before use, so a damaged file causes an error,
//! never a panic or an endless loop. Only one page is in memory at a time.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;

const MAGIC: u32 = 0xed0c_daed;
/// The magic number that identifies a database, and its offset in the file, after the first page's
/// header.
pub const MAGIC_BYTES: [u8; 4] = MAGIC.to_le_bytes();
pub const MAGIC_OFFSET: u64 = HEADER_BYTES as u64;
const VERSION: u32 = 2;
/// Size in bytes of a page header, of an element in a page, and of a bucket header.
const HEADER_BYTES: usize = 16;
const META_BYTES: usize = 64;
const PAGE_BYTES: std::ops::RangeInclusive<u32> = 512..=1 << 20;
/// Maximum size of a page with its overflow pages. It is far above etcd's largest value.
const RUN_BYTES_MAX: u64 = 1 << 30;
const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
/// Element flag: the value is a bucket.
const IS_BUCKET: u32 = 0x01;

/// The reason why a file cannot be read as a database.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("read failed: {0}")]
    Io(#[from] std::io::Error),
    #[error("not a bbolt database: no valid meta page")]
    UnknownFormat,
    #[error("the file is corrupt: {0}")]
    Damaged(String),
}

/// A database with its top-level buckets.
#[derive(Debug)]
pub struct Bolt {
    pages: Pages,
    buckets: BTreeMap<Vec<u8>, Bucket>,
}

#[derive(Debug)]
struct Pages {
    file: File,
    page_bytes: u64,
    /// Number of pages. All page numbers are below it.
    count: u64,
}

#[derive(Debug)]
enum Bucket {
    Root(u64),
    /// A small bucket that is stored in its parent: its page, and the page's offset in the file.
    Inline(Vec<u8>, u64),
}

/// A key-value pair in a bucket.
pub struct Record<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// Offset of the value in the file.
    pub offset: u64,
}

impl Bolt {
    /// Opens the database in the first `bytes` bytes of the file.
    pub fn open(file: File, bytes: u64) -> Result<Bolt, Error> {
        let (page_bytes, meta) = read_meta(&file, bytes)?;
        let pages = Pages { file, page_bytes, count: meta.pages.min(bytes / page_bytes) };
        if pages.count < meta.pages {
            let text = format!("truncated, expected {} pages of {page_bytes} bytes", meta.pages);
            return Err(Error::Damaged(text));
        }

        let mut buckets = BTreeMap::new();
        pages.for_each(&Bucket::Root(meta.root), |element| {
            if element.is_bucket {
                buckets.insert(element.key.to_vec(), parse_bucket(&element)?);
            }
            Ok(())
        })?;
        Ok(Bolt { pages, buckets })
    }

    pub fn has_bucket(&self, bucket: &str) -> bool {
        self.buckets.contains_key(bucket.as_bytes())
    }

    /// Calls `visit` for all pairs of a bucket in key order. A missing bucket counts as empty.
    pub fn for_each(
        &self,
        bucket: &str,
        mut visit: impl FnMut(Record<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Some(bucket) = self.buckets.get(bucket.as_bytes()) else { return Ok(()) };
        self.pages.for_each(
            bucket,
            |Element { key, value, offset, is_bucket }| {
                if is_bucket { Ok(()) } else { visit(Record { key, value, offset }) }
            },
        )
    }

    /// Reads part of the file, at an offset from an earlier [`Record`].
    pub fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>, Error> {
        let mut bytes = vec![0; length];
        self.pages.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }
}

struct Meta {
    root: u64,
    pages: u64,
    transaction: u64,
}

/// Returns the page size and the newest valid one of bbolt's two meta pages.
fn read_meta(file: &File, file_bytes: u64) -> Result<(u64, Meta), Error> {
    let first = meta_at(file, file_bytes, 0)?;
    // The second meta page starts one page into the file. If the first is corrupt, the page size
    // is unknown, so try every power of two from 512 bytes to 1 MiB.
    let candidates: Vec<u32> = match &first {
        Some((page_bytes, _)) => vec![*page_bytes],
        None => (9..=20).map(|bits| 1 << bits).collect(),
    };

    let mut newest = first;
    for page_bytes in candidates {
        if let Some((stored_page_bytes, meta)) = meta_at(file, file_bytes, u64::from(page_bytes))?
            && stored_page_bytes == page_bytes
            && newest.as_ref().is_none_or(|(_, other)| other.transaction < meta.transaction)
        {
            newest = Some((stored_page_bytes, meta));
        }
    }
    newest.map(|(page_bytes, meta)| (u64::from(page_bytes), meta)).ok_or(Error::UnknownFormat)
}

/// Returns the page size and the meta page at `offset`, or `None` if no valid one is there.
fn meta_at(file: &File, file_bytes: u64, offset: u64) -> Result<Option<(u32, Meta)>, Error> {
    let mut page = [0; HEADER_BYTES + META_BYTES];
    if file_bytes < offset + page.len() as u64 {
        return Ok(None);
    }
    file.read_exact_at(&mut page, offset)?;

    // Layout: magic (0), version (4), page size (8), root page (16), page count (40),
    // transaction (48), and a checksum of all preceding bytes (56).
    let body = &page[HEADER_BYTES..];
    let page_bytes = u32_at(body, 8);
    let is_valid = page_flags(&page) & META != 0
        && u32_at(body, 0) == MAGIC
        && u32_at(body, 4) == VERSION
        && PAGE_BYTES.contains(&page_bytes)
        && fnv1a(&body[..56]) == u64_at(body, 56);
    let meta = Meta { root: u64_at(body, 16), pages: u64_at(body, 40), transaction: u64_at(body, 48) };
    Ok(is_valid.then_some((page_bytes, meta)))
}

struct Element<'a> {
    key: &'a [u8],
    value: &'a [u8],
    offset: u64,
    is_bucket: bool,
}

fn parse_bucket(element: &Element<'_>) -> Result<Bucket, Error> {
    if element.value.len() < HEADER_BYTES {
        return Err(Error::Damaged(format!("the bucket {:?} has no header", element.key.escape_ascii())));
    }
    // A root page of 0 means that the bucket's page follows its header.
    Ok(match u64_at(element.value, 0) {
        0 => Bucket::Inline(element.value[HEADER_BYTES..].to_vec(), element.offset + HEADER_BYTES as u64),
        root => Bucket::Root(root),
    })
}

impl Pages {
    /// Visits the leaf elements of a bucket's B+tree in key order.
    fn for_each(
        &self,
        bucket: &Bucket,
        mut visit: impl FnMut(Element<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let root = match bucket {
            Bucket::Inline(page, offset) => return visit_leaf(page, *offset, "an inline page", &mut visit),
            Bucket::Root(root) => *root,
        };

        let mut stack = vec![root];
        let mut visited = 0;
        while let Some(number) = stack.pop() {
            let page = self.read(number)?;
            visited += page.len() as u64 / self.page_bytes;
            // A valid tree contains each page at most once.
            if visited > self.count {
                return Err(Error::Damaged(format!("page cycle detected at page {number}")));
            }

            let name = format!("page {number}");
            match page_flags(&page) & (BRANCH | LEAF) {
                LEAF => visit_leaf(&page, number * self.page_bytes, &name, &mut visit)?,
                BRANCH => {
                    let first_child = stack.len();
                    for index in 0..element_count(&page) {
                        let element = element_offset(&page, index, &name)?;
                        // Layout: relative key offset (0), key length (4), child page (8).
                        let child_page = u64_at(&page, element + 8);
                        stack.push(child_page);
                    }
                    // The leftmost child must be popped first.
                    stack[first_child..].reverse();
                }
                _ => return Err(Error::Damaged(format!("{name} is neither a branch nor a leaf"))),
            }
        }
        Ok(())
    }

    /// Reads a page with its overflow pages.
    fn read(&self, number: u64) -> Result<Vec<u8>, Error> {
        let corrupt = |problem: &str| Error::Damaged(format!("page {number} {problem}"));
        if number >= self.count {
            return Err(corrupt("is beyond the end of the file"));
        }

        let offset = number * self.page_bytes;
        let mut header = [0; HEADER_BYTES];
        self.file.read_exact_at(&mut header, offset)?;
        if u64_at(&header, 0) != number {
            return Err(corrupt("has the wrong page number in its header"));
        }

        let overflow_pages = u32_at(&header, 12);
        let page_count = 1 + u64::from(overflow_pages);
        if page_count > self.count - number || page_count * self.page_bytes > RUN_BYTES_MAX {
            return Err(corrupt("has an invalid overflow count"));
        }

        let length = usize::try_from(page_count * self.page_bytes).map_err(|_| corrupt("is too long"))?;
        let mut page = vec![0; length];
        self.file.read_exact_at(&mut page, offset)?;
        Ok(page)
    }
}

/// Visits the elements of the leaf page at the file offset `offset`. `name` is for error messages.
fn visit_leaf(
    page: &[u8],
    offset: u64,
    name: &str,
    visit: &mut impl FnMut(Element<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    if page.len() < HEADER_BYTES || page_flags(page) & LEAF == 0 {
        return Err(Error::Damaged(format!("{name} is not a leaf page")));
    }

    let mut previous_end = 0;
    for index in 0..element_count(page) {
        let element = element_offset(page, index, name)?;
        let field = |field_offset| u32_at(page, element + field_offset) as usize;
        let flags = field(0);
        let key_offset = field(4);
        let key_length = field(8);
        let value_length = field(12);

        // The sum of three 32-bit lengths and an offset within a page cannot overflow 64 bits.
        let key_start = element + key_offset;
        let value_start = key_start + key_length;
        let end = value_start + value_length;
        if end > page.len() {
            return Err(Error::Damaged(format!("element {index} extends beyond {name}")));
        }
        // Elements that shared their bytes could describe far more data than the file holds.
        if key_start < previous_end {
            return Err(Error::Damaged(format!("element {index} of {name} overlaps its predecessor")));
        }
        previous_end = end;

        visit(Element {
            key: &page[key_start..value_start],
            value: &page[value_start..end],
            offset: offset + value_start as u64,
            is_bucket: flags & IS_BUCKET as usize != 0,
        })?;
    }
    Ok(())
}

/// Returns the offset of an element within its page.
fn element_offset(page: &[u8], index: usize, name: &str) -> Result<usize, Error> {
    // The elements follow the page header, and each is as long as that header.
    let offset = HEADER_BYTES + index * HEADER_BYTES;
    if offset + HEADER_BYTES <= page.len() {
        Ok(offset)
    } else {
        Err(Error::Damaged(format!("{name} is too short for its element count")))
    }
}

fn page_flags(page: &[u8]) -> u16 {
    u16_at(page, 8)
}

fn element_count(page: &[u8]) -> usize {
    usize::from(u16_at(page, 10))
}

/// Computes the 64-bit FNV-1a hash, which bbolt uses as the checksum of meta pages.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

fn u16_at(bytes: &[u8], offset: usize) -> u16 {
    u16::from_le_bytes(array_at(bytes, offset))
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, offset))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, offset))
}

/// Copies `LENGTH` bytes starting at `offset`. Panics if `bytes` is too short.
fn array_at<const LENGTH: usize>(bytes: &[u8], offset: usize) -> [u8; LENGTH] {
    let mut fixed = [0; LENGTH];
    fixed.copy_from_slice(&bytes[offset..offset + LENGTH]);
    fixed
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a leaf page with two elements, whose keys of four bytes start at these offsets.
    fn leaf(key_starts: [u32; 2]) -> Vec<u8> {
        let header = [0, 0, u32::from(LEAF) | 2 << 16, 0];
        let elements = [[0, key_starts[0] - 16, 4, 0], [0, key_starts[1] - 32, 4, 0]];
        let words = [&header, elements.as_flattened(), &[0, 0]].concat();
        words.into_iter().flat_map(u32::to_le_bytes).collect()
    }

    #[test]
    fn overlapping_elements_are_rejected() {
        let visit = |key_starts| visit_leaf(&leaf(key_starts), 0, "page 2", &mut |_| Ok(()));
        visit([48, 52]).unwrap();

        for key_starts in [[48, 48], [48, 51]] {
            let error = visit(key_starts).unwrap_err().to_string();
            assert!(error.contains("element 1 of page 2 overlaps"), "{error}");
        }
    }
}
