//! Reads a log for diagnosis. Nothing is written or repaired, and the entries before any damage
//! remain readable.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::{Replay, SegmentFile, link_segments, read_checkpoint};
use crate::disk::{Disk, Files};
use crate::wal::segment::{self, Segment};
use crate::wal::{Located, LogId, OpenError};

pub struct ReadOnlyLog {
    replay: Replay,
    /// The reason why the log could not be read to its end.
    pub damage: Option<OpenError>,
}

impl ReadOnlyLog {
    /// Reads the log in `dir` up to its end or to the first damage.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn open(dir: &Path) -> io::Result<ReadOnlyLog> {
        let names = Files.list(dir)?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment::parse_number(name)).collect();
        numbers.sort_unstable();

        // Stop at the first segment that cannot be opened, but keep those before it.
        let mut segments = Vec::new();
        let opened: Result<(), OpenError> = numbers.into_iter().try_for_each(|number| {
            let segment = Segment::open_with(dir, number, |path| Ok(Arc::new(File::open(path)?)))?;
            segments.push(read_checkpoint(segment)?);
            Ok(())
        });

        // Damage within the readable segments precedes the segment that could not be opened.
        let mut replay = Replay::default();
        let replayed = replay_segments(&mut replay, segments);
        let damage = replayed.err().or(opened.err());
        Ok(ReadOnlyLog { replay, damage })
    }

    /// Returns the indexes of the readable entries.
    pub fn indexes(&self) -> Range<u64> {
        // Without a preceding segment, the entries that it held are missing.
        let first = self.replay.extent.first().max(self.replay.missing.map_or(0, |index| index + 1));
        first..self.replay.extent.end()
    }

    /// Reads entries from the start of `range`: at least one, and up to `bytes_max` of payload.
    ///
    /// # Errors
    /// A file has changed since it was opened, or cannot be read.
    pub fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<(LogId, Bytes)>> {
        Located { spans: self.replay.map.spans(range, bytes_max), recent: Vec::new(), bytes_max }.read()
    }
}

/// Replays the segments with the checks of a recovery.
fn replay_segments(replay: &mut Replay, segments: Vec<SegmentFile>) -> Result<(), OpenError> {
    let (log, unlinked) = link_segments(segments)?;
    replay.apply_segments(&log)?;

    // A torn batch is not damage, so only the errors of `find_torn` matter.
    let Some(active) = &replay.active else { return Ok(()) };
    replay.find_torn(&active.segment, active.end)?;
    for newer in unlinked.iter().filter(|segment| segment.number > active.segment.number) {
        replay.find_torn(newer, super::FIRST_BATCH_SECTOR)?;
    }
    replay.check_missing(&log)
}
