//! Leases through etcd-client.

use std::time::Duration;

use etcd_client::{Error, LeaseGrantOptions, LeaseTimeToLiveOptions, PutOptions};
use tenure_foreign_clients::connect;

#[tokio::test]
async fn lease_is_granted_listed_and_revoked() -> Result<(), Error> {
    let mut client = connect().await?;
    let lease = client.lease_grant(100, None).await?;
    assert_eq!(lease.ttl(), 100);
    assert!(client.leases().await?.leases().iter().any(|listed| listed.id() == lease.id()));

    client.lease_revoke(lease.id()).await?;
    assert!(!client.leases().await?.leases().iter().any(|listed| listed.id() == lease.id()));

    let again = client.lease_revoke(lease.id()).await;
    let Err(Error::GRpcStatus(status)) = again else { panic!("{again:?}") };
    assert!(status.message().contains("requested lease not found"));
    Ok(())
}

#[tokio::test]
async fn lease_id_chosen_by_client_must_be_unique() -> Result<(), Error> {
    let mut client = connect().await?;
    let chosen = LeaseGrantOptions::new().with_id(0x7e57_0001);
    assert_eq!(client.lease_grant(100, Some(chosen.clone())).await?.id(), 0x7e57_0001);

    let again = client.lease_grant(100, Some(chosen)).await;
    let Err(Error::GRpcStatus(status)) = again else { panic!("{again:?}") };
    assert!(status.message().contains("lease already exists"));
    client.lease_revoke(0x7e57_0001).await?;
    Ok(())
}

#[tokio::test]
async fn revoking_lease_deletes_its_keys() -> Result<(), Error> {
    let mut client = connect().await?;
    let lease = client.lease_grant(100, None).await?.id();
    for key in ["lease/keys/b", "lease/keys/a"] {
        client.put(key, "held", Some(PutOptions::new().with_lease(lease))).await?;
    }

    let response = client.lease_time_to_live(lease, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    let mut keys = response.keys().to_vec();
    keys.sort();
    assert_eq!(keys, [b"lease/keys/a", b"lease/keys/b"]);
    assert_eq!(response.granted_ttl(), 100);
    assert!((1..=100).contains(&response.ttl()));

    client.lease_revoke(lease).await?;
    assert_eq!(client.get("lease/keys/a", None).await?.count(), 0);
    assert_eq!(client.lease_time_to_live(lease, None).await?.ttl(), -1);
    Ok(())
}

#[tokio::test]
async fn lease_expires_unless_renewed() -> Result<(), Error> {
    let mut client = connect().await?;
    let kept = client.lease_grant(2, None).await?;
    let neglected = client.lease_grant(2, None).await?;
    client.put("lease/kept", "1", Some(PutOptions::new().with_lease(kept.id()))).await?;
    client.put("lease/neglected", "1", Some(PutOptions::new().with_lease(neglected.id()))).await?;
    let (mut keeper, mut responses) = client.lease_keep_alive(kept.id()).await?;

    // Renew one lease until the other has expired.
    let renew_until_expiry = async {
        loop {
            keeper.keep_alive().await?;
            let response = responses.message().await?.expect("the stream ended");
            assert_eq!((response.id(), response.ttl()), (kept.id(), kept.ttl()));
            if client.get("lease/neglected", None).await?.count() == 0 {
                return Ok::<(), Error>(());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), renew_until_expiry)
        .await
        .expect("the neglected lease did not expire")?;

    assert_eq!(client.get("lease/kept", None).await?.count(), 1);
    client.lease_revoke(kept.id()).await?;
    Ok(())
}

#[tokio::test]
async fn keep_alive_of_unknown_lease_fails() -> Result<(), Error> {
    let mut client = connect().await?;
    // The library sends the first renewal itself, and treats a TTL of 0 as an error.
    let result = client.lease_keep_alive(0x7e57_dead).await;
    assert!(result.is_err(), "{result:?}");
    Ok(())
}
