//! Reads all records of a snapshot on a separate thread, while the caller processes earlier ones.
//! Rebuilding a large state takes as much time per record as reading it.

use std::sync::mpsc::{Receiver, sync_channel};
use std::thread::{self, JoinHandle};
use std::vec;

use bytes::Bytes;
use tenure_state::{Fatal, RecordId};

use super::scan::{Chunk, Scan};

/// Bounds between the two threads: chunks, records per chunk, and bytes at which a chunk is full.
const CHUNKS_MAX: usize = 4;
const CHUNK_RECORDS: usize = 1024;
const CHUNK_BYTES: usize = 1 << 20;

/// Iterator over the records ordered by id. Ends after its first error. Dropping it waits until
/// the reading thread has finished its current chunk.
pub struct ReadAhead {
    /// `None` after the last chunk or an error.
    chunks: Option<Receiver<Result<Chunk, Fatal>>>,
    current: vec::IntoIter<(RecordId, Bytes)>,
    reader: Option<JoinHandle<()>>,
}

impl ReadAhead {
    /// Starts a thread that reads chunks of `scan` until it ends, fails or the receiver is dropped.
    pub(super) fn start(mut scan: Scan) -> Result<ReadAhead, Fatal> {
        let (sender, chunks) = sync_channel(CHUNKS_MAX);
        let read = move || {
            loop {
                let chunk = scan.chunk(CHUNK_RECORDS, CHUNK_BYTES);
                let is_last = chunk.as_ref().map_or(true, |chunk| chunk.next.is_none());
                let sent = sender.send(chunk);
                if sent.is_err() || is_last {
                    return;
                }
            }
        };

        let reader = thread::Builder::new().name("store-ahead".into()).spawn(read).map_err(|error| {
            Fatal(format!("cannot start the store's read-ahead thread: {error}; raise the thread limit"))
        })?;
        Ok(ReadAhead { chunks: Some(chunks), current: Vec::new().into_iter(), reader: Some(reader) })
    }

    /// Waits for the thread and propagates its panic.
    fn join(&mut self) {
        // Closing the channel unblocks a thread that is waiting to send.
        self.chunks = None;
        let Some(reader) = self.reader.take() else { return };

        let joined = reader.join();
        if let Err(panic) = joined
            && !thread::panicking()
        {
            std::panic::resume_unwind(panic);
        }
    }
}

impl Iterator for ReadAhead {
    type Item = Result<(RecordId, Bytes), Fatal>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(record) = self.current.next() {
                return Some(Ok(record));
            }
            match self.chunks.as_ref()?.recv() {
                Ok(Ok(chunk)) => self.current = chunk.records.into_iter(),
                Ok(Err(fatal)) => {
                    self.join();
                    return Some(Err(fatal));
                }
                // The thread has exited. `join` clears `chunks`, which ends the loop.
                Err(_) => self.join(),
            }
        }
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        self.join();
    }
}
