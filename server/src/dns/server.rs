//! Runs the DNS listeners from the start of the member. Until its node runs, every query fails, so
//! that resolvers try another member at once.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::{join, join_all};
use hickory_proto::op::ResponseCode;

use super::late::Reply;
use super::message::{Request, Response, Transport};
use super::{AGE, Dns, DnsListener};
use crate::metrics::Registry;
use crate::runtime::clock::Clock;

/// Interval at which the age metric is updated before the node runs.
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct DnsServer {
    dns: OnceLock<Dns>,
}

impl DnsServer {
    /// Passes all later queries to `dns`. Only the first call counts.
    pub fn open(&self, dns: Dns) {
        self.dns.get_or_init(|| dns);
    }

    /// Answers queries at these addresses until this future is dropped.
    pub async fn serve(
        self: Arc<Self>,
        listeners: Vec<DnsListener>,
        clock: Arc<dyn Clock>,
        registry: Arc<Registry>,
    ) {
        let track_age = async {
            let age = registry.gauge(AGE, &[]);
            loop {
                if let Some(dns) = self.dns.get() {
                    return dns.track_leader_loss().await;
                }
                age.set((clock.now_ms() / 1_000) as f64);
                tokio::time::sleep(UPDATE_INTERVAL).await;
            }
        };
        join(track_age, join_all(listeners.into_iter().map(|listener| listener.serve(&self)))).await;
    }

    /// Returns the response to a packet, or `None` if the packet is ignored.
    pub(super) async fn respond(&self, packet: &[u8], client: IpAddr, transport: Transport) -> Option<Reply> {
        if let Some(dns) = self.dns.get() {
            return dns.respond(packet, client, transport).await;
        }

        let packet = match Request::parse(packet, transport) {
            Ok(request) => request.encode(&Response::empty(ResponseCode::ServFail)),
            Err(error_response) => error_response,
        };
        packet.map(Reply::prompt)
    }
}
