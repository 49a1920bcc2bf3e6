//! The subcommand `txn`, which evaluates compares and runs the operations that depend on them in
//! one transaction.

mod grammar;
mod quotes;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use clap::Args;
use serde_json::{Value, json};
use tenure_client::proto::etcdserverpb::response_op::Response;
use tenure_client::proto::etcdserverpb::{RequestOp, ResponseOp};
use tenure_client::{Kv, Outcome};

use self::grammar::{Keys, Operation};
use super::{GuardArgs, pair_json};
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::{self, Format, Output, print_json, print_line};

const EXAMPLES: &str = "\
Conditions: absent(KEY), present(KEY), or one of value(KEY), version(KEY), created(KEY),
changed(KEY) and lease(KEY), followed by =, !=, < or > and an operand.

Operations: put KEY VALUE, get KEY, del KEY. `get KEY...` and `del KEY...` apply to all keys with
the prefix KEY.

Everything after `put KEY ` is the value, including whitespace and newlines. Keys and values may be
quoted as in etcdctl: \"...\" supports escapes such as \\n, and '...' is literal. Quotes inside a
value, as in JSON, are kept. Ambiguous input is rejected.

Exits with 0 if all conditions hold, and with 1 otherwise.

Examples:
  tenure txn --when 'absent(leader)' --then 'put leader me' --else 'get leader'
  tenure txn --when 'value(state)=ready' --then 'put state done' \\
      --then 'del jobs/...'
  tenure txn --then 'put config {\"colour\": \"blue\"}' \\
      --then 'put \"a key\" \"a value\"'";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Txn {
    /// Condition to check; repeatable
    #[arg(long, value_name = "COMPARE")]
    when: Vec<OsString>,
    /// Operation to run if all conditions hold; repeatable
    #[arg(long, value_name = "OPERATION")]
    then: Vec<OsString>,
    /// Operation to run otherwise; repeatable
    #[arg(long = "else", value_name = "OPERATION")]
    otherwise: Vec<OsString>,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    guarded: GuardArgs,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Txn {
    /// Commits the transaction and prints its results. Fails if a condition was not met, even though
    /// the `--else` operations have run.
    pub async fn run(self) -> Result<(), Failure> {
        // Unlike etcdctl, this subcommand takes the transaction only from its flags.
        if self.when.is_empty() && self.then.is_empty() && self.otherwise.is_empty() {
            let text = "the transaction is empty: pass --when, --then or --else; standard input is not read";
            return Err(Failure::failed(text));
        }

        let kv = self.guarded.kv(&self.endpoints.client()?)?;
        let mut txn = kv.txn();
        for text in &self.when {
            txn = txn.when(grammar::parse_compare(text.as_bytes()).map_err(Failure::failed)?);
        }
        for text in &self.then {
            txn = txn.then(parse_request_op(&kv, text)?);
        }
        for text in &self.otherwise {
            txn = txn.otherwise(parse_request_op(&kv, text)?);
        }

        let outcome = txn.commit().await?;
        self.print(&outcome)?;
        if outcome.succeeded { Ok(()) } else { Err(Failure::failed("a transaction condition was not met")) }
    }

    fn print(&self, outcome: &Outcome) -> Result<(), Failure> {
        if self.output.format == Format::Json {
            let responses: Vec<Value> = outcome.responses.iter().map(response_json).collect();
            let json = json!({ "succeeded": outcome.succeeded, "revision": outcome.revision, "responses": responses });
            return print_json(&json);
        }

        for response in &outcome.responses {
            match &response.response {
                Some(Response::ResponseRange(range)) => {
                    for pair in &range.kvs {
                        print_line(&format!(
                            "{} = {}",
                            output::escape_bytes(&pair.key),
                            output::escape_bytes(&pair.value)
                        ))?;
                    }
                }
                Some(Response::ResponseDeleteRange(result)) => {
                    print_line(&format!("{} removed", result.deleted))?
                }
                Some(Response::ResponsePut(_)) => {
                    print_line(&format!("written at revision {}", outcome.revision))?
                }
                Some(Response::ResponseTxn(_)) | None => {}
            }
        }
        Ok(())
    }
}

fn response_json(response: &ResponseOp) -> Value {
    match &response.response {
        Some(Response::ResponseRange(range)) => {
            json!({ "get": range.kvs.iter().map(pair_json).collect::<Vec<_>>() })
        }
        Some(Response::ResponseDeleteRange(result)) => json!({ "deleted": result.deleted }),
        Some(Response::ResponsePut(_)) => json!({ "put": true }),
        Some(Response::ResponseTxn(_)) | None => Value::Null,
    }
}

fn parse_request_op(kv: &Kv, text: &OsStr) -> Result<RequestOp, Failure> {
    Ok(match grammar::parse_operation(text.as_bytes()).map_err(Failure::failed)? {
        Operation::Put { key, value } => kv.put(key, value).into(),
        Operation::Get(Keys::One(key)) => kv.get(key).into(),
        Operation::Get(Keys::Prefix(prefix)) => kv.get(prefix).prefix().into(),
        Operation::Get(Keys::Range(from, to)) => kv.get(from).to(to).into(),
        Operation::Delete(Keys::One(key)) => kv.delete(key).into(),
        Operation::Delete(Keys::Prefix(prefix)) => kv.delete(prefix).prefix().into(),
        Operation::Delete(Keys::Range(from, to)) => kv.delete(from).to(to).into(),
    })
}
