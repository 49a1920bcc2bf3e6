//! Tests of the budget. They advance its time by hand.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::oneshot::{Receiver, error::TryRecvError};

use super::stalls::{BYTES_PER_TICK_MIN, CONTENDED_TICKS, LOST_TICKS_MAX, UNCONTENDED_TICKS};
use super::*;
use crate::metrics::Registry;

const MIB: usize = 1 << 20;

fn budget() -> Budget {
    Budget::new(256 * MIB, 1024 * MIB, Responses::new(&Registry::default()))
}

struct Read {
    reservation: Reservation,
    granted: Option<Receiver<()>>,
    is_cancelled: Arc<AtomicBool>,
}

impl Read {
    fn on(budget: &Budget, client: &Client, bytes: usize) -> Read {
        let (ticket, granted) = budget.0.ledger.lock().request(client.clone(), bytes);
        let reservation = Reservation(Some((budget.clone(), ticket)));
        Read { reservation, granted, is_cancelled: Arc::default() }
    }

    fn new(budget: &Budget, bytes: usize) -> Read {
        Read::on(budget, &Client::default(), bytes)
    }

    fn is_granted(&self) -> bool {
        self.granted.as_ref().is_none_or(|granted| !granted.is_empty())
    }

    fn send(&self) {
        let is_cancelled = self.is_cancelled.clone();
        self.reservation.start_sending(move || is_cancelled.store(true, Ordering::Relaxed));
    }

    fn receive(&self, bytes: usize) {
        drop(self.reservation.frame(vec![0; bytes]));
    }

    fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }
}

/// Advances the budget by one tick more than `ticks`, and calls `each_tick` before every tick.
fn advance_past(budget: &Budget, ticks: usize, each_tick: impl Fn()) {
    for _ in 0..=ticks {
        each_tick();
        budget.tick();
    }
}

#[test]
fn large_reads_are_granted_in_order_as_frames_are_sent() {
    let budget = budget();
    let [first, second, third] = [100, 70, 10].map(|size| Read::new(&budget, size * MIB));
    assert!(first.is_granted() && !second.is_granted() && !third.is_granted());

    let frame = first.reservation.frame(vec![0; 10 * MIB]);
    assert!(!second.is_granted());
    drop(frame);
    assert!(second.is_granted() && !third.is_granted());
}

#[test]
fn oversized_reads_run_alone_and_delay_no_smaller_ones() {
    let budget = budget();
    let reads = [900, 300, 160, 160, 5].map(|size| Read::new(&budget, size * MIB));
    assert_eq!(reads.each_ref().map(Read::is_granted), [true, false, true, false, true]);
}

#[test]
fn cancelled_wait_unblocks_next_read_and_leaks_no_memory() {
    let budget = budget();
    let [first, second, third] = [100, 70, 10].map(|size| Read::new(&budget, size * MIB));
    drop(second);
    assert!(third.is_granted());

    let frame = first.reservation.frame(vec![0; 100]);
    drop((first, third));
    assert_eq!(budget.0.ledger.lock().reserved(), 100);
    drop(frame);
    assert!(budget.0.ledger.lock().accounts.is_empty());
}

#[test]
fn connection_reserves_at_most_half_of_a_size_class() {
    let budget = budget();
    let greedy = Client::default();
    let reads: Vec<_> = (0..5_000).map(|_| Read::on(&budget, &greedy, MIB)).collect();

    assert_eq!(reads.iter().filter(|read| read.is_granted()).count(), 32);
    assert!(Read::new(&budget, MIB).is_granted());
}

#[test]
fn first_frame_of_a_connection_never_waits() {
    let budget = budget();
    let _others: Vec<_> = (0..200).map(|_| Read::new(&budget, MIB / 4)).collect();

    let client = Client::default();
    let reads = [(); 2].map(|()| Read::on(&budget, &client, FRAME_BYTES));
    assert_eq!(reads.each_ref().map(Read::is_granted), [true, false]);
}

