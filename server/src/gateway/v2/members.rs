//! Describes the cluster to v2 clients, with the result of a `MemberList` call.

use serde_json::{Value, json};
use tenure_proto::etcdserverpb::{Member, MemberListRequest, MemberListResponse};
use tenure_v2::format_time;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Response, StatusCode};

use super::error::Error;
use super::{json_response, message};
use crate::gateway::{Shared, call, text_response};
use crate::methods::Rpc;

/// Serves `page`, which is `machines`, `members`, `members/leader` or `stats/self`.
pub async fn handle(shared: &Shared, head: &Parts, page: &str) -> Result<Response<Body>, Error> {
    let state = &shared.v2;
    let list: MemberListResponse =
        call::unary(&shared.api, Rpc::ClusterMemberList, head, &MemberListRequest::default()).await?;

    // Clients send requests to all listed members, and a learner would refuse them.
    let mut voters = list.members.iter().filter(|member| !member.is_learner);
    let leadership = *state.leadership.borrow();
    let leader = leadership.leader.filter(|_| !leadership.lost).unwrap_or(0);

    let body = match page {
        "machines" => {
            let mut urls: Vec<String> = voters.flat_map(|member| member.client_urls.clone()).collect();
            urls.sort();
            return Ok(text_response(StatusCode::OK, urls.join(", ")));
        }
        "members" => json!({ "members": voters.map(describe).collect::<Vec<_>>() }),
        "members/leader" => match voters.find(|member| member.id == leader) {
            Some(member) => describe(member),
            None => return Ok(message(StatusCode::SERVICE_UNAVAILABLE, "During election")),
        },
        _ => {
            let id = list.header.map_or(0, |header| header.member_id);
            json!({
                "name": voters.find(|member| member.id == id).map(|member| &member.name),
                "id": format!("{id:x}"),
                "state": if leader == id { "StateLeader" } else { "StateFollower" },
                "startTime": format_time(state.started_unix_ms),
                "leaderInfo": { "leader": format!("{leader:x}") },
            })
        }
    };
    Ok(json_response(StatusCode::OK, &body))
}

fn describe(member: &Member) -> Value {
    json!({
        "id": format!("{:x}", member.id),
        "name": member.name,
        "peerURLs": member.peer_urls,
        "clientURLs": member.client_urls,
    })
}
