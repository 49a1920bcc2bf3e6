//! The language of the golden scripts. Two peers run them: `Solo` in the state machine's tests,
//! and a real etcd in the server's oracle test. Each line is a command. Its output depends only on
//! the response messages, so that both peers print the same. This module does not know how a peer
//! is reached.
//!
//! ```text
//! put KEY VALUE [lease=ID] [prev] [ignore_value] [ignore_lease]
//! get KEY [RANGE] [rev=N] [limit=N] [order=ascend|descend|N] [sort=version|create|mod|value|N] [keys_only] [count_only]
//!         [serializable] [min_mod=N] [max_mod=N] [min_create=N] [max_create=N]
//! del KEY [RANGE] [prev]
//! RANGE: end=KEY | prefix | onwards
//! txn                       opens a transaction; `commit` sends it
//! if TARGET KEY eq|ne|gt|lt VALUE [RANGE]       TARGET: version, create, mod, value, lease, or a number
//! then|else put .. | get .. | del .. | nothing  one operation; times=N repeats it N times, with keys numbered from 1
//! then|else txn             opens a nested transaction; `end` closes it
//! compact REVISION [physical]
//! grant ID TTL | revoke ID | keepalive ID | ttl ID | leases
//! alarm get|raise|clear [member=N] [kind=nospace|corrupt|N]
//! watch KEY [RANGE] [id=N] [from=REVISION] [prev] [progress] [no_put] [no_delete] [fragment]
//! cancel ID | progress      `NAME: watch ..` uses the stream of that name; without a name, the unnamed stream
//! poll N                    waits for N responses of the stream
//! state                     all keys, all leases
//! advance MS | restart | change_leader | tick | sweep KEYS | remaining ID      in memory only
//! ```
//!
//! Keys and values are bytes. A character stands for the byte with its number: `"\xff"` is 255.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::{Path, PathBuf};

use goldenscript::{Command, Context, Runner};
use tenure_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, RangeRequest, TxnRequest,
};

mod args;
mod in_memory;
mod peer;
mod request;
pub mod show;
mod txn_builder;

pub use args::Args;
pub use in_memory::InMemory;
pub use peer::{Peer, PeerResult};

use txn_builder::TxnBuilder;

/// Returns the path and the text of each script below a folder, in order. Paths are relative to the
/// folder.
pub fn scripts(root: &Path) -> Vec<(String, String)> {
    let mut scripts = Vec::new();
    for folder in entries(root).into_iter().filter(|path| path.is_dir()) {
        for script in entries(&folder) {
            let name = script.strip_prefix(root).expect("the script is below the root").display().to_string();
            let text = std::fs::read_to_string(&script).unwrap_or_else(|error| panic!("{name}: {error}"));
            scripts.push((name, text));
        }
    }
    scripts
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let mut paths: Vec<PathBuf> =
        entries.map(|entry| entry.expect("cannot read a directory entry").path()).collect();
    paths.sort();
    paths
}

type Output = Result<String, Box<dyn Error>>;

/// A running script with its own peer.
pub struct Script<P> {
    peer: P,
    txn_builder: Option<TxnBuilder>,
    /// Watch streams that the script has used. At its end none may have responses left.
    streams: BTreeSet<String>,
}

impl<P: Peer> Script<P> {
    pub fn new(peer: P) -> Script<P> {
        Script { peer, txn_builder: None, streams: BTreeSet::new() }
    }

    fn key_value(&mut self, name: &str, args: &mut Args) -> Output {
        Ok(match name {
            "put" => show::put(&self.peer.put(request::put(args)?)),
            "get" => show::get(&self.peer.range(request::range(args)?)),
            "del" => show::del(&self.peer.delete_range(request::delete_range(args)?)),
            "compact" => show::compact(&self.peer.compact(request::compact(args)?)),
            "alarm" => show::alarm(&self.peer.alarm(request::alarm(args)?)),
            "state" => self.state(),
            _ => return Err(format!("unknown command {name}").into()),
        })
    }

