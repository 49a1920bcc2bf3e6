//! The unit of all segment files: 512 bytes that show whether they were written, to which batch
//! they belong, and whether they are intact. `recovery` explains why.
//!
//! ```text
//!  0      4       8              16      20                                  511   512
//!  | crc  | prev  | batch        | left  | data (491 bytes)                  | mark |
//! ```
//!
//! `crc` covers bytes 4 to 511 and is seeded with the segment's number and the sector's index, so
//! sectors from the file's earlier generations, or moved ones, are never valid. `prev` is the crc
//! of the previous sector of the log. `left` is the number of sectors that follow in the batch.
//! `mark` is the last byte to be written and shows that the sector was written in this generation
//! of the file.

use crc32fast::Hasher;

pub(super) const SECTOR: usize = 512;
pub(super) const HEAD: usize = 20;
/// Bytes of data per sector. The data areas of a segment's sectors form its *stream*. A *position*
/// counts bytes of the stream from the start of the file.
pub(super) const DATA: usize = SECTOR - HEAD - 1;

/// One mark per generation of a file: words of the extended Hamming code, which differ from each
/// other and from zero in at least four bits. A flipped bit therefore cannot create a mark or turn
/// one into another.
const MARKS: [u8; 15] =
    [0x0F, 0x33, 0x3C, 0x55, 0x5A, 0x66, 0x69, 0x96, 0x99, 0xA5, 0xAA, 0xC3, 0xCC, 0xF0, 0xFF];

/// Number of times that a file can be used before the marks are exhausted.
pub(super) const GENERATIONS: u8 = MARKS.len() as u8;

/// Content of a valid sector's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub crc: u32,
    pub prev: u32,
    pub batch: u64,
    pub left: u32,
}

/// Returns whether the sector was written in this generation of the file. A partial sector at the
/// end of the file counts as unwritten.
pub(super) fn is_written(sector: &[u8], generation: u8) -> bool {
    sector.len() == SECTOR && is_mark(sector[SECTOR - 1], generation)
}

/// Returns whether `byte` is the marker that ends each sector written in `generation`. Tolerates
/// one flipped bit, since markers differ from each other and from zero in at least four bits.
pub(super) fn is_mark(byte: u8, generation: u8) -> bool {
    (byte ^ MARKS[usize::from(generation)]).count_ones() <= 1
}

/// Verifies a sector's CRC and returns its header, or `None` if it is corrupt or misplaced.
pub(super) fn verify(sector: &[u8], segment: u64, sector_index: u32) -> Option<Head> {
    if sector.len() != SECTOR {
        return None;
    }

    // Layout: the CRC (4 bytes), the previous sector's CRC (4), the batch number (8), the number of
    // sectors left in the batch (4). The CRC covers neither itself nor the mark in the last byte.
    let crc = u32_at(sector, 0);
    let is_valid = crc == checksum(&sector[4..SECTOR - 1], segment, sector_index);
    is_valid.then(|| Head {
        crc,
        prev: u32_at(sector, 4),
        batch: u64_at(sector, 8),
        left: u32_at(sector, 16),
    })
}

/// Fills in the header, CRC and end marker of each sector of a batch that starts at `sector_index`.
/// `prev` is the CRC of the preceding sector. Returns the CRC of the batch's last sector.
pub(super) fn seal(
    bytes: &mut [u8],
    segment: u64,
    generation: u8,
    sector_index: u32,
    batch: u64,
    mut prev: u32,
) -> u32 {
    debug_assert!(!bytes.is_empty() && bytes.len().is_multiple_of(SECTOR));
    let count = (bytes.len() / SECTOR) as u32;
    for (position, sector) in (0..count).zip(bytes.as_chunks_mut::<SECTOR>().0) {
        sector[4..8].copy_from_slice(&prev.to_le_bytes());
        sector[8..16].copy_from_slice(&batch.to_le_bytes());
        sector[16..20].copy_from_slice(&(count - 1 - position).to_le_bytes());
        prev = checksum(&sector[4..SECTOR - 1], segment, sector_index + position);
        sector[..4].copy_from_slice(&prev.to_le_bytes());
        sector[SECTOR - 1] = MARKS[usize::from(generation)];
    }
    prev
}

/// Seals a segment's first sector. Its checksum must be verifiable before the segment's number and
/// generation are known, so all parameters are zero.
pub(super) fn seal_segment_header(header: &mut [u8]) {
    seal(header, 0, 0, 0, 0, 0);
}

/// Returns the data area of a sector.
pub(super) fn data(sector: &[u8]) -> &[u8] {
    &sector[HEAD..SECTOR - 1]
}

/// Returns the position of a sector's first data byte.
pub(super) fn position_of(sector_index: u32) -> u64 {
    u64::from(sector_index) * DATA as u64
}

fn checksum(bytes: &[u8], segment: u64, sector_index: u32) -> u32 {
    // Seed the CRC with the sector's location, so that stale sectors in a recycled file fail
    // verification. The multiplier spreads the segment number over all bits.
    let seed = (segment as u32).wrapping_mul(0x9E37_79B1) ^ sector_index;
    let mut hasher = Hasher::new_with_initial(seed);
    hasher.update(bytes);
    hasher.finalize()
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("a slice of four bytes"))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("a slice of eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The marks have the distance that recovery relies on.
    #[test]
    fn marks_have_hamming_distance_of_four() {
        for (n, a) in MARKS.iter().enumerate() {
            assert!(a.count_ones() >= 4);
            for b in &MARKS[n + 1..] {
                assert!((a ^ b).count_ones() >= 4, "{a:x} {b:x}");
            }
        }
    }

    /// A sealed sector is valid only at its own position and unchanged. The mark alone tolerates
    /// one flipped bit.
    #[test]
    fn sector_verifies_only_unchanged_at_its_position() {
        let mut bytes = vec![7; 2 * SECTOR];
        let last = seal(&mut bytes, 3, 2, 5, 40, 99);

        let head = verify(&bytes[..SECTOR], 3, 5).expect("sealed");
        assert_eq!((head.prev, head.batch, head.left), (99, 40, 1));
        let second = verify(&bytes[SECTOR..], 3, 6).expect("sealed");
        assert_eq!((second.prev, second.crc, second.left), (head.crc, last, 0));
        assert!(verify(&bytes[..SECTOR], 4, 5).is_none() && verify(&bytes[..SECTOR], 3, 6).is_none());

        for bit in 0..SECTOR * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(is_written(&bytes[..SECTOR], 2));
            assert!(
                (0..GENERATIONS)
                    .filter(|generation| *generation != 2)
                    .all(|generation| !is_written(&bytes[..SECTOR], generation))
            );
            assert_eq!(verify(&bytes[..SECTOR], 3, 5).is_some(), bit / 8 == SECTOR - 1);
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }
}
