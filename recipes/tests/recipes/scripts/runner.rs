//! Dispatches the commands of a script, moves its clock, and prints what follows from each command.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use goldenscript::{Block, Command, Context, Runner};
use tenure_harness::script::Args;
use tenure_proto::mvccpb::KeyValue;
use tenure_recipes::layout::InternalKey;
use tenure_recipes::{Changes, Error, Primitives, ROOT, Refusal, election, lock};

use super::inbox::Inbox;
use super::sessions::{Client, Session};
use super::transitions::Edit;
use crate::lock::fixture::LockSnapshot;
use crate::support::store::StoreWatch;
use crate::support::{Store, Tasks};

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

pub const OPERATOR: &str = "operator";
/// The time that the recipes store for display.
pub const UNIX_MS: i64 = 0;
/// The resolution of the printed times.
const CLOCK_STEP: Duration = Duration::from_millis(100);
/// Width of the column that has the time and the revision, or the recipient.
const MARGIN: usize = 14;

/// A running script, with its own server in memory.
pub struct Script {
    pub store: Store,
    /// The streams and waiting calls of the clients.
    pub tasks: Tasks,
    pub inbox: Inbox,
    pub sessions: Vec<Session>,
    /// The tokens that each client has had for each lock or election, the oldest first.
    pub tokens: BTreeMap<(String, String), Vec<i64>>,
    pub transfer_count: usize,
    now: Duration,
    changes: StoreWatch,
    /// The keys at the last printed revision.
    keys: BTreeMap<Bytes, KeyValue>,
    has_reconciler: bool,
    /// The keys that have been deleted since the reconciler last ran.
    deleted: Vec<Bytes>,
    /// The output of the current block.
    output: String,
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, context: &Context) -> Result<String> {
        let mut args = Args::from_command(command);
        match &context.prefix {
            Some(caller) => self.call(caller, &command.name, &mut args)?,
            None => self.change_environment(&command.name, &mut args)?,
        }
        args.finish()?;

        self.settle()?;
        self.check_locks();
        // The output is returned with the block, because goldenscript would prefix it with the caller.
        Ok(String::new())
    }

    fn end_block(&mut self, _: &Block) -> Result<String> {
        let output = std::mem::take(&mut self.output);
        Ok(if output.is_empty() { "(no transition)".to_owned() } else { output })
    }
}

impl Script {
    pub fn new() -> Script {
        let store = Store::default();
        store.start_wall_clock();
        let (from, to) = ROOT.below(&[]);
        let changes = complete(store.watch(from, to, store.revision() + 1)).unwrap();

        Script {
            store,
            tasks: Tasks::default(),
            inbox: Inbox::default(),
            sessions: Vec::new(),
            tokens: BTreeMap::new(),
            transfer_count: 0,
            now: Duration::ZERO,
            changes,
            keys: BTreeMap::new(),
            has_reconciler: true,
            deleted: Vec::new(),
            output: String::new(),
        }
    }

    /// Runs a command without a caller.
    fn change_environment(&mut self, command: &str, args: &mut Args) -> Result<()> {
        match command {
            "open" => self.open(args)?,
            "pause" => self.session(&args.string()?)?.is_renewed = false,
            "resume" => self.session(&args.string()?)?.is_renewed = true,
            "expire" => self.expire(args)?,
            "wait" => self.wait(Duration::try_from_secs_f64(args.string()?.parse()?)?)?,
            "restore" => self.store.restore(),
            "stop_reconciler" => self.has_reconciler = false,
            "start_reconciler" => self.has_reconciler = true,
            _ => return Err("unknown command, or its caller is missing".into()),
        }
        Ok(())
    }

    /// Makes a call, and adds its response or refusal to the caller's messages. The response of a
    /// call that opens a stream is empty.
    fn call(&mut self, caller: &str, command: &str, args: &mut Args) -> Result<()> {
        let result = match (caller, command) {
            (_, "observe") => self.observe(caller, args),
            (OPERATOR, _) => self.call_as_operator(command, args),
            _ => self.client(caller).and_then(|client| self.call_as_client(&client, command, args)),
        };

        let response = match result {
            Ok(response) => response,
            Err(error) => match error.downcast_ref() {
                Some(Error::Refused(refusal)) => self.describe_refusal(refusal),
                _ => return Err(error),
            },
        };
        self.inbox.add(caller, response);
        Ok(())
    }

    fn call_as_client(&mut self, client: &Client, command: &str, args: &mut Args) -> Result<String> {
        match command {
            "close" => self.close(client),
            "renew" => self.renew(client, args),
            "acquisitions" => self.acquisitions(client),
            "end" => self.end(client, args),
            "write" => self.write(client, args),

            "acquire" => self.acquire(client, args),
            "release" => self.release(client, args),
            "leave" => self.leave(client, args),
            "convert" => self.convert(client, args),
            "follow" => self.follow(client, args),

            "campaign" => self.campaign(client, args),
            "stand" => self.stand(client, args),
            "update" => self.update(client, args),
            "proclaim" => self.proclaim(client, args),
            "resign" => self.resign(client, args),
            "withdraw" => self.withdraw(client),
            _ => Err("unknown command for a client".into()),
        }
    }