    fn txn(&mut self, name: &str, args: &mut Args) -> Output {
        if name == "txn" {
            self.txn_builder = Some(TxnBuilder::default());
            return Ok(String::new());
        }

        let builder = self.txn_builder.as_mut().ok_or("no transaction is open; start one with `txn`")?;
        match name {
            "if" => builder.compare(request::compare(args)?),
            "then" | "else" => builder.operation(name == "then", args)?,
            "end" => builder.close()?,
            _ => {
                let txn: TxnRequest = self
                    .txn_builder
                    .take()
                    .ok_or("no transaction is open; start one with `txn`")?
                    .finish()?;
                return Ok(show::txn(&self.peer.txn(txn)));
            }
        }
        Ok(String::new())
    }

    fn lease(&mut self, name: &str, args: &mut Args) -> Output {
        if name == "leases" {
            return Ok(show::leases(&self.peer.leases()));
        }

        let id = args.number()?;
        Ok(match name {
            "grant" => {
                let response = self.peer.lease_grant(LeaseGrantRequest { id, ttl: args.number()? });
                show::grant(&response, id == 0)
            }
            "revoke" => show::revoke(&self.peer.lease_revoke(LeaseRevokeRequest { id })),
            "keepalive" => show::keep_alive(&self.peer.keep_alive(id)),
            "ttl" => show::time_to_live(&self.peer.time_to_live(LeaseTimeToLiveRequest { id, keys: true })),
            _ => show::remaining(&self.peer.time_to_live(LeaseTimeToLiveRequest { id, keys: false })),
        })
    }

    fn watch(&mut self, stream: &str, name: &str, args: &mut Args) -> Output {
        self.streams.insert(stream.to_string());
        if name == "poll" {
            let count = args.number()? as usize;
            return Ok(show::watch(&self.peer.receive(stream, count), count));
        }

        let request = match name {
            "watch" => request::watch(args)?,
            "cancel" => request::cancel(args.number()?),
            _ => request::progress(),
        };
        self.peer.send(stream, request);
        Ok(String::new())
    }

    fn in_memory(&mut self, name: &str, args: &mut Args) -> Output {
        match name {
            "advance" => self.peer.advance(u64::try_from(args.number()?)?),
            "restart" => self.peer.restart()?,
            "change_leader" => self.peer.change_leader(),
            "tick" => self.peer.tick_progress(),
            _ => self.peer.sweep(usize::try_from(args.number()?)?),
        }
        Ok(String::new())
    }

    fn state(&mut self) -> String {
        let all_keys = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            serializable: true,
            ..Default::default()
        };
        let mut state = show::state(&self.peer.range(all_keys));

        let leases = self.peer.leases().map_or_else(|_| Vec::new(), |response| response.leases);
        let mut ids: Vec<i64> = leases.iter().map(|lease| lease.id).collect();
        ids.sort_unstable();
        for id in ids {
            let response = self.peer.time_to_live(LeaseTimeToLiveRequest { id, keys: true });
            state.push_str(&show::lease(&response));
        }
        state
    }
}

impl<P: Peer> Runner for Script<P> {
    type Command = Command;

    fn run(&mut self, command: &Command, context: &Context) -> Output {
        let stream = context.prefix.as_deref().unwrap_or_default();
        let name = command.name.as_str();
        let mut args = Args::from_command(command);

        let output = match name {
            "txn" | "if" | "then" | "else" | "end" | "commit" => self.txn(name, &mut args),
            "grant" | "revoke" | "keepalive" | "ttl" | "remaining" | "leases" => self.lease(name, &mut args),
            "watch" | "cancel" | "progress" | "poll" => self.watch(stream, name, &mut args),
            "advance" | "restart" | "change_leader" | "tick" | "sweep" => self.in_memory(name, &mut args),
            _ => self.key_value(name, &mut args),
        }?;

        args.finish()?;
        Ok(output)
    }

    fn end_script(&mut self) -> Result<(), Box<dyn Error>> {
        if self.txn_builder.is_some() {
            return Err("a txn was opened and not committed".into());
        }

        for stream in &self.streams {
            let unread = self.peer.receive(stream, 0);
            if !unread.is_empty() {
                let unread = show::watch(&unread, unread.len());
                return Err(format!("stream {stream:?} has unread responses:\n{unread}").into());
            }
        }
        Ok(())
    }
}
