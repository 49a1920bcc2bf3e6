//! The commands of locks.

use tenure_harness::script::Args;
use tenure_proto::tenure::v1::lock_event::ReleaseRequested;
use tenure_proto::tenure::v1::{LockGrant, LockHolder, LockMode, LockPolicy, LockSpec};
use tenure_recipes::Token;
use tenure_recipes::lock::{
    self, AcquireState, Acquired, BreakRequest, Converted, LockRequest, Owner, Waited,
};

use super::inbox::{Inbox, quote, remark, words};
use super::runner::{Result, Script, UNIX_MS, complete};
use super::sessions::Client;
use crate::lock::fixture::{exclusive, owner};

impl Client {
    fn owner(&self) -> Owner {
        owner(self.session, &self.id)
    }
}

impl Script {
    /// Requests locks. A queued client learns of its grant from its session's reports if the request
    /// has an acquisition id, and from a waiting call otherwise.
    pub fn acquire(&mut self, client: &Client, args: &mut Args) -> Result<String> {
        let may_queue = !args.flag("try");
        let acquisition_id = args.named_number("id")?;
        let is_tracked = acquisition_id != 0;
        let request = LockRequest {
            owner: client.owner(),
            delay_s: args.named("delay").map(|delay| delay.parse()).transpose()?,
            locks: parse_locks(args)?,
            acquisition_id,
            notify: is_tracked,
            ..LockRequest::default()
        };

        let acquired = complete(lock::acquire(&self.store, request, may_queue))?;
        if is_tracked {
            self.follow_acquisitions(client)?;
        }

        match acquired {
            Acquired::Granted { grants, .. } => Ok(describe_grants(&self.inbox, &grants)),
            Acquired::Busy { obstacle, .. } => Ok(format!("{obstacle} is busy")),
            Acquired::Queued(_) if is_tracked => Ok("queued".to_owned()),
            Acquired::Queued(place) => {
                let store = self.store.clone();
                let inbox = self.inbox.clone();
                let name = client.name.clone();
                self.tasks.start(async move {
                    let text = match lock::wait(&store, &place).await {
                        Ok(Waited::Granted { grants, .. }) => describe_grants(&inbox, &grants),
                        Ok(Waited::Gone { .. }) => "the wait ends without a grant".to_owned(),
                        Err(error) => format!("the wait ends: {error}"),
                    };
                    inbox.add(&name, text);
                });
                Ok("queued".to_owned())
            }
        }
    }

    pub fn release(&self, client: &Client, args: &mut Args) -> Result<String> {
        let name = args.string()?;
        let token = self.token(&client.name, &name, args)?;

        let released = complete(lock::release(&self.store, &name, Token(token), None, 0, UNIX_MS))?;
        Ok(released.map_or_else(|| not_current(token), |_| "released".to_owned()))
    }

    pub fn leave(&self, client: &Client, args: &mut Args) -> Result<String> {
        let names = [args.string()?];
        let existed = complete(lock::leave(&self.store, &names, &client.owner(), UNIX_MS))?;
        Ok(if existed { "left" } else { "neither holding nor waiting" }.to_owned())
    }

    pub fn convert(&self, client: &Client, args: &mut Args) -> Result<String> {
        let name = args.string()?;
        let mode = match args.string()?.as_str() {
            "shared" => LockMode::Shared,
            "exclusive" => LockMode::Exclusive,
            other => return Err(format!("unknown mode {other:?}").into()),
        };
        let token = self.token(&client.name, &name, args)?;

        let owner = client.owner();
        Ok(match complete(lock::convert(&self.store, &name, Token(token), mode, Some(&owner), UNIX_MS))? {
            Converted::Granted { grant, .. } => describe_grants(&self.inbox, &[grant]),
            Converted::Busy { grant, .. } => format!("{name} is busy; token {} stays valid", grant.token),
            Converted::NotCurrent { .. } => not_current(token),
        })
    }

    /// Opens the stream of the states of the client's request for one lock.
    pub fn follow(&mut self, client: &Client, args: &mut Args) -> Result<String> {
        let mut progress = lock::follow(&self.store, &args.string()?, &client.owner())?;
        let inbox = self.inbox.clone();
        let name = client.name.clone();

        self.tasks.start(async move {
            while let Some((state, _)) = progress.next().await.unwrap() {
                inbox.add(&name, format!("stream: {}", describe_state(&inbox, state)));
            }
            inbox.add(&name, "stream: closed".to_owned());
        });
        Ok(String::new())
    }

    /// Parses the arguments `CLIENT LOCK`. Returns the lock's name and the client's token.
    fn parse_grant(&self, args: &mut Args) -> Result<(String, i64)> {
        let holder = args.string()?;
        let name = args.string()?;
        let token = self.token(&holder, &name, args)?;
        Ok((name, token))
    }

