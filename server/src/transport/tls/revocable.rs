//! Ends an open connection once the CRL revokes the other side's certificate.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::BoxFuture;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, CommonState};
use tenure_tls::{Usage, Verifier};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::material::{CHECK_INTERVAL, LiveConfig};

pub struct Revocable<S> {
    stream: S,
    state: State,
}

enum State {
    /// There is no CRL, or no certificate.
    Unchecked,
    /// Completes at the revocation.
    Valid(BoxFuture<'static, ()>),
    Revoked,
}

/// The other side's certificate with its chain, after a handshake.
pub(super) fn chain_of(session: &CommonState) -> Vec<CertificateDer<'static>> {
    session.peer_certificates().unwrap_or_default().to_vec()
}

impl<S> Revocable<S> {
    pub(super) fn new<C: Send + Sync + 'static>(
        stream: S,
        chain: Vec<CertificateDer<'static>>,
        usage: Usage,
        config: &Arc<LiveConfig<C>>,
    ) -> Revocable<S> {
        let verifier =
            config.verifier().filter(|verifier| verifier.revocations.is_some() && !chain.is_empty());
        let state = verifier.map_or(State::Unchecked, |verifier| {
            State::Valid(revoked(chain, usage, verifier, config.clone()).boxed())
        });
        Revocable { stream, state }
    }

    /// Returns the stream, unless the certificate is revoked. Wakes the task when it is.
    fn checked(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut S>>
    where
        S: Unpin,
    {
        if let State::Valid(revoked) = &mut self.state
            && revoked.poll_unpin(context).is_ready()
        {
            self.state = State::Revoked;
        }

        match self.state {
            State::Unchecked | State::Valid(_) => Ok(Pin::new(&mut self.stream)),
            State::Revoked => Err(io::Error::other("the certificate was revoked")),
        }
    }
}

/// Verifies the chain against each new CRL. The time and the CAs remain those of the handshake, so that
/// neither an expiry nor a rotation hides a revocation.
async fn revoked<C>(
    chain: Vec<CertificateDer<'static>>,
    usage: Usage,
    mut verifier: Verifier,
    config: Arc<LiveConfig<C>>,
) {
    let now = UnixTime::now();
    let mut checked = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(current) = config.verifier().and_then(|current| current.revocations) else { continue };
        if checked.replace(current.clone()).is_some_and(|checked| Arc::ptr_eq(&checked, &current)) {
            continue;
        }

        verifier.revocations = Some(current);
        if verifier.verify_chain(&chain[0], &chain[1..], usage, now) == Err(CertificateError::Revoked.into())
        {
            return tracing::warn!("closed a connection, because the CRL revokes its certificate");
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.checked(context)?.poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.checked(context)?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.checked(context)?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.checked(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.checked(context)?.poll_shutdown(context)
    }
}