    fn call_as_operator(&mut self, command: &str, args: &mut Args) -> Result<String> {
        match command {
            "kill" => self.kill(args),
            "count_keys" => self.count_keys(args),

            "inspect" => self.inspect(args),
            "check" => self.check(args),
            "ask_release" => self.ask_release(args),
            "break" => self.break_grant(args),
            "lock_policy" => self.set_lock_policy(args),

            "leader" => self.leader(),
            "history" => self.history(),
            "depose" => self.depose(args),
            "transfer" => self.transfer(args),
            "policy" => self.set_policy(args),
            _ => Err("unknown command for the operator".into()),
        }
    }

    fn describe_refusal(&self, refusal: &Refusal) -> String {
        let details = refusal.details.iter().map(|(name, value)| format!(" {name}={value}"));
        let text =
            format!("refused, {}{}\n{}", refusal.reason.name(), String::from_iter(details), refusal.text);
        self.sessions
            .iter()
            .fold(text, |text, session| text.replace(&format!("{:x}", session.id), &session.name))
    }

    fn count_keys(&self, args: &mut Args) -> Result<String> {
        let prefix = format!("/_tenure/{}", args.string()?);
        Ok(format!("keys below {prefix}: {}", self.store.keys(prefix.as_bytes()).len()))
    }

    /// Advances the clock. Sessions are renewed at each full second, unless they are paused.
    fn wait(&mut self, duration: Duration) -> Result<()> {
        let end = self.now + duration;
        while self.now < end {
            self.now += CLOCK_STEP;
            self.store.advance(CLOCK_STEP.as_millis().try_into()?);
            if self.now.subsec_millis() == 0 {
                self.keep_sessions_alive()?;
            }
            self.settle()?;
        }
        Ok(())
    }

    /// Lets the clients and the reconciler react until nothing happens any more, and prints it.
    fn settle(&mut self) -> Result<()> {
        self.print()?;
        loop {
            self.tasks.settle();
            self.print()?;
            if !self.has_reconciler || self.deleted.is_empty() {
                return Ok(());
            }
            self.reconcile()?;
        }
    }

    /// Runs the due transitions of the locks and elections that have lost a key, as the server does.
    fn reconcile(&mut self) -> Result<()> {
        let deleted = std::mem::take(&mut self.deleted);
        for key in &deleted {
            match InternalKey::parse(key) {
                Some(InternalKey::Lock(name, _)) => {
                    complete(lock::reconcile_after(&self.store, &name, &deleted, UNIX_MS))?;
                }
                Some(InternalKey::Election(name, _)) => {
                    complete(election::reconcile(&self.store, &name))?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Prints the new revisions, and then the new messages.
    fn print(&mut self) -> Result<()> {
        while let Some(change) = self.changes.next().now_or_never().transpose()? {
            let edits = Edit::apply(&change, &mut self.keys);
            self.deleted.extend(edits.iter().filter_map(Edit::deleted_key));
            self.remember_tokens(&edits);

            let heading = format!("{:.1}s rev {}", self.now.as_secs_f64(), change.revision);
            self.print_lines(&heading, &self.describe_revision(&edits).join("\n"));
        }

        for (recipient, text) in self.inbox.take() {
            self.print_lines(&format!("to {recipient}"), &text);
        }
        Ok(())
    }

    fn print_lines(&mut self, mut heading: &str, text: &str) {
        for line in text.lines() {
            self.output += &format!("{heading:MARGIN$} {line}\n");
            heading = "";
        }
    }

    /// Checks the invariants of the keys of every lock.
    fn check_locks(&self) {
        let keys = self.store.keys(&ROOT.below(&["lock"]).0);
        let names: BTreeSet<String> =
            keys.iter().filter_map(|kv| Some(lock::keys::part(&kv.key)?.0)).collect();

        for name in names {
            // The record of a lock counts a revoked holder until its barrier is gone.
            let barriers = self.store.keys(&ROOT.below(&["lock", &name, "revoked"]).0);
            let is_settled = self.has_reconciler && barriers.is_empty();
            LockSnapshot::of(keys.clone(), &name).check(&name, is_settled);
        }
    }
}

/// Runs a call that waits for no other client, and returns its result.
pub fn complete<T>(call: impl Future<Output = T>) -> T {
    // A call that runs several requests at once may yield between them.
    const POLLS_MAX: usize = 100;

    let mut call = pin!(call);
    (0..POLLS_MAX).find_map(|_| call.as_mut().now_or_never()).expect("the call waits")
}
