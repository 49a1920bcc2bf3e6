//! Former names of public items, kept so that programs written for earlier releases still compile.

use crate::api::admin::{Admin, ResponseStream};
use crate::api::lease::LeaseTtl;
use crate::api::watch::WatchBuilder;
use crate::connection::client::Client;

// A type alias would break `use ElectionNews::*`. A re-export cannot cause a deprecation warning.
/// Deprecated: renamed to [`ObserverEvent`](crate::ObserverEvent).
pub use tenure_proto::tenure::v1::election_event::Event as ElectionNews;

#[deprecated(note = "renamed to `Admin`")]
pub type Operate = Admin;

#[deprecated(note = "renamed to `ResponseStream`")]
pub type Telling<Q, T> = ResponseStream<Q, T>;

#[deprecated(note = "renamed to `WatchBuilder`")]
pub type Watching = WatchBuilder;

#[deprecated(note = "renamed to `LeaseTtl`")]
pub type LeaseLeft = LeaseTtl;

impl Client {
    #[deprecated(note = "renamed to `admin`")]
    pub fn operate(&self) -> Admin {
        self.admin()
    }
}
