//! Limits of HTTP connections. The libraries' defaults protect web servers from hostile browsers.
//! Several of them close the whole connection, with every watch and keepalive on it, after
//! something that healthy clients do. The limits here are higher, and still bound the cost of one
//! connection.

use std::time::Duration;

use hyper_util::rt::TokioTimer;
use hyper_util::server::conn::auto::Builder;

use super::requests::RequestExecutor;
use crate::budget::RequestBudget;

/// Maximum number of requests that were cancelled before the server had read them. Everything that
/// arrives during a pause of this process is read at once afterwards. A full socket buffer (6 MiB)
/// holds about 80,000 cancelled requests.
const UNSEEN_CANCELLATIONS_MAX: usize = 100_000;
/// Maximum number of streams that the server has reset for an error, over the connection's whole
/// life. Data in flight for a request that is refused early counts as well, so a client that lives
/// for months collects thousands.
const ERROR_RESETS_MAX: usize = 1_000_000;
/// Maximum size of one request's headers, in bytes. Tokens and tracing baggage take tens of KiB.
/// etcd accepts 16 MiB.
const HEADERS_BYTES_MAX: u32 = 1 << 20;
/// Maximum size of one stream's responses that wait for the client to read, in bytes. The HTTP/2
/// library's own default.
const SEND_BUFFER_BYTES: usize = 400 << 10;
/// Maximum time that an HTTP/1 connection may be idle or take to send a request's headers. It is
/// longer than clients and proxies keep idle connections (one hour is common), because a request
/// fails if the connection is being closed when it arrives.
const HTTP1_IDLE_MAX: Duration = Duration::from_hours(2);
/// A duration that means "no limit".
const UNBOUNDED: Duration = Duration::from_secs(u32::MAX as u64);

/// Limits that differ between listeners.
#[derive(Clone)]
pub struct HttpLimits {
    /// Serves HTTP/1 in addition to HTTP/2.
    pub http1: bool,
    /// Flow-control windows, in bytes.
    pub connection_window: u32,
    pub stream_window: u32,
    /// Maximum size of an HTTP/2 frame, in bytes: 16 KiB to 16 MiB.
    pub frame_bytes_max: u32,
    /// Maximum number of concurrent requests on one connection.
    pub streams_max: u32,
    /// Interval between pings on a silent HTTP/2 connection. `None` disables them.
    pub ping_interval: Option<Duration>,
    /// Time to wait for a ping's response before the connection is closed. `None` means no limit.
    pub ping_timeout: Option<Duration>,
    /// `None` for the connections of members.
    pub request_budget: Option<RequestBudget>,
}

impl HttpLimits {
    /// The smallest frame size that HTTP/2 allows, and the one that clients expect.
    pub const FRAME_BYTES_DEFAULT: u32 = 16 << 10;

    pub(super) fn builder(&self, requests: RequestExecutor) -> Builder<RequestExecutor> {
        let mut builder = Builder::new(requests);
        builder
            .http2()
            .timer(TokioTimer::new())
            .initial_connection_window_size(self.connection_window)
            .initial_stream_window_size(self.stream_window)
            .max_frame_size(self.frame_bytes_max)
            .max_concurrent_streams(self.streams_max)
            .max_pending_accept_reset_streams(UNSEEN_CANCELLATIONS_MAX)
            .max_local_error_reset_streams(ERROR_RESETS_MAX)
            .max_header_list_size(HEADERS_BYTES_MAX)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            // gRPC has no use for dates, and etcd sends none.
            .auto_date_header(false)
            .keep_alive_interval(self.ping_interval)
            .keep_alive_timeout(self.ping_timeout.unwrap_or(UNBOUNDED));
        builder.http1().timer(TokioTimer::new()).header_read_timeout(HTTP1_IDLE_MAX);

        if self.http1 { builder } else { builder.http2_only() }
    }
}
