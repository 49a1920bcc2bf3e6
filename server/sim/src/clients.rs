//! Clients that send requests. Each sends one request after another to the same member, until that
//! fails. A client chooses its next request from its random numbers and earlier responses. The
//! invariants check the journal afterwards; clients check nothing.

use std::time::Duration;

use bytes::Bytes;
use tenured::ids::Dice;

use crate::errand;
use crate::journal::{Ask, Journal, Told};
use crate::member::Member;

/// Prefix of keys that are put, swapped and deleted at random. There are few of them, so that
/// clients compete.
pub const PLAIN: &[u8] = b"k/";
/// Prefix of keys that are deleted only with their leases.
pub const LEASED: &[u8] = b"lease/";
const PLAIN_KEYS: u64 = 5;

/// The kind of work that a client does.
#[derive(Clone, Debug)]
pub enum Trade {
    /// Puts, swaps, deletes and reads plain keys.
    Worker,
    /// Compacts the history from time to time.
    Compactor,
    /// Holds one lease after another.
    Holder(Holding),
}

/// State of a client that holds a lease.
#[derive(Clone, Debug, Default)]
pub struct Holding {
    lease: Option<i64>,
    ttl_s: i64,
    keys: u64,
    /// Number of renewals left before it releases or abandons the lease.
    renewals: u64,
}

pub struct Client {
    number: usize,
    dice: Dice,
    trade: Trade,
    home: usize,
    /// The request in progress, and the time at which the client gives up.
    doing: Option<(usize, u64)>,
    next_ms: u64,
    made: u64,
    /// Last known revision of a plain key, and revision of the last response header.
    known_at: i64,
    header_at: i64,
    flaws: Flaws,
}

/// Planted bugs in clients.
#[derive(Clone, Copy, Debug, Default)]
pub struct Flaws {
    /// Sends linearizable reads as serializable ones.
    pub trusts: bool,
    /// Proposes a put a second time if the response takes long.
    pub proposes_anew: bool,
}

/// Time after which such a put is proposed again.
const IMPATIENCE: Duration = Duration::from_millis(300);

impl Client {
    pub fn new(number: usize, workload: Trade, rng: Dice, bugs: Flaws) -> Client {
        let member = number;
        Client {
            number,
            dice: rng,
            trade: workload,
            home: member,
            doing: None,
            next_ms: 0,
            made: 0,
            known_at: 0,
            header_at: 0,
            flaws: bugs,
        }
    }

    pub fn idle(&self) -> bool {
        self.doing.is_none()
    }

    /// Processes the response, and sends the next request unless `draining` is set.
    pub fn tick(&mut self, now_ms: u64, members: &[Member], journal: &Journal, draining: bool) {
        if let Some((exchange, deadline_ms)) = self.doing {
            if now_ms >= deadline_ms {
                journal.tell(exchange, Told::Unknown("the client gave up".into()));
            }
            let Some(reply) = journal.told(exchange) else { return };
            self.doing = None;
            self.hear(&reply, now_ms, members.len());
        }

        if draining || now_ms < self.next_ms {
            return;
        }

        self.home %= members.len();
        let member = &members[self.home];
        let Some(handles) = member.desk().filter(|_| member.serving()) else {
            self.move_on(now_ms, members.len());
            return;
        };

        let request = self.choose();
        let exchange = journal.ask(self.number, self.home, member.lives, request.clone());
        self.doing = Some((exchange, now_ms + 2_000 + self.dice.below(7_000)));

        // Planted bugs alter the request that is sent, but not the one in the journal.
        let sent = match request {
            Ask::Get { key, serializable } => {
                Ask::Get { key, serializable: serializable || self.flaws.trusts }
            }
            request => request,
        };

        let journal = journal.clone();
        if self.flaws.proposes_anew && matches!(sent, Ask::Put { .. }) {
            let handles = handles.clone();
            let journal = journal.clone();
            let duplicate = sent.clone();
            member.spawn(async move {
                tokio::time::sleep(IMPATIENCE).await;
                if journal.told(exchange).is_none() {
                    errand::run(&handles, duplicate).await;
                }
            });
        }
        member.spawn(async move { journal.tell(exchange, errand::run(&handles, sent).await) });
    }

