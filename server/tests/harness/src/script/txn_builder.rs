//! A transaction that a script composes line by line.

use std::error::Error;

use bytes::Bytes;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};

use super::args::Args;
use super::request;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The open transactions, the outermost first. The flag tells whether a nested one belongs to the
/// `success` branch of the one around it.
pub struct TxnBuilder {
    open: Vec<(bool, TxnRequest)>,
}

impl Default for TxnBuilder {
    fn default() -> TxnBuilder {
        TxnBuilder { open: vec![(true, TxnRequest::default())] }
    }
}

impl TxnBuilder {
    pub fn compare(&mut self, compare: Compare) {
        self.innermost().compare.push(compare);
    }

    pub fn operation(&mut self, success: bool, args: &mut Args) -> Result<()> {
        let name = args.string()?;
        if name == "txn" {
            self.open.push((success, TxnRequest::default()));
            return Ok(());
        }

        let times = args.named("times").map(|arg| arg.parse::<usize>()).transpose()?;
        let request = match name.as_str() {
            "put" => Some(Request::RequestPut(request::put(args)?)),
            "get" => Some(Request::RequestRange(request::range(args)?)),
            "del" => Some(Request::RequestDeleteRange(request::delete_range(args)?)),
            "nothing" => None,
            _ => return Err(format!("unknown transaction operation {name}").into()),
        };

        match times {
            None => self.add(success, request),
            Some(times) => {
                for index in 1..=times {
                    self.add(success, request.clone().map(|request| with_key_suffix(request, index)));
                }
            }
        }
        Ok(())
    }

    /// Closes the innermost transaction, which becomes an operation of the one around it.
    pub fn close(&mut self) -> Result<()> {
        if self.open.len() < 2 {
            return Err("`end` without a nested transaction".into());
        }

        if let Some((success, txn)) = self.open.pop() {
            self.add(success, Some(Request::RequestTxn(txn)));
        }
        Ok(())
    }

    pub fn finish(mut self) -> Result<TxnRequest> {
        match (self.open.pop(), self.open.is_empty()) {
            (Some((_, txn)), true) => Ok(txn),
            _ => Err("a nested transaction was not closed with `end`".into()),
        }
    }

    fn add(&mut self, success: bool, request: Option<Request>) {
        let txn = self.innermost();
        let branch = if success { &mut txn.success } else { &mut txn.failure };
        branch.push(RequestOp { request });
    }

    fn innermost(&mut self) -> &mut TxnRequest {
        &mut self.open.last_mut().expect("the outermost transaction stays open until `finish`").1
    }
}

fn with_key_suffix(mut request: Request, index: usize) -> Request {
    let key = match &mut request {
        Request::RequestPut(put) => &mut put.key,
        Request::RequestRange(range) => &mut range.key,
        Request::RequestDeleteRange(delete) => &mut delete.key,
        Request::RequestTxn(_) => return request,
    };
    *key = Bytes::from([&key[..], index.to_string().as_bytes()].concat());
    request
}
