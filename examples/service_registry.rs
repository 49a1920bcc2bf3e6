//! Runs several instances of a service, and a consumer that finds them and spreads its requests.
//! Live instances are found. An instance can be drained for a restart without any failed request.
//! One that crashes is no longer found after its TTL.
//!
//! ```text
//! tenure cluster --members 1
//! cargo run -p tenure-examples --bin service_registry serve web-1
//! cargo run -p tenure-examples --bin service_registry serve web-2
//! cargo run -p tenure-examples --bin service_registry consume
//! tenure drain greeter web-1
//! ```

#![allow(clippy::print_stdout)]

use std::time::Duration;

use tenure_client::Client;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const SERVICE: &str = "greeter";

type AnyResult = Result<(), Box<dyn std::error::Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> AnyResult {
    let endpoints = std::env::var("TENURE_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:2379".into());
    let client = Client::connect(&endpoints)?;

    let args: Vec<String> = std::env::args().skip(1).collect();
    match &args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["serve", id] => serve(&client, id).await,
        ["consume"] => consume(&client).await,
        _ => Err("usage: service_registry serve ID | service_registry consume".into()),
    }
}

/// Serves a greeting on each connection until Ctrl-C.
async fn serve(client: &Client, id: &str) -> AnyResult {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();

    let instance = client.registry().instance(SERVICE, id).endpoint("greet", "127.0.0.1", port);
    // The instance sends heartbeats by itself, and registers again if the registry has lost it.
    let registered = instance.ttl(Duration::from_secs(3)).register().await?;
    println!("{id}: serving");

    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (mut connection, _) = accepted?;
                connection.write_all(format!("hello from {id}").as_bytes()).await?;
            }
            _ = tokio::signal::ctrl_c() => break,
        }
    }

    registered.deregister().await?;
    println!("{id}: gone");
    Ok(())
}

/// Requests a greeting ten times a second, each from a lightly loaded instance.
async fn consume(client: &Client) -> AnyResult {
    let greeters = client.registry().resolve(SERVICE).await?;
    loop {
        match greeters.pick() {
            None => println!("no instance is available"),
            Some(picked) => {
                let endpoint = &picked.registration().endpoints[0];
                match fetch_greeting(&endpoint.host, endpoint.port).await {
                    Ok(text) => println!("{text}"),
                    // The instance has crashed, and the registry will soon notice. The next round
                    // picks again.
                    Err(error) => println!("{} failed: {error}", picked.registration().id),
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn fetch_greeting(host: &str, port: u32) -> std::io::Result<String> {
    let mut text = String::new();
    TcpStream::connect(format!("{host}:{port}")).await?.read_to_string(&mut text).await?;
    Ok(text)
}