#[test]
fn stalled_and_trickling_clients_are_cancelled_while_others_wait() {
    let budget = budget();
    let reads = [(); 5].map(|()| Read::new(&budget, 30 * MIB));
    let [stalled, trickling, slow, encoding, _loading] = &reads;
    for read in [stalled, trickling, slow, encoding] {
        read.send();
    }
    encoding.reservation.start_encoding();
    let _waiting = Read::new(&budget, 160 * MIB);

    advance_past(&budget, 2 * CONTENDED_TICKS, || {
        trickling.receive(BYTES_PER_TICK_MIN / 4);
        slow.receive(BYTES_PER_TICK_MIN);
    });
    assert_eq!(reads.each_ref().map(Read::is_cancelled), [true, true, false, false, false]);
}

#[test]
fn stalled_stream_gets_longer_timeout_without_contention() {
    let budget = budget();
    let client = Client::default();
    let [stalled, slow] = [(); 2].map(|()| Read::on(&budget, &client, 30 * MIB));
    stalled.send();
    slow.send();

    advance_past(&budget, UNCONTENDED_TICKS / 2, || slow.receive(1_000));
    assert!(!stalled.is_cancelled());
    advance_past(&budget, UNCONTENDED_TICKS, || slow.receive(1_000));
    assert!(stalled.is_cancelled() && !slow.is_cancelled());
}

#[test]
fn timeouts_of_many_stalled_clients_do_not_add_up() {
    let budget = budget();
    let mut stalled: Vec<_> = (0..200).map(|_| Read::new(&budget, 100 * MIB)).collect();
    let healthy = Read::new(&budget, 100 * MIB);

    advance_past(&budget, CONTENDED_TICKS, || stalled.iter().for_each(Read::send));
    assert!(healthy.is_granted());
    drop(healthy);

    advance_past(&budget, LOST_TICKS_MAX, || stalled.iter().for_each(Read::send));
    assert_eq!(stalled[100].granted.as_mut().map(Receiver::try_recv), Some(Err(TryRecvError::Closed)));
    assert_eq!(budget.0.ledger.lock().waiting(), 0);
}

#[test]
fn multiplexed_connection_is_closed_only_if_it_buffers_too_much() {
    use futures::FutureExt;

    for (buffered, is_closed) in [(MIB, false), (33 * MIB, true)] {
        let budget = budget();
        let mut connection = Box::pin(Client::serve(None, None, async {
            Client::current().set_multiplexed();
            let read = Read::on(&budget, &Client::current(), 50 * MIB);
            read.send();
            let _frame = read.reservation.frame(vec![0; buffered]);
            std::future::pending::<()>().await;
        }));
        assert!((&mut connection).now_or_never().is_none());

        advance_past(&budget, UNCONTENDED_TICKS, || ());
        assert_eq!(connection.now_or_never().is_some(), is_closed);
        assert!(budget.0.ledger.lock().accounts.is_empty());
    }
}

#[tokio::test]
async fn exhausted_request_budget_admits_small_requests_and_renewals() {
    const CAPACITY: usize = 1 << 20;
    let budget = RequestBudget::new(CAPACITY, crate::metrics::Requests::new(&Default::default()));

    let requests = async {
        let charge = |path| Charge::new(crate::methods::Method::at(path));
        let mut put = charge("/etcdserverpb.KV/Put");
        put.raise(CAPACITY).unwrap();
        put.complete();
        assert_eq!(Charge::new(None).raise(FREE_BYTES), Ok(()));
        assert_eq!(charge("/v1/keys/filebeat").raise(FREE_BYTES + 1), Err(Exhausted));

        for path in
            ["/tenure.v1.Sessions/Beat", "/v1/registry/heartbeat", "/etcdserverpb.Lease/LeaseKeepAlive"]
        {
            assert_eq!(charge(path).raise(CAPACITY / 4), Ok(()));
            assert_eq!(charge(path).raise(CAPACITY / 4 + 1), Err(Exhausted));
        }

        // The bytes hold the charge.
        let (mut next, bytes) = (Charge::new(None), put.attach(Vec::new()));
        assert_eq!(next.raise(CAPACITY), Err(Exhausted));
        drop(bytes);
        assert_eq!(next.raise(CAPACITY), Ok(()));
    };
    Client::serve(None, Some(budget), requests).await;
}
