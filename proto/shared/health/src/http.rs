//! Checks over HTTP and HTTPS.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::http::uri::Authority;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use tenure_proto::tenure::v1::{Health, HealthCheck};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::{BoxError, RESPONSE_BYTES_MAX, Target, Verdict, format_authority, strip_brackets, tls};

/// Maximum time to wait for the rest of a response after its status.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends a GET request and passes the verdict to `report` as soon as the head has arrived. Then
/// reads a short response to its end, because servers log an error if the client hangs up early.
/// The verdict is reported again with the start of the body.
pub(crate) async fn probe(
    check: &HealthCheck,
    path: &str,
    target: &Target<'_>,
    mut report: impl FnMut(Verdict),
) -> Result<(), BoxError> {
    let request = build_request(check, path, &format_authority(target.name, target.port))?;
    let report_status = |status, body: &[u8]| report(to_verdict(path, status, body));
    let stream = TcpStream::connect(&target.addresses[..]).await?;
    let Some(settings) = &check.tls else { return exchange(stream, request, report_status).await };

    // A `Host` header also names the server whose certificate is expected.
    let authority = header(check, "host").and_then(|value| value.parse::<Authority>().ok());
    let name = authority.as_ref().map_or(target.name, |authority| strip_brackets(authority.host()));
    let tls_stream = tls::connect(stream, name, settings).await?;
    exchange(tls_stream, request, report_status).await
}

fn header<'a>(check: &'a HealthCheck, name: &str) -> Option<&'a str> {
    check.headers.iter().find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
}

/// Builds the request. The check's headers replace the default ones of the same name.
fn build_request(
    check: &HealthCheck,
    path: &str,
    authority: &str,
) -> Result<Request<Empty<Bytes>>, BoxError> {
    let defaults = [("host", authority), ("user-agent", "tenure-check")];
    let defaults = defaults.into_iter().filter(|(name, _)| header(check, name).is_none());
    let headers = defaults.chain(check.headers.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    let request = headers.fold(Request::get(path), |request, (name, value)| request.header(name, value));

    // With `connection: close` the server closes first, so TIME_WAIT stays on its side.
    Ok(request.header("connection", "close").body(Empty::new())?)
}

/// Maps a status to a verdict: 2xx is passing, 429 is a warning, and anything else is critical.
fn to_verdict(path: &str, status: StatusCode, body: &[u8]) -> Verdict {
    // Every consumer of the service can read the reason, and a query may contain a token.
    let path = path.split_once('?').map_or(path, |(path, _)| path);
    let failure = || Verdict::critical(format!("GET {path}: {status}")).with_detail(body);
    match status.as_u16() {
        200..300 => Verdict::PASSING,
        429 => Verdict { health: Health::Warning, ..failure() },
        _ => failure(),
    }
}

/// Sends the request and reports the response's status. Then reads the rest, within the limits
/// [`BODY_TIMEOUT`] and [`RESPONSE_BYTES_MAX`]. Fails only if no status was reported.
async fn exchange(
    stream: impl AsyncRead + AsyncWrite,
    request: Request<Empty<Bytes>>,
    mut report: impl FnMut(StatusCode, &[u8]),
) -> Result<(), BoxError> {
    let (reader, writer) = tokio::io::split(stream);
    let stream = tokio::io::join(YieldOnce::default().chain(reader), writer);
    let (mut sender, connection) = http1::Builder::new()
        .title_case_headers(true)
        .ignore_invalid_headers_in_responses(true)
        .max_buf_size(RESPONSE_BYTES_MAX)
        .handshake(TokioIo::new(stream))
        .await?;

    let response = sender.send_request(request);
    let receive = async {
        let mut response = response.await.map_err(explain)?;
        report(response.status(), &[]);

        // The verdict is known, so errors no longer matter.
        let mut body = Vec::new();
        let read_body = async {
            while body.len() <= RESPONSE_BYTES_MAX
                && let Some(Ok(frame)) = response.frame().await
            {
                body.extend(frame.into_data().unwrap_or_default());
            }
        };
        let _ = timeout(BODY_TIMEOUT, read_body).await;
        report(response.status(), &body);
        Ok(())
    };
    // The connection ends with the response, to which it passes its errors.
    tokio::join!(connection, receive).1
}

fn explain(error: hyper::Error) -> BoxError {
    if error.is_incomplete_message() {
        "the connection was closed without a response, or within its headers".into()
    } else if error.is_parse() {
        format!("invalid HTTP response: {error}").into()
    } else {
        error.into()
    }
}

/// An empty reader that is not ready at first, so that hyper writes before it reads. Scripts behind
/// inetd respond without waiting for the request, which hyper would reject as unsolicited.
#[derive(Default)]
struct YieldOnce {
    has_yielded: bool,
}

impl AsyncRead for YieldOnce {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        _: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if std::mem::replace(&mut self.has_yielded, true) {
            return Poll::Ready(Ok(()));
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn response_may_precede_the_request() -> Result<(), BoxError> {
        let (client, mut server) = tokio::io::duplex(1_024);
        server.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await?;

        let mut reported = None;
        let request = build_request(&HealthCheck::default(), "/", "db:80")?;
        exchange(client, request, |status, _| reported = Some(status)).await?;
        assert_eq!(reported, Some(StatusCode::OK));
        Ok(())
    }
}
