//! The reserved memory, and the order of the requests that wait.
//!
//! Responses are divided by size into classes, each with its own memory and queue. Within a class,
//! connections take turns in order of arrival, and none gets more than half for several responses.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

use super::{Client, FRAME_BYTES};

pub const CLASSES: usize = 4;

pub type Cancel = Box<dyn FnOnce() + Send>;

/// The identity of a reservation.
#[derive(Clone, Copy)]
pub struct Ticket {
    client: usize,
    class: usize,
    number: i64,
}

pub struct Ledger {
    pub classes: [Class; CLASSES],
    /// The connections that hold memory or wait for it, by [`Client::id`].
    pub accounts: BTreeMap<usize, Box<Account>>,
    /// The last number given to a ticket or to a position in a queue.
    sequence: i64,
}

#[derive(Default)]
pub struct Class {
    response_bytes_max: usize,
    pub capacity: usize,
    pub reserved: usize,
    /// The connections that wait and have not used up their half, by queue position.
    pub queue: BTreeMap<i64, usize>,
    /// Total time for which stalled clients have held up this class.
    pub lost_ticks: usize,
    pub ticks_since_stall: usize,
}

pub struct Account {
    pub client: Client,
    pub shares: [Share; CLASSES],
    /// Time for which the connection has read nothing.
    pub idle_ticks: usize,
    /// Bytes by which the connection is behind the minimum rate.
    pub deficit: usize,
    /// Bytes of cancelled responses that the transport still buffers.
    pub abandoned: usize,
}

/// One connection's part in one class. The maps are ordered by ticket number.
#[derive(Default)]
pub struct Share {
    pub reserved: usize,
    pub holders: BTreeMap<i64, Holder>,
    pub waiters: BTreeMap<i64, Waiter>,
    /// The key in [`Class::queue`].
    queue_position: Option<i64>,
}

pub struct Waiter {
    bytes: usize,
    grant: oneshot::Sender<()>,
    /// [`Class::lost_ticks`] on arrival.
    pub lost_ticks: usize,
}

#[derive(Default)]
pub struct Holder {
    pub reserved: usize,
    /// Bytes of frames that the transport has not written yet.
    pub buffered: usize,
    pub awaits_client: bool,
    pub idle_ticks: usize,
    pub cancel: Option<Cancel>,
    /// No more frames follow.
    is_closed: bool,
}

impl Class {
    /// Returns true if the class has capacity for `bytes`. An empty class admits any size.
    fn fits(&self, bytes: usize) -> bool {
        self.reserved == 0 || self.reserved + bytes <= self.capacity
    }
}

impl Share {
    /// Returns true if the share is empty, or stays within half of the class with `bytes` added.
    fn fits(&self, class: &Class, bytes: usize) -> bool {
        self.reserved == 0 || self.reserved + bytes <= class.capacity / 2
    }

    /// Reserves `bytes` for the ticket `number`, in both this share and its class.
    fn hold(&mut self, class: &mut Class, number: i64, bytes: usize) {
        class.reserved += bytes;
        self.reserved += bytes;
        self.holders.insert(number, Holder { reserved: bytes, ..Holder::default() });
    }
}

impl Ledger {
    /// Divides a budget of `bytes` among small, medium and large responses in the ratio 1:2:5.
    pub fn new(bytes: usize) -> Ledger {
        let class = |response_bytes_max, capacity| Class { response_bytes_max, capacity, ..Class::default() };
        let eighth = bytes / 8;
        let classes = [
            class((bytes / 1024).max(FRAME_BYTES), eighth),
            class(bytes / 32, 2 * eighth),
            class(5 * eighth, 5 * eighth),
            // Without capacity, a class admits one response at a time.
            class(usize::MAX, 0),
        ];

        Ledger { classes, accounts: BTreeMap::new(), sequence: 0 }
    }

    pub fn reserved(&self) -> usize {
        self.classes.iter().map(|class| class.reserved).sum()
    }

    pub fn waiting(&self) -> usize {
        self.accounts.values().flat_map(|account| &account.shares).map(|share| share.waiters.len()).sum()
    }

    /// Requests `bytes` of memory for `client`. Returns a ticket, and a receiver for the grant if
    /// the request has to wait. `None` means that the memory is already reserved. The ticket must
    /// be closed either way.
    pub fn request(&mut self, client: Client, bytes: usize) -> (Ticket, Option<oneshot::Receiver<()>>) {
        let (ticket, class, share) = self.issue_ticket(client, bytes);

        // A connection may always reserve one frame, which is smaller than its socket buffers.
        let is_exempt = share.reserved + bytes <= FRAME_BYTES;
        let is_next = class.queue.is_empty() && share.waiters.is_empty();
        if is_exempt || (is_next && class.fits(bytes) && share.fits(class, bytes)) {
            share.hold(class, ticket.number, bytes);
            return (ticket, None);
        }

        // Otherwise the request waits behind the earlier ones of its connection.
        let (grant, granted) = oneshot::channel();
        share.waiters.insert(ticket.number, Waiter { bytes, grant, lost_ticks: class.lost_ticks });
        self.requeue(ticket.client, ticket.class);
        (ticket, Some(granted))
    }

    /// Issues a ticket in the smallest class that admits `bytes`. Creates the account if necessary.
    fn issue_ticket(&mut self, client: Client, bytes: usize) -> (Ticket, &mut Class, &mut Share) {
        self.sequence += 1;
        let class = self.classes.iter().take_while(|class| bytes > class.response_bytes_max).count();
        let ticket = Ticket { client: client.id(), class, number: self.sequence };

        let account = self.accounts.entry(ticket.client).or_insert_with(|| {
            Box::new(Account { client, shares: Default::default(), idle_ticks: 0, deficit: 0, abandoned: 0 })
        });
        (ticket, &mut self.classes[class], &mut account.shares[class])
    }