    /// Switches to a random member after a short pause.
    fn move_on(&mut self, now_ms: u64, members: usize) {
        self.home = self.dice.below(members as u64) as usize;
        self.next_ms = now_ms + 10 + self.dice.below(200);
    }

    fn choose(&mut self) -> Ask {
        match self.trade.clone() {
            Trade::Worker => self.work(),
            Trade::Compactor if self.made.is_multiple_of(2) => {
                self.made += 1;
                Ask::Get { key: Bytes::from_static(b"k/a"), serializable: true }
            }
            Trade::Compactor => {
                self.made += 1;
                Ask::Compact { at: (self.header_at - self.dice.below(40) as i64).max(1) }
            }
            Trade::Holder(state) => self.hold(state),
        }
    }

    fn work(&mut self) -> Ask {
        let mut key = PLAIN.to_vec();
        key.push(b'a' + self.dice.below(PLAIN_KEYS) as u8);
        let key = Bytes::from(key);

        match self.dice.below(20) {
            0..=6 => Ask::Put { key, value: self.value(), lease: 0 },
            7..=11 => Ask::Get { key, serializable: false },
            12..=13 => Ask::Get { key, serializable: true },
            14..=17 => Ask::Swap { key, at: self.known_at, value: self.value() },
            _ => Ask::Delete { key },
        }
    }

    fn hold(&mut self, mut state: Holding) -> Ask {
        let request = match state.lease {
            None => {
                state = Holding {
                    keys: 1 + self.dice.below(3),
                    renewals: self.dice.below(8),
                    ttl_s: 1 + self.dice.below(4) as i64,
                    lease: None,
                };
                Ask::Grant { ttl_s: state.ttl_s }
            }
            Some(lease) if state.keys > 0 => {
                state.keys -= 1;
                let mut key = LEASED.to_vec();
                key.extend_from_slice(format!("{lease:x}/{}", state.keys).as_bytes());
                Ask::Put { key: key.into(), value: self.value(), lease }
            }
            Some(lease) if state.renewals > 0 => {
                state.renewals -= 1;
                if self.dice.below(5) == 0 { Ask::Left { lease } } else { Ask::Renew { lease } }
            }
            Some(lease) if self.dice.below(3) == 0 => Ask::Revoke { lease },
            // The lease is abandoned, as if the client had died.
            Some(lease) => Ask::Left { lease },
        };

        self.trade = Trade::Holder(state);
        request
    }

    /// Returns a value that no other request uses.
    fn value(&mut self) -> Bytes {
        self.made += 1;
        format!("{}-{}", self.number, self.made).into()
    }

    fn hear(&mut self, reply: &Told, now_ms: u64, members: usize) {
        self.next_ms = now_ms + self.dice.below(60);
        if let Some(revision) = reply.at() {
            self.header_at = revision;
            self.known_at = match reply {
                Told::Got { held: entry, .. } | Told::Swapped { held: entry @ Some(_), .. } => {
                    entry.as_ref().map_or(0, |entry| entry.at)
                }
                _ => revision,
            };
        }

        let failed = matches!(reply, Told::Unknown(_))
            || matches!(reply, Told::Refused(reason) if reason == "NoLeader");
        if failed {
            self.move_on(now_ms, members);
        }

        match &mut self.trade {
            Trade::Worker => {}
            Trade::Compactor => self.next_ms = now_ms + 500 + self.dice.below(1_500),
            Trade::Holder(state) => {
                let lease_ended = match reply {
                    Told::Granted { lease, ttl_s, .. } => {
                        state.lease = Some(*lease);
                        state.ttl_s = *ttl_s;
                        false
                    }
                    Told::Renewed { ttl_s } => *ttl_s <= 0,
                    Told::Revoked { .. } => true,
                    Told::Refused(reason) => reason != "NoLeader" && reason != "Busy",
                    Told::Left { granted_s, .. } => granted_s.is_none() || state.renewals == 0,
                    _ => false,
                };

                if lease_ended {
                    *state = Holding::default();
                } else if state.keys == 0 && !failed {
                    let third_of_ttl_ms = state.ttl_s.unsigned_abs() * 1_000 / 3;
                    self.next_ms = now_ms + third_of_ttl_ms / 2 + self.dice.below(third_of_ttl_ms + 1);
                }
            }
        }
    }
}
