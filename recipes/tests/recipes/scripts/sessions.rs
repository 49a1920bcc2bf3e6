//! The clients of a script, and the commands that apply to both locks and elections.

use tenure_harness::script::Args;
use tenure_proto::etcdserverpb::TxnRequest;
use tenure_proto::tenure::v1::{Acquisition, Ended, SessionReport};
use tenure_recipes::session::OpenRequest;
use tenure_recipes::tracking::revocation;
use tenure_recipes::{Primitives, ROOT, SessionId, acquisitions, election, session};

use super::inbox::{Inbox, quote, remark, words};
use super::runner::{Result, Script, UNIX_MS, complete};

const DEFAULT_TTL_S: i64 = 10;
/// Session ids start here, so that they are recognisable in the text of a refusal.
const FIRST_SESSION: i64 = 0x5e55_0000;
/// Added to a session's id to get an unused lease id for the record of its end.
const END_RECORD_OFFSET: i64 = 0x1_0000;

pub struct Session {
    pub name: String,
    pub id: i64,
    pub is_renewed: bool,
    /// True while a task follows the session's reports.
    is_followed: bool,
}

/// An owner of locks or a candidate. Scripts write `ID@SESSION`, or one name if the two are equal.
#[derive(Clone)]
pub struct Client {
    pub name: String,
    pub id: String,
    pub session: i64,
}

impl Script {
    pub fn session(&mut self, name: &str) -> Result<&mut Session> {
        let session = self.sessions.iter_mut().find(|session| session.name == name);
        session.ok_or_else(|| format!("{name:?} has not opened a session").into())
    }

    pub fn client(&mut self, name: &str) -> Result<Client> {
        let (id, session) = name.split_once('@').unwrap_or((name, name));
        Ok(Client { name: name.to_owned(), id: id.to_owned(), session: self.session(session)?.id })
    }

    pub fn session_name(&self, id: i64) -> &str {
        &self.sessions.iter().find(|session| session.id == id).expect("the session is unknown").name
    }

    pub fn client_name(&self, id: &str, session: i64) -> String {
        let session = self.session_name(session);
        if id == session { id.to_owned() } else { format!("{id}@{session}") }
    }

    /// Returns the token that the argument `token` selects for a lock or election: by default the
    /// client's latest, or else its `previous` one, another client's latest, or a number.
    pub fn token(&self, client: &str, name: &str, args: &mut Args) -> Result<i64> {
        let argument = args.named("token");
        let (holder, age) = match argument.as_deref() {
            None => (client, 0),
            Some("previous") => (client, 1),
            Some(number) if let Ok(token) = number.parse() => return Ok(token),
            Some(other) => (other, 0),
        };

        let tokens = self.tokens.get(&(holder.to_owned(), name.to_owned()));
        let token = tokens.and_then(|tokens| tokens.iter().nth_back(age));
        token.copied().ok_or_else(|| format!("{holder} has had no such token of {name}").into())
    }

    /// Opens sessions. A name that was used before gets its former id again.
    pub fn open(&mut self, args: &mut Args) -> Result<()> {
        let ttl_s = args.named("ttl").map_or(Ok(DEFAULT_TTL_S), |ttl| ttl.parse())?;
        let request = OpenRequest { ttl_s, ..OpenRequest::default() };

        while let Ok(name) = args.string() {
            if self.session(&name).is_err() {
                let id = FIRST_SESSION + i64::try_from(self.sessions.len())?;
                self.sessions.push(Session { name: name.clone(), id, is_renewed: true, is_followed: false });
            }
            let id = self.session(&name)?.id;
            complete(session::open(&self.store, id, &request))?;
        }
        Ok(())
    }

    pub fn keep_sessions_alive(&self) -> Result<()> {
        for session in self.sessions.iter().filter(|session| session.is_renewed) {
            complete(self.store.keep_alive(session.id))?;
        }
        Ok(())
    }

    pub fn expire(&mut self, args: &mut Args) -> Result<()> {
        let session = self.session(&args.string()?)?.id;
        self.store.expire(session);
        Ok(())
    }

    /// Closes a session in the three steps of the server's `Sessions.Close`.
    pub fn close(&self, client: &Client) -> Result<String> {
        let session = client.session;
        for kv in self.store.keys(&ROOT.below(&["election"]).0).iter().filter(|kv| kv.lease == session) {
            complete(election::leave(&self.store, &kv.key))?;
        }
        complete(acquisitions::acknowledge_all(&self.store, SessionId(session), UNIX_MS))?;

        let unused_lease = session + END_RECORD_OFFSET;
        let existed = complete(session::close(&self.store, unused_lease, SessionId(session), UNIX_MS))?;
        Ok(if existed { "closed" } else { "the session had already ended" }.to_owned())
    }

