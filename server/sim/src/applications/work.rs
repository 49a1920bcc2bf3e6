//! The code that runs under a grant. It acts every few milliseconds, and writes under its guard.

use std::time::Duration;

use bytes::Bytes;
use tenure_client::{Error, Held};
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_proto::etcdserverpb::PutRequest;
use tokio::time::Instant;
use tonic::{Code, Request};

use super::context::Context;
use super::record::{Holding, Mode};
use crate::journal::Moment;

/// Prefix of the keys that are written under a guard. Their values are `TOKEN HOLDER_KEY`.
pub const GUARDED: &str = "guarded/";

#[derive(Clone, Copy)]
pub struct Work {
    pub mode: Mode,
    pub requested: Moment,
    /// `None` lasts until the grant ends.
    pub duration: Option<Duration>,
    /// It never checks its grant, and relies on the library to drop it in time.
    pub is_stubborn: bool,
}

impl Work {
    /// Returns exclusive work without an end, which is requested now.
    pub fn new(context: &Context) -> Work {
        Work {
            mode: Mode::Exclusive,
            requested: context.journal.moment(),
            duration: None,
            is_stubborn: false,
        }
    }

    /// Runs the work. Sometimes leaves a write behind, which is sent after the grant has ended.
    pub async fn run(self, context: &Context, held: &Held) {
        if context.one_in(3) {
            let context = context.clone();
            let held = held.clone();
            tokio::spawn(async move {
                context.pause(2_000).await;
                write(&context, &held).await;
            });
        }

        tokio::select! {
            biased;
            () = self.act(context, held) => {}
            never = keep_writing(context, held) => match never {},
        }
    }

    async fn act(self, context: &Context, held: &Held) {
        let started = Instant::now();
        let mut index = None;

        while self.is_stubborn || held.check().is_ok() {
            let now = context.journal.moment();
            let index = *index.get_or_insert_with(|| self.record_start(context, held, now));
            context.record().holdings[index].last_action = now;

            if self.duration.is_some_and(|duration| started.elapsed() >= duration) {
                return;
            }
            context.pause(20).await;
        }
    }

    /// Adds a holding to the record, and returns its index.
    fn record_start(self, context: &Context, held: &Held, now: Moment) -> usize {
        let holding = Holding {
            pid: context.pid,
            name: held.name().to_owned(),
            mode: self.mode,
            session: held.session().id(),
            holder_key: holder_key(held),
            token: held.token(),
            requested: self.requested,
            first_action: now,
            last_action: now,
        };
        context.record_holding(holding)
    }
}

async fn keep_writing(context: &Context, held: &Held) -> ! {
    loop {
        context.pause(600).await;
        write(context, held).await;
    }
}

/// Writes with the guard as the condition of a transaction, or as text in the call's metadata.
async fn write(context: &Context, held: &Held) {
    let holder_key = holder_key(held);
    let value = [format!("{} ", held.token()).as_bytes(), &holder_key].concat();
    let key = format!("{GUARDED}{}", held.name());

    let is_refused = if context.one_in(4) {
        let Some(channel) = context.channel().await else { return };
        let mut request =
            Request::new(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() });
        request.metadata_mut().insert("tenure-guard", held.guard().text.parse().expect("a guard is ASCII"));
        KvClient::new(channel)
            .put(request)
            .await
            .is_err_and(|status| status.code() == Code::FailedPrecondition)
    } else {
        matches!(held.kv().put(key, value).await, Err(Error::Stale(_)))
    };

    if is_refused {
        context.record().stale_guards.push((holder_key, held.token()));
    }
}

fn holder_key(held: &Held) -> Bytes {
    held.guard().compare.as_ref().map(|compare| compare.key.clone()).unwrap_or_default()
}
