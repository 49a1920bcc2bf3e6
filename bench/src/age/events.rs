//! Fills a class of the event history, and checks that all classes stay within their limit.

use std::collections::BTreeMap;

use serde_json::json;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use tenure_proto::tenure::v1::{ListHistoryRequest, ListHistoryResponse};

use super::client::{Client, ensure};
use crate::data::prefix_end;
use crate::failure::Failure;
use crate::outcome::MIB;

/// Enough to fill the class of runs within five minutes.
const RUNS_PER_ROUND: usize = 128;

/// Records many runs, deletes their jobs, and finds one of them in the history.
pub(super) async fn fill(client: &Client) -> Result<(), Failure> {
    let prefix = format!("once/{}/", client.name());
    let record = json!({ "slot": client.round, "state": "succeeded", "host": "h".repeat(250) }).to_string();
    let put = |number| {
        let put = PutRequest {
            key: format!("{prefix}{number}").into(),
            value: record.clone().into(),
            ..Default::default()
        };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let txn = TxnRequest { success: (0..RUNS_PER_ROUND).map(put).collect(), ..Default::default() };
    client.send("/etcdserverpb.KV/Txn", txn).await?;

    let range_end = prefix_end(prefix.as_bytes());
    client
        .send(
            "/etcdserverpb.KV/DeleteRange",
            DeleteRangeRequest { key: prefix.into(), range_end, prev_kv: false },
        )
        .await?;

    let request = ListHistoryRequest { name: format!("{}/0", client.name()), ..Default::default() };
    let history: ListHistoryResponse = client.call("/tenure.v1.History/List", request).await?;
    ensure(history.entries.iter().any(|run| run.slot.cast_unsigned() == client.round), &history)
}

/// The largest size that any member has reported for each class, and the limit.
#[derive(Default)]
pub(super) struct Peaks {
    bytes: BTreeMap<String, f64>,
    limit_bytes: f64,
}

impl Peaks {
    pub(super) fn add(&mut self, metrics: &str) {
        for (series, value) in metrics.lines().filter_map(|line| line.rsplit_once(' ')) {
            let value = value.parse().unwrap_or(0.0);
            if series == "tenure_history_limit_bytes" {
                self.limit_bytes = value;
            } else if let Some(class) = series.strip_prefix("tenure_history_bytes{class=\"") {
                let peak = self.bytes.entry(class.trim_end_matches("\"}").to_owned()).or_default();
                *peak = peak.max(value);
            }
        }
    }

    pub(super) fn summary(&self) -> String {
        let peaks: Vec<_> =
            self.bytes.iter().map(|(class, bytes)| format!("{class} {:.2}", bytes / MIB)).collect();
        format!("peak event history, of {:.2} MiB per class: {}\n", self.limit_bytes / MIB, peaks.join(", "))
    }

    pub(super) fn problem(&self) -> Option<String> {
        let limit = self.limit_bytes;
        match self.bytes.iter().max_by(|(_, one), (_, other)| one.total_cmp(other)) {
            None => Some("the members report no event history".to_owned()),
            Some((class, bytes)) => (*bytes > limit)
                .then(|| format!("the event history of {class} reached {bytes} bytes; its limit is {limit}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_sample_above_the_limit_is_a_problem() {
        let mut peaks = Peaks::default();
        assert!(peaks.problem().is_some());

        let problems = [100, 101, 50].map(|bytes| {
            peaks.add(&format!(
                "tenure_history_limit_bytes 100\ntenure_history_bytes{{class=\"runs\"}} {bytes}\n"
            ));
            peaks.problem().is_some()
        });
        assert_eq!(problems, [false, true, true]);
    }
}