    pub fn kill(&mut self, args: &mut Args) -> Result<String> {
        let session = self.session(&args.string()?)?.id;
        let reason = args.named("reason").unwrap_or_default();
        let ended = Ended { session, reason, skip_delay: args.flag("skip_delay"), ..Ended::default() };

        let existed = complete(acquisitions::kill(&self.store, session + END_RECORD_OFFSET, &ended))?;
        Ok(if existed { "killed" } else { "the session had already ended" }.to_owned())
    }

    /// Says whether the server would confirm a renewal of the client's session.
    pub fn renew(&self, client: &Client, args: &mut Args) -> Result<String> {
        let has_report = !args.flag("plain");
        if complete(revocation::is_untold(&self.store, SessionId(client.session), has_report))? {
            return Ok("not renewed: the response could not tell of a revocation".to_owned());
        }

        let is_alive = complete(self.store.keep_alive(client.session))?.is_some();
        Ok(if is_alive { "renewed" } else { "not renewed: the session has ended" }.to_owned())
    }

    pub fn acquisitions(&self, client: &Client) -> Result<String> {
        let report = complete(acquisitions::report(&self.store, SessionId(client.session)))?;
        Ok(describe_report(&self.inbox, report.as_ref()))
    }

    /// Starts a task that receives the later reports of the client's session, unless one is running.
    pub fn follow_acquisitions(&mut self, client: &Client) -> Result<()> {
        let name = self.session_name(client.session).to_owned();
        if std::mem::replace(&mut self.session(&name)?.is_followed, true) {
            return Ok(());
        }

        let mut reports = acquisitions::follow(&self.store, SessionId(client.session));
        let mut report = complete(reports.read())?;
        let inbox = self.inbox.clone();
        self.tasks.start(async move {
            while report.is_some() {
                reports.changed().await.unwrap();
                report = reports.read().await.unwrap();
                inbox.add(&name, describe_report(&inbox, report.as_ref()));
            }
        });
        Ok(())
    }

    pub fn end(&self, client: &Client, args: &mut Args) -> Result<String> {
        let mut ids = vec![args.number()?];
        while let Ok(id) = args.string() {
            ids.push(id.parse()?);
        }

        complete(acquisitions::end(&self.store, SessionId(client.session), &ids, UNIX_MS))?;
        Ok("ended".to_owned())
    }

    /// Runs a transaction under the guard that the client received with a token.
    pub fn write(&self, client: &Client, args: &mut Args) -> Result<String> {
        let name = args.string()?;
        let token = self.token(&client.name, &name, args)?;
        let compare = self.inbox.guard(&name, token).ok_or("no guard was received")?;

        let response =
            complete(self.store.txn(TxnRequest { compare: vec![compare], ..TxnRequest::default() }))?;
        let outcome = if response.succeeded { "accepted" } else { "rejected" };
        Ok(format!("the write with token {token} is {outcome}"))
    }
}

/// Describes a session's report, and keeps its guards.
fn describe_report(inbox: &Inbox, report: Option<&SessionReport>) -> String {
    let Some(report) = report else { return "the session has ended".to_owned() };
    if report.acquisitions.is_empty() {
        return "report: no acquisitions".to_owned();
    }

    let mut lines = Vec::new();
    for acquisition in &report.acquisitions {
        inbox.keep_guard(acquisition.guard.as_ref());
        lines.push(describe_acquisition(acquisition));
    }
    lines.join("\n")
}

fn describe_acquisition(acquisition: &Acquisition) -> String {
    let Acquisition { id, token, epoch, .. } = acquisition;
    let mut text = format!("report: acquisition {id} is {}", words(acquisition.state().as_str_name()));
    if let Some(revocation) = &acquisition.revocation {
        text += &format!(" ({}{})", words(revocation.cause().as_str_name()), quote(&revocation.reason));
    }

    text += &remark(*epoch != 0, format!("epoch {epoch}"));
    text += &remark(*token != 0, format!("token {token}"));
    if let Some(handover) = &acquisition.handover {
        text += &format!(", asked to hand over to {}", handover.to_candidate_id);
    }
    text + &remark(acquisition.release_requested.is_some(), "asked to release")
}
