//! Detects keys in the v2 store of a running etcd, which the v3 API does not show.

use std::error::Error;
use std::future::poll_fn;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use tenure_client::{Client, TlsFiles, endpoint_url};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;

use crate::connection::certificates::Certificates;
use crate::connection::plain_endpoint;

const ROOT: &str = "/v2/keys/";
const TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Parts of a response that lists keys, and of one that says that v2 authentication is in use.
const SIGNS_OF_KEYS: [&str; 2] = [r#""nodes":["#, r#""errorCode":110"#];

/// Returns whether any member of the source serves v2 keys.
pub async fn has_keys(source: &Client, certificates: &Certificates) -> bool {
    let probes = source.endpoints().into_iter().map(|address| async move {
        let response = tokio::time::timeout(TIMEOUT, list_root(address, certificates)).await;
        let Ok(Ok(response)) = response else { return false };
        let text = String::from_utf8_lossy(&response);
        SIGNS_OF_KEYS.iter().any(|sign| text.contains(sign))
    });
    futures::future::join_all(probes).await.contains(&true)
}

async fn list_root(address: &str, certificates: &Certificates) -> Result<Vec<u8>, Box<dyn Error>> {
    let files = certificates.files_for(address)?;
    let url = endpoint_url(address, files.is_some())?;
    match files {
        Some(files) => list_root_with_tls(&url, &files).await,
        None => list_root_without_tls(url.trim_start_matches("http://")).await,
    }
}

async fn list_root_with_tls(url: &str, files: &TlsFiles) -> Result<Vec<u8>, Box<dyn Error>> {
    // A pipe has been read by the source's client, and opening it again could block.
    let mut paths = files.ca.iter().chain(files.identity.iter().flat_map(|(cert, key)| [cert, key]));
    if !paths.all(|path| path.is_file()) {
        return Ok(Vec::new());
    }

    let mut channel = files.apply_to(plain_endpoint(url)?)?.connect().await?;
    poll_fn(|context| channel.poll_ready(context)).await?;
    let response = channel.call(Request::get(ROOT).body(Body::empty())?).await?;

    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    Ok(body.map_err(|error| error.to_string())?.to_bytes().to_vec())
}

/// Uses HTTP/1, because etcd takes all HTTP/2 in clear text for gRPC.
async fn list_root_without_tls(authority: &str) -> Result<Vec<u8>, Box<dyn Error>> {
    let mut socket = TcpStream::connect(authority).await?;
    socket.write_all(format!("GET {ROOT} HTTP/1.0\r\nHost: {authority}\r\n\r\n").as_bytes()).await?;

    let mut response = Vec::new();
    socket.take(RESPONSE_BYTES_MAX as u64).read_to_end(&mut response).await?;
    Ok(response)
}
