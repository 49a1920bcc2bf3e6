//! Locks and elections through etcd-client: the services wait on the client's behalf.

use etcd_client::{Client, Error, LockOptions, ProclaimOptions, ResignOptions};
use tenure_foreign_clients::connect;

async fn lease(client: &mut Client) -> Result<i64, Error> {
    Ok(client.lease_grant(60, None).await?.id())
}

fn describe(error: Error) -> String {
    match error {
        Error::GRpcStatus(status) => format!("{:?}: {}", status.code(), status.message()),
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn unlock_grants_the_next_waiter() -> Result<(), Error> {
    let mut first = connect().await?;
    let mut second = connect().await?;
    let first_lease = lease(&mut first).await?;
    let second_lease = lease(&mut second).await?;

    let held = first.lock("recipes/lock", Some(LockOptions::new().with_lease(first_lease))).await?;
    assert_eq!(held.key(), format!("recipes/lock/{first_lease:x}").as_bytes());

    let mut waiting = tokio::spawn(async move {
        let held = second.lock("recipes/lock", Some(LockOptions::new().with_lease(second_lease))).await?;
        second.unlock(held.key()).await?;
        Ok::<_, Error>(held.header().unwrap().revision())
    });
    let early = tokio::time::timeout(std::time::Duration::from_millis(300), &mut waiting).await;
    assert!(early.is_err(), "both clients hold the lock");

    let released = first.unlock(held.key()).await?.header().unwrap().revision();
    assert!(waiting.await.unwrap()? >= released);
    Ok(())
}

#[tokio::test]
async fn lock_with_unknown_lease_fails() -> Result<(), Error> {
    let mut client = connect().await?;
    let result = client.lock("recipes/refused", Some(LockOptions::new().with_lease(987_654))).await;
    assert_eq!(describe(result.unwrap_err()), "Unknown: etcdserver: requested lease not found");
    Ok(())
}

#[tokio::test]
async fn leaders_are_observed_in_order() -> Result<(), Error> {
    let mut first = connect().await?;
    let mut second = connect().await?;
    let mut observer = connect().await?;
    let first_lease = lease(&mut first).await?;
    let second_lease = lease(&mut second).await?;
    let mut updates = observer.observe("recipes/election").await?;

    let elected = first.campaign("recipes/election", "first", first_lease).await?;
    let leader = elected.leader().unwrap().clone();
    let next = tokio::spawn(async move { second.campaign("recipes/election", "second", second_lease).await });
    first.proclaim("still first", Some(ProclaimOptions::new().with_leader(leader.clone()))).await?;
    first.resign(Some(ResignOptions::new().with_leader(leader.clone()))).await?;
    let elected = next.await.unwrap()?;
    assert!(elected.leader().unwrap().rev() > leader.rev());

    for value in ["first", "still first", "second"] {
        let update = updates.message().await?.unwrap();
        assert_eq!(update.kv().unwrap().value_str()?, value);
    }

    let stale = first.proclaim("again", Some(ProclaimOptions::new().with_leader(leader))).await;
    assert_eq!(describe(stale.unwrap_err()), "Unknown: election: not leader");

    first.resign(Some(ResignOptions::new().with_leader(elected.leader().unwrap().clone()))).await?;
    assert_eq!(describe(first.leader("recipes/election").await.unwrap_err()), "Unknown: election: no leader");
    Ok(())
}
