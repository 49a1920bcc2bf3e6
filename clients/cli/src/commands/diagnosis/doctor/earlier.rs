//! Adapts the responses of a member of 0.8.0, for the rolling upgrade from that release. Such a member
//! has no status, and sends its problems only as whole sentences.

use std::collections::BTreeSet;
use std::future::poll_fn;

use http_body_util::{BodyExt, Limited};
use tenure_problems::members::LIMITS;
use tenure_problems::{Code, shell_word};
use tenure_proto::tenure::v1::member_status::{Member, Origin};
use tenure_proto::tenure::v1::{MemberStatus, Problem};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;
use tonic::transport::Channel;

use crate::duration::now_unix_ms;

/// Maximum size of the page of metrics, in bytes.
const PAGE_BYTES_MAX: usize = 16 << 20;

/// Builds the fields of the status that `doctor` needs from the member's `/metrics`.
pub async fn fetch_status(mut channel: Channel) -> Result<MemberStatus, String> {
    let request = Request::get("/metrics").body(Body::empty()).map_err(|error| error.to_string())?;
    poll_fn(|context| channel.poll_ready(context)).await.map_err(|error| error.to_string())?;
    let response = channel.call(request).await.map_err(|error| error.to_string())?;
    if !response.status().is_success() {
        return Err(format!("HTTP status {}", response.status()));
    }

    let page = Limited::new(response.into_body(), PAGE_BYTES_MAX).collect().await;
    let page = page.map_err(|error| error.to_string())?.to_bytes();
    let status = parse(&String::from_utf8_lossy(&page), now_unix_ms() as f64 / 1e3);
    if status.version.is_empty() {
        return Err("the response has no Tenure metrics".to_owned());
    }
    Ok(status)
}

fn parse(page: &str, now_s: f64) -> MemberStatus {
    let mut status = MemberStatus::default();
    let mut disconnected = BTreeSet::new();

    for (series, value) in page.lines().filter_map(|line| line.rsplit_once(' ')) {
        let Ok(value) = value.parse::<f64>() else { continue };
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        let label = |key: &str| {
            let quoted = labels.split(',').find_map(|pair| pair.strip_prefix(key)?.strip_prefix("=\""));
            quoted.unwrap_or_default().trim_end_matches(['"', '}'])
        };
        let id = |key: &str| u64::from_str_radix(label(key), 16).unwrap_or(0);
        let mut report = |code: Code| status.problem_codes.push(code.as_str().to_owned());
        let is_set = value > 0.0;
        let value_ms = (value * 1e3) as u64;

        match name {
            "tenure_build_info" => label("version").clone_into(&mut status.version),
            "etcd_server_id" => status.member = id("server_id"),
            "process_start_time_seconds" => status.started_unix_ms = value_ms,
            "promhttp_metric_handler_requests_total" => status.response_number = value as u64,
            "etcd_server_has_leader" => status.has_leader = is_set,
            "tenure_leader_unreachable" => status.leader_unreachable = is_set,
            "tenure_disk_write_wait_seconds" => status.disk_wait_ms = status.disk_wait_ms.max(value_ms),
            "tenure_peer_urls_stale" if is_set => report(Code::StalePeerUrls),
            "tenure_foreign_cluster_calling" if is_set => report(Code::ForeignCluster),
            "tenure_certificate_expiry_timestamp_seconds" if value - now_s < LIMITS.min_validity_s as f64 => {
                report(Code::CertificateExpiry);
            }
            "etcd_debugging_mvcc_keys_total" => status.keys = value as u64,
            "etcd_mvcc_db_total_size_in_bytes" => status.data_bytes = value as u64,
            "etcd_server_quota_backend_bytes" => status.quota_bytes = value as u64,
            "tenure_store_disk_bytes" | "tenure_log_disk_bytes" => {
                status.file_bytes = status.file_bytes.saturating_add(value as u64);
            }
            "tenure_jobs_overdue" => status.jobs_overdue = value as u32,
            "tenure_jobs_failed" => status.jobs_failed = value as u32,
            "tenure_feature_level" => status.level = value as u32,
            "tenure_feature_level_limit" => status.level_limit = value as u32,
            "tenure_feature_level_supported" => status.level_supported = value as u32,
            "tenure_cluster_origin_timestamp_seconds" => {
                let kind = label("origin").to_owned();
                status.origin = Some(Origin { kind, source: id("source"), unix_s: value as u64 });
            }
            "etcd_network_known_peers" if is_set => {
                status.members.push(Member { id: id("Remote"), ..Member::default() });
            }
            "tenure_peer_connected" if !is_set => _ = disconnected.insert(id("Remote")),
            _ => {}
        }
    }

    status.members.iter_mut().for_each(|member| member.connected = !disconnected.contains(&member.id));
    status
}

/// Adds `predicate` and `general_remedy` to a problem that lacks them.
pub fn complete(problem: &mut Problem) {
    if !problem.predicate.is_empty() {
        return;
    }

    let subject = format!("{} {} ", problem.kind, problem.name);
    problem.predicate = problem.message.trim_prefix(&subject).to_owned();

    // In a command, the name comes last or before an option.
    let name = shell_word(&problem.name);
    problem.general_remedy =
        problem.remedy.replace(&format!(" {name}`"), " NAME`").replace(&format!(" {name} --"), " NAME --");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_give_the_links_and_the_obstacles() {
        let page = "# HELP tenure_peer_connected Is 0\n\
            tenure_peer_connected{Remote=\"b\"} 0\n\
            tenure_peer_connected{Remote=\"c\"} 1\n\
            etcd_network_known_peers{Local=\"a\",Remote=\"b\"} 1\n\
            etcd_network_known_peers{Local=\"a\",Remote=\"c\"} 1\n\
            etcd_network_known_peers{Local=\"a\",Remote=\"d\"} 0\n\
            tenure_peer_urls_stale 1\n\
            tenure_foreign_cluster_calling{caller=\"other\"} 0\n\
            tenure_certificate_expiry_timestamp_seconds{usage=\"peer\"} 3000000\n";

        let status = parse(page, 0.0);
        let links: Vec<_> = status.members.iter().map(|member| (member.id, member.connected)).collect();
        assert_eq!(links, [(0xb, false), (0xc, true)]);
        assert_eq!(status.problem_codes, ["stale-peer-urls"]);
        assert_eq!(parse(page, 1e6).problem_codes, ["stale-peer-urls", "certificate-expiry"]);
    }

    #[test]
    fn completed_problem_equals_that_of_this_version() {
        for (code, name) in [(Code::ServiceDown, "service"), (Code::JobFailed, "a b")] {
            let current = tenure_problems::Problem::new(code, name, "is broken").to_message();
            let mut earlier =
                Problem { predicate: String::new(), general_remedy: String::new(), ..current.clone() };
            complete(&mut earlier);
            assert_eq!(earlier, current);
        }
    }
}
