//! Opens the connections for one purpose to one member, and reports when they close.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tenure_data::urls::Url;
use tenure_grpc::coalesced::CoalescedWrites;
use tenure_grpc::dial::first_connected;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use super::standing::ConnectionState;
use super::{ENTRIES_WINDOW, Purpose, WINDOW};
use crate::transport::net::{Net, PeerStream};
use crate::transport::traffic::{ConnectionTraffic, Counted, Traffic};

/// Connects to a member at any of its addresses. Earlier addresses are preferred.
#[derive(Clone)]
pub struct Dialer {
    pub net: Arc<dyn Net>,
    pub urls: Arc<Vec<String>>,
    /// One election timeout.
    pub timeout: Duration,
    /// `None` for an unknown member, whose traffic is not counted.
    pub member: Option<(Arc<Traffic>, Arc<ConnectionState>)>,
}

type Connection = TokioIo<CoalescedWrites<Counted<Box<dyn PeerStream>>>>;

impl Dialer {
    /// Returns a channel that connects at its first use, and again after a failure.
    pub fn into_channel(self, purpose: Purpose) -> Channel {
        let window = if purpose == Purpose::Entries { ENTRIES_WINDOW } else { WINDOW };

        // The URI only sets the requests' authority. The dialer knows the addresses.
        Endpoint::from_static("http://peer.tenure")
            .http2_keep_alive_interval(self.timeout)
            .keep_alive_timeout(self.timeout * purpose.ping_timeouts())
            .keep_alive_while_idle(true)
            .initial_connection_window_size(window)
            .initial_stream_window_size(window)
            .connect_with_connector_lazy(self)
    }

    /// Connects to the first peer URL that accepts.
    async fn dial(self) -> io::Result<Connection> {
        let attempt = async |url: &String| {
            let url =
                Url::parse_peer(url).map_err(|reason| io::Error::new(io::ErrorKind::InvalidInput, reason))?;
            self.net.dial(url, self.timeout).await
        };
        let stream = first_connected(self.urls.iter().map(attempt)).await?;

        let counted = match self.member {
            Some((traffic, state)) => {
                Counted::new(stream, ConnectionTraffic::for_peer(traffic)).holding(state.watch_connection())
            }
            None => Counted::new(stream, ConnectionTraffic::default()),
        };
        Ok(TokioIo::new(CoalescedWrites::new(counted)))
    }
}

impl Service<Uri> for Dialer {
    type Response = Connection;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Connection>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), io::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Box::pin(self.clone().dial())
    }
}