    /// Returns the ticket's reservation, or `None` if it is not granted yet or was cancelled.
    fn holder(&mut self, ticket: Ticket) -> Option<&mut Holder> {
        self.accounts.get_mut(&ticket.client)?.shares[ticket.class].holders.get_mut(&ticket.number)
    }

    pub fn start_sending(&mut self, ticket: Ticket, cancel: Cancel) {
        if let Some(holder) = self.holder(ticket) {
            holder.cancel = Some(cancel);
            holder.awaits_client = true;
        }
    }

    pub fn start_encoding(&mut self, ticket: Ticket) {
        if let Some(holder) = self.holder(ticket) {
            holder.awaits_client = false;
        }
    }

    /// Records that a frame was passed to the transport.
    pub fn record_buffered(&mut self, ticket: Ticket, bytes: usize) {
        if let Some(holder) = self.holder(ticket) {
            holder.buffered += bytes;
            holder.awaits_client = true;
        }
    }

    /// Records that the transport has dropped a frame. Counts this as progress of the client, and
    /// releases the frame's memory to waiting requests.
    pub fn record_sent(&mut self, ticket: Ticket, bytes: usize) {
        let Some(account) = self.accounts.get_mut(&ticket.client) else { return };
        account.idle_ticks = 0;
        account.deficit = account.deficit.saturating_sub(bytes);

        match account.shares[ticket.class].holders.get_mut(&ticket.number) {
            Some(holder) => {
                holder.buffered -= bytes;
                holder.idle_ticks = 0;
            }
            // The frame belongs to a cancelled response.
            None => account.abandoned = account.abandoned.saturating_sub(bytes),
        }
        self.release(ticket, bytes);
    }

    /// Releases the ticket's unused memory, or cancels its request if that is still waiting.
    pub fn close(&mut self, ticket: Ticket) {
        let Some(account) = self.accounts.get_mut(&ticket.client) else { return };
        let share = &mut account.shares[ticket.class];
        share.waiters.remove(&ticket.number);

        // Buffered frames stay reserved until the transport drops them.
        let mut unused = 0;
        if let Some(holder) = share.holders.get_mut(&ticket.number) {
            holder.is_closed = true;
            holder.awaits_client = true;
            unused = holder.reserved.saturating_sub(holder.buffered);
        }
        self.release(ticket, unused);
    }

    /// Returns up to `bytes` of a reservation to its class, and grants them to waiting requests.
    /// Forgets the reservation once it is closed and has no buffered frames.
    fn release(&mut self, ticket: Ticket, bytes: usize) {
        let Some(account) = self.accounts.get_mut(&ticket.client) else { return };
        let share = &mut account.shares[ticket.class];

        if let Some(holder) = share.holders.get_mut(&ticket.number) {
            let bytes = bytes.min(holder.reserved);
            holder.reserved -= bytes;
            share.reserved -= bytes;
            self.classes[ticket.class].reserved -= bytes;
            if holder.is_closed && holder.buffered == 0 {
                share.holders.remove(&ticket.number);
            }
        }

        self.requeue(ticket.client, ticket.class);
        self.grant(ticket.class);
    }

    /// Updates a connection's entry in a class's queue. A connection is queued only while its next
    /// request fits its share. Removes the account if it neither holds nor waits for memory.
    pub fn requeue(&mut self, client: usize, class: usize) {
        let Some(account) = self.accounts.get_mut(&client) else { return };
        let share = &mut account.shares[class];
        let class = &mut self.classes[class];

        let is_eligible = share.waiters.values().next().is_some_and(|next| share.fits(class, next.bytes));
        if is_eligible && share.queue_position.is_none() {
            self.sequence += 1;
            share.queue_position = Some(self.sequence);
            class.queue.insert(self.sequence, client);
        } else if !is_eligible && let Some(position) = share.queue_position.take() {
            class.queue.remove(&position);
        }

        let is_unused = |share: &Share| {
            share.holders.is_empty() && share.waiters.is_empty() && share.queue_position.is_none()
        };
        if account.abandoned == 0 && account.shares.iter().all(is_unused) {
            self.accounts.remove(&client);
        }
    }

    /// Grants the queued requests of the class `index` in order, until one does not fit.
    pub fn grant(&mut self, index: usize) {
        while let Some((_, &client)) = self.classes[index].queue.first_key_value() {
            let class = &mut self.classes[index];
            let Some(account) = self.accounts.get_mut(&client) else { return };
            let share = &mut account.shares[index];
            let Some(next) = share.waiters.first_entry() else { return };
            if !class.fits(next.get().bytes) {
                return;
            }

            let (number, waiter) = next.remove_entry();
            share.hold(class, number, waiter.bytes);
            // If the request was just cancelled, its ticket is about to be closed.
            let _ = waiter.grant.send(());

            // The connection's next request goes to the back of the queue.
            share.queue_position = None;
            class.queue.pop_first();
            self.requeue(client, index);
        }
    }

    /// Moves the last `count` connections of a class's queue to its front, the last one first.
    pub fn promote_newest(&mut self, class: usize, count: usize) {
        let queue = &mut self.classes[class].queue;
        let newest: Vec<_> = std::iter::from_fn(|| queue.pop_last()).take(count).collect();

        // A negated new sequence number sorts before every existing position.
        for (_, client) in newest.into_iter().rev() {
            self.sequence += 1;
            queue.insert(-self.sequence, client);
            if let Some(account) = self.accounts.get_mut(&client) {
                account.shares[class].queue_position = Some(-self.sequence);
            }
        }
    }
}
