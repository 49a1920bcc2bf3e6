//! The list of jobs, with the data that each one needs and the requests that it sends.

use clap::ValueEnum;
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::etcdserverpb::{
    DefragmentRequest, DeleteRangeRequest, HashKvRequest, RangeRequest, SnapshotRequest,
};

use super::driver::{Driver, KEY_BYTES, LARGE_VALUE_BYTES, VALUE_BYTES, check_count};
use super::{reads, writes};
use crate::failure::Failure;
use crate::paths::{DELETE_RANGE, RANGE};

const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";
const HASH_KV: &str = "/etcdserverpb.Maintenance/HashKV";
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

/// Number of `--keys` for which [`Job::LargeValues`] writes one value.
const KEYS_PER_LARGE_VALUE: u64 = 300;

/// A heavy job. The read-only ones come first, up to `StalledReaders`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Job {
    /// Do nothing, as a baseline
    Idle,
    /// Count all keys
    Count,
    /// Compare the version of all keys in a transaction
    RangeCompare,
    /// Hash the history
    Hash,
    /// Read all keys in pages of 500, at one revision
    Pages,
    /// Download a snapshot
    Snapshot,
    /// Read all keys without their values
    KeysOnly,
    /// Watch all keys from the first revision
    WatchHistory,
    /// Read all keys in one request
    List,
    /// Read all keys, the most recently modified first
    ListSorted,
    /// Read all keys through the HTTP gateway
    ListJson,
    /// Read a tenth of the keys with each of 60 clients
    ListStorm,
    /// Stall 20 clients that each request a tenth of the keys, then read with another client
    StalledReaders,
    /// Write one key and read all keys in one transaction
    TxnList,
    /// Delete all keys in one request
    DeletePrefix,
    /// Delete all keys and return their values
    DeletePrevKv,
    /// Delete all keys while a client watches them
    DeleteWatched,
    /// Revoke a lease to which all keys are attached
    Revoke,
    /// Expire many leases (--leases) with one key each within one second
    MassExpiry,
    /// List many leases (--leases) in one request
    LeaseList,
    /// Compact one old version of each key
    Compact,
    /// Defragment the leader after compacting one old version of each key
    Defragment,
    /// Write one value of 1 MiB per 300 keys
    LargeValues,
    /// Write each key with a small value, 4096 at a time
    PutFlood,
}

impl Job {
    pub(super) fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }

    /// Returns whether the job only reads the default data set. Such jobs are declared first.
    pub(super) fn is_read_only(self) -> bool {
        self <= Self::StalledReaders
    }

    /// Returns the number of concurrent requests.
    pub(super) fn clients(self) -> usize {
        match self {
            Self::StalledReaders => 20,
            Self::LargeValues => 32,
            Self::ListStorm => 60,
            Self::PutFlood => 4096,
            _ => 1,
        }
    }

    /// Loads the job's data into an empty cluster.
    pub(super) async fn prepare(self, driver: &Driver<'_>) -> Result<(), Failure> {
        match self {
            Self::LargeValues | Self::PutFlood => Ok(()),
            Self::Revoke => writes::load_with_lease(driver).await,
            Self::MassExpiry => writes::load_expiring_leases(driver).await,
            Self::LeaseList => writes::load_leases(driver).await,
            Self::Compact => writes::load_twice(driver).await,
            Self::Defragment => {
                writes::load_twice(driver).await?;
                writes::compact(driver).await
            }
            _ => writes::load(driver, writes::NO_LEASE).await,
        }
    }

    /// Sends the job's requests, and checks the counts or sizes in the responses.
    pub(super) async fn run(self, driver: &Driver<'_>) -> Result<(), Failure> {
        let keys = driver.settings.keys;
        let all = driver.range();

        match self {
            Self::Idle => {
                tokio::time::sleep(driver.settings.hold).await;
                Ok(())
            }
            Self::Count => check_count("keys", keys, reads::count(driver).await?),
            Self::RangeCompare => reads::range_compare(driver).await,
            Self::Hash => driver.call(HASH_KV, &HashKvRequest::default()).await,
            Self::Pages => reads::read_in_pages(driver).await,
            Self::Snapshot => {
                let bytes_min = 1;
                driver.download(SNAPSHOT, &SnapshotRequest::default(), bytes_min).await
            }
            Self::KeysOnly => {
                driver.download(RANGE, &RangeRequest { keys_only: true, ..all }, keys * KEY_BYTES).await
            }
            Self::WatchHistory => {
                let first_revision = 1;
                let watch = reads::Watch::open(driver, first_revision).await?;
                watch.receive_all(driver).await
            }
            Self::List => driver.download(RANGE, &all, keys * VALUE_BYTES).await,
            Self::ListSorted => {
                let sorted = RangeRequest {
                    sort_order: SortOrder::Descend.into(),
                    sort_target: SortTarget::Mod.into(),
                    ..all
                };
                driver.download(RANGE, &sorted, keys * VALUE_BYTES).await
            }
            Self::ListJson => reads::list_json(driver).await,
            Self::ListStorm => reads::list_storm(driver, self.clients()).await,
            Self::StalledReaders => reads::stalled_readers(driver, self.clients()).await,
            Self::TxnList => writes::txn_list(driver).await,
            Self::DeletePrefix => writes::delete_all(driver).await,
            Self::DeletePrevKv => {
                let delete = DeleteRangeRequest { key: all.key, range_end: all.range_end, prev_kv: true };
                driver.download(DELETE_RANGE, &delete, keys * VALUE_BYTES).await
            }
            Self::DeleteWatched => {
                let from_next_change = 0;
                let watch = reads::Watch::open(driver, from_next_change).await?;
                tokio::try_join!(writes::delete_all(driver), watch.receive_all(driver)).map(drop)
            }
            Self::Revoke => {
                writes::revoke(driver).await?;
                check_count("keys", 0, reads::count(driver).await?)
            }
            Self::MassExpiry => reads::wait_until_empty(driver).await,
            Self::LeaseList => reads::list_leases(driver).await,
            Self::Compact => writes::compact(driver).await,
            Self::Defragment => driver.call(DEFRAGMENT, &DefragmentRequest::default()).await,
            Self::LargeValues => {
                let value_count = keys.div_ceil(KEYS_PER_LARGE_VALUE);
                writes::put_each(driver, self.clients(), value_count, LARGE_VALUE_BYTES).await
            }
            Self::PutFlood => {
                let value_bytes = 16;
                writes::put_each(driver, self.clients(), keys, value_bytes).await
            }
        }
    }
}