    pub fn check(&self, args: &mut Args) -> Result<String> {
        let (name, token) = self.parse_grant(args)?;
        let checked = complete(lock::check(&self.store, &name, Token(token), None))?;

        let verdict = if checked.current { format!("token {token} is current") } else { not_current(token) };
        Ok(format!("{verdict}; tokens below {} are stale", checked.floor))
    }

    pub fn ask_release(&self, args: &mut Args) -> Result<String> {
        let (name, token) = self.parse_grant(args)?;
        let reason = args.named("reason").unwrap_or_default();
        let request = ReleaseRequested { reason, by: args.named("by").unwrap_or_default() };

        let is_asked = complete(lock::request_release(&self.store, &name, Token(token), None, &request))?;
        Ok(if is_asked { "asked".to_owned() } else { not_current(token) })
    }

    pub fn break_grant(&self, args: &mut Args) -> Result<String> {
        let skip_delay = args.flag("skip_delay");
        let (name, token) = self.parse_grant(args)?;
        let reason = args.named("reason").unwrap_or_default();
        let request = BreakRequest { reason, skip_delay, ..BreakRequest::default() };

        let broken = complete(lock::break_grant(&self.store, &name, Token(token), None, &request))?;
        Ok(broken.map_or_else(|| not_current(token), |_| "broken".to_owned()))
    }

    pub fn set_lock_policy(&self, args: &mut Args) -> Result<String> {
        let name = args.string()?;
        let policy = LockPolicy {
            capacity: args.named_number("capacity")?.try_into()?,
            delay_s: args.named_number("delay")?,
            queue_max: args.named_number("queue_max")?.try_into()?,
        };

        complete(lock::set_policy(&self.store, &name, &policy))?;
        Ok("the policy is set".to_owned())
    }

    pub fn inspect(&self, args: &mut Args) -> Result<String> {
        let name = args.string()?;
        let default_limit = 0;
        let inspected = complete(lock::inspect(&self.store, &name, default_limit))?;

        let describe = |holder: &LockHolder| {
            let client = self.client_name(&holder.owner_id, holder.session_id);
            format!("{client} ({}), token {}", describe_mode(holder.mode(), holder.permits), holder.token)
        };
        let mut lines = Vec::new();
        lines.extend(inspected.holders.iter().map(|holder| format!("holder: {}", describe(holder))));
        lines.extend(inspected.lock.revoked.iter().map(|holder| format!("revoked: {}", describe(holder))));
        lines.extend(inspected.lock.delay.map(|delay| format!("lock delay: {}s left", delay.remaining_s)));
        for waiter in &inspected.waiters {
            lines.push(format!("waiter: {}", self.client_name(&waiter.owner_id, waiter.session_id)));
        }
        Ok(if lines.is_empty() { format!("{name} is free") } else { lines.join("\n") })
    }
}

/// Parses the names of locks. The word `shared` applies to the lock before it.
fn parse_locks(args: &mut Args) -> Result<Vec<LockSpec>> {
    let permits = args.named_number("permits")?.try_into()?;
    let capacity = args.named_number("capacity")?.try_into()?;
    let mode = if permits > 0 { LockMode::Permits } else { LockMode::Exclusive };

    let mut locks: Vec<LockSpec> = Vec::new();
    while let Ok(word) = args.string() {
        match locks.last_mut() {
            Some(last) if word == "shared" => last.set_mode(LockMode::Shared),
            _ => locks.push(LockSpec { mode: mode.into(), permits, capacity, ..exclusive(&word) }),
        }
    }
    Ok(locks)
}

pub fn describe_mode(mode: LockMode, permits: u32) -> String {
    match (mode, permits) {
        (LockMode::Permits, 1) => "1 permit".to_owned(),
        (LockMode::Permits, _) => format!("{permits} permits"),
        (LockMode::Exclusive, _) => "exclusive".to_owned(),
        (LockMode::Shared, _) => "shared".to_owned(),
    }
}

/// Describes grants, and keeps their guards.
fn describe_grants(inbox: &Inbox, grants: &[LockGrant]) -> String {
    let mut lines = Vec::new();
    for grant in grants {
        inbox.keep_guard(grant.guard.as_ref());
        let mode = describe_mode(grant.mode(), grant.permits);
        lines.push(format!("granted {} ({mode}), token {}", grant.name, grant.token));
    }
    lines.join("\n")
}

fn describe_state(inbox: &Inbox, state: AcquireState) -> String {
    match state {
        AcquireState::Queued(_) => "queued".to_owned(),
        AcquireState::Granted(grant) => describe_grants(inbox, &[grant]),
        AcquireState::ReleaseRequested(request) => {
            format!("asked by {} to release{}", request.by, quote(&request.reason))
        }
        AcquireState::Ended(ended) => {
            let token = remark(ended.token != 0, format!("token {}", ended.token));
            format!("ended ({}){token}{}", words(ended.how().as_str_name()), quote(&ended.reason))
        }
    }
}

fn not_current(token: i64) -> String {
    format!("token {token} is not current")
}
