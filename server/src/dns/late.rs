//! Delays the responses of a member whose state may be stale. A resolver that knows several members
//! then takes the answer of a current one, and still gets an answer if the quorum is lost.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use futures::stream::Fuse;
use futures::{Stream, StreamExt, stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

/// Long enough for a resolver to turn to another member, and shorter than the timeouts of clients.
const DELAY: Duration = Duration::from_millis(500);
/// Size of the responses that may wait at one address, in bytes: those of about 30,000 queries per second.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// Memory that a waiting response takes besides its packet, in bytes.
const ENTRY_BYTES: usize = 192;

pub struct Reply {
    pub packet: Vec<u8>,
    pub is_late: bool,
}

impl Reply {
    pub fn prompt(packet: Vec<u8>) -> Reply {
        Reply { packet, is_late: false }
    }
}

/// The room for late responses. Clones share it.
#[derive(Clone)]
pub struct Room(Arc<Semaphore>);

impl Default for Room {
    fn default() -> Room {
        Room(Arc::new(Semaphore::new(WAITING_BYTES_MAX)))
    }
}

impl Room {
    /// Passes on each packet with its recipient when it is due. A late one that finds no room is due
    /// at once.
    pub fn release<T>(
        self,
        replies: impl Stream<Item = (Reply, T)> + Unpin,
    ) -> impl Stream<Item = (Vec<u8>, T)> {
        let queue = Queue { room: self, replies: replies.fuse(), waiting: VecDeque::new() };
        stream::unfold(queue, |mut queue| async move { Some((queue.next().await?, queue)) })
    }

    fn reserve(&self, reply: &Reply) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(ENTRY_BYTES + reply.packet.len()).ok().filter(|_| reply.is_late)?;
        self.0.clone().try_acquire_many_owned(bytes).ok()
    }
}

/// The replies of one socket, and those of them that wait.
struct Queue<S, T> {
    room: Room,
    replies: Fuse<S>,
    waiting: VecDeque<Waiting<T>>,
}

struct Waiting<T> {
    due: Instant,
    response: (Vec<u8>, T),
    _permit: OwnedSemaphorePermit,
}

impl<S: Stream<Item = (Reply, T)> + Unpin, T> Queue<S, T> {
    /// Returns the next response that is due, or `None` once the replies have ended and none waits.
    async fn next(&mut self) -> Option<(Vec<u8>, T)> {
        loop {
            let first_due = OptionFuture::from(self.waiting.front().map(|first| sleep_until(first.due)));
            let (reply, recipient) = tokio::select! {
                biased;
                Some(()) = first_due => return Some(self.waiting.pop_front()?.response),
                Some(next) = self.replies.next() => next,
                else => return None,
            };

            let permit = self.room.reserve(&reply);
            let response = (reply.packet, recipient);
            let Some(permit) = permit else { return Some(response) };
            self.waiting.push_back(Waiting { due: Instant::now() + DELAY, response, _permit: permit });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the recipients in the order of their responses, each with its delay.
    async fn release(room: Room, replies: Vec<(usize, bool)>) -> Vec<(usize, Duration)> {
        let started = Instant::now();
        let replies = replies.into_iter().map(|(bytes, is_late)| Reply { packet: vec![0; bytes], is_late });
        let released = room.release(stream::iter(replies.zip(0..)));
        released.map(|(_, recipient)| (recipient, started.elapsed())).collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn late_responses_delay_neither_each_other_nor_prompt_ones() {
        let released = release(Room::default(), vec![(50, true), (50, true), (50, false)]).await;
        assert_eq!(released, [(2, Duration::ZERO), (0, DELAY), (1, DELAY)]);
    }

    #[tokio::test(start_paused = true)]
    async fn overflow_is_sent_at_once_and_the_room_is_freed() {
        let room = Room::default();
        let half = WAITING_BYTES_MAX / 2;
        for _ in 0..2 {
            let released = release(room.clone(), vec![(half, true), (half, true)]).await;
            assert_eq!(released, [(1, Duration::ZERO), (0, DELAY)]);
        }
    }
}
