//! Reads the listings that members return in pages. Each page may have its own revision.

use tenure_client::proto::mvccpb::KeyValue;
use tenure_client::proto::tenure::v1::list_elections_response::Election;
use tenure_client::proto::tenure::v1::service_range::Which;
use tenure_client::proto::tenure::v1::*;
use tenure_client::{Client, Error, Found};
use tenure_proto::range::key_after;

/// Number of items per request.
const PAGE_SIZE: i64 = 1_000;

/// Returns all pages. `read` requests the one at a cursor, and `next` returns the cursor that follows
/// a page, or `None` after the last.
pub async fn read_all<Cursor, Page>(
    first: Cursor,
    read: impl AsyncFn(Cursor) -> Result<Page, Error>,
    next: impl Fn(&Page) -> Option<Cursor>,
) -> Result<Vec<Page>, Error> {
    let mut pages = vec![read(first).await?];
    while let Some(cursor) = pages.last().and_then(&next) {
        pages.push(read(cursor).await?);
    }
    Ok(pages)
}

/// Returns the key at which the rest of a range starts, or `None` after its last page.
pub fn next_key(page: &Found) -> Option<Vec<u8>> {
    page.pairs.last().filter(|_| page.more).map(|last| key_after(&last.key))
}

pub async fn keys(client: &Client, start: Vec<u8>, end: &[u8]) -> Result<Vec<KeyValue>, Error> {
    let read = async |from| client.kv().get(from).to(end).limit(PAGE_SIZE).await;
    Ok(read_all(start, read, next_key).await?.into_iter().flat_map(|page| page.pairs).collect())
}

pub async fn locks(client: &Client, prefix: &str) -> Result<Vec<LockSummary>, Error> {
    let request = |after| ListLocksRequest { prefix: prefix.to_owned(), after, limit: PAGE_SIZE };
    let read = async |after| client.admin().list_locks(request(after)).await;
    let next =
        |page: &ListLocksResponse| page.locks.last().filter(|_| page.more).map(|last| last.name.clone());
    Ok(read_all(String::new(), read, next).await?.into_iter().flat_map(|page| page.locks).collect())
}

pub async fn elections(client: &Client, prefix: &str) -> Result<Vec<Election>, Error> {
    list_elections(client, ListElectionsRequest { prefix: prefix.to_owned(), ..Default::default() }).await
}

/// Returns all elections, with the hosts of their leaders and candidates.
pub async fn elections_with_placements(client: &Client) -> Result<Vec<Election>, Error> {
    list_elections(client, ListElectionsRequest { with_placements: true, ..Default::default() }).await
}

async fn list_elections(client: &Client, first: ListElectionsRequest) -> Result<Vec<Election>, Error> {
    let request = |after| ListElectionsRequest { after, ..first.clone() };
    let read = async |after| client.admin().list_elections(request(after)).await;
    let next = |page: &ListElectionsResponse| {
        page.elections.last().filter(|_| page.more).map(|last| last.name.clone())
    };
    Ok(read_all(String::new(), read, next).await?.into_iter().flat_map(|page| page.elections).collect())
}

pub async fn sessions(client: &Client) -> Result<Vec<Session>, Error> {
    let read =
        async |after| client.admin().list_sessions(ListSessionsRequest { limit: PAGE_SIZE, after }).await;
    let next = |page: &ListSessionsResponse| (page.next != 0).then_some(page.next);
    Ok(read_all(0, read, next).await?.into_iter().flat_map(|page| page.sessions).collect())
}

/// Returns the services in the order of their names, and the revision of the first page.
pub async fn services(client: &Client, prefix: &str) -> Result<(Vec<Service>, i64), Error> {
    let request = |after| ListServicesRequest { prefix: prefix.to_owned(), after, limit: PAGE_SIZE as u32 };
    let read = async |after| client.admin().list_services(request(after)).await;
    let next = |page: &ListServicesResponse| {
        page.services.last().filter(|_| page.more).map(|last| last.name.clone())
    };

    let pages = read_all(String::new(), read, next).await?;
    let revision = pages[0].header.as_ref().map_or(0, |header| header.revision);
    Ok((pages.into_iter().flat_map(|page| page.services).collect(), revision))
}

/// Returns the instances of one service or of all, as one response with the first page's header. With
/// `detail`, these include the failed ones.
pub async fn instances(
    client: &Client,
    service: Option<&str>,
    detail: bool,
) -> Result<LookupResponse, Error> {
    lookup(client, service.map(|name| Which::Service(name.to_owned())), detail).await
}

/// Like [`instances`], for any range of services.
pub async fn lookup(client: &Client, which: Option<Which>, detail: bool) -> Result<LookupResponse, Error> {
    let services = Some(ServiceRange { which });
    let request = |after| LookupRequest { services: services.clone(), detail, after, ..Default::default() };
    let read = async |after| client.admin().lookup(request(after)).await;

    let mut pages = read_all(None, read, |page| page.next.clone().map(Some)).await?;
    let mut whole = pages.remove(0);
    for page in pages {
        whole.instances.extend(page.instances);
        whole.protections.extend(page.protections);
    }
    Ok(whole)
}
