//! Connects the tests to the server named by `ENDPOINT`, for instance `http://127.0.0.1:2379`. The
//! tests share that server, so each uses its own key prefix.

use etcd_client::{Client, Error};

pub async fn connect() -> Result<Client, Error> {
    let endpoint = std::env::var("ENDPOINT")
        .expect("ENDPOINT must name a server; `.ci/steps/etcd-rust-crate.sh` starts one");
    Client::connect([endpoint], None).await
}
