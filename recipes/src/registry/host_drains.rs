//! Kept drains of hosts, which apply to every instance that registers there.
//!
//! A registration compares the keys of its hosts, and copies a drain into its record, so consumers
//! need to know nothing of hosts. An instance is therefore either drained from its start, or visible
//! to the operator's client, which drains the existing instances after it has stored the key.
//!
//! A drain does not expire, because a broken machine must not return by itself. Their number is
//! limited instead.

use prost::Message;
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::registry::normalize_host;
use tenure_proto::tenure::v1::drain::End;
use tenure_proto::tenure::v1::{
    Drain, HostDrain, ListHostDrainsRequest, ListHostDrainsResponse, Registration, SetHostDrainRequest,
    SetHostDrainResponse,
};

use super::hosts::host_names;
use super::{Attempts, Registry, validate};
use crate::check;
use crate::drained_hosts;
use crate::primitives::{NO_LEASE, Primitives};
use crate::reads::{header, range_request, read_keys};
use crate::refusal::{Error, Reason, Refusal};
use crate::step::Step;

/// Maximum number of drains for all services, and separately of those for one service, so that
/// limited users cannot use up those of `root`.
const DRAINS_MAX: i64 = 2_000;

/// Returns the keys of the drains that would apply to a registration.
pub(super) fn keys_for(registration: &Registration) -> Vec<Vec<u8>> {
    let keys = |host: String| ["", &registration.service].map(|service| drained_hosts::key(service, &host));
    host_names(registration).into_iter().flat_map(keys).collect()
}

/// Returns the drain of a registration, given its `own` and the `kept` ones of its hosts.
///
/// A process that only updates its `previous` registration stays as it is, unless it has moved:
/// `min_available` or an operator may have left it in service.
pub(super) fn apply<'a>(
    own: Option<Drain>,
    kept: impl Iterator<Item = &'a KeyValue>,
    previous: Option<&Registration>,
) -> Option<Drain> {
    if own.as_ref().is_some_and(|drain| drain.persistent && drain.end() != End::Return) {
        return own;
    }

    let is_new =
        |kept: &HostDrain| previous.is_none_or(|previous| !host_names(previous).contains(&kept.host));
    let Some(HostDrain { host, reason, since_unix_ms, .. }) = kept.filter_map(decode).find(is_new) else {
        return own;
    };
    // The instance has received no work there, so it needs no deadline.
    Some(Drain { host, reason, since_unix_ms, over: true, persistent: true, ..Drain::default() })
}

fn decode(kv: &KeyValue) -> Option<HostDrain> {
    HostDrain::decode(kv.value.clone()).ok()
}

impl<P: Primitives> Registry<P> {
    /// Stores or deletes a host's drain. Registered instances are not changed.
    pub async fn set_host_drain(&self, request: SetHostDrainRequest) -> Result<SetHostDrainResponse, Error> {
        validate::set_host_drain(&request)?;
        let SetHostDrainRequest { host, service, reason, undrain, elections, aliases, condition } = request;
        let host = normalize_host(&host);
        let key = drained_hosts::key(&service, &host);
        let aliases = aliases.iter().filter(|_| elections).map(|alias| normalize_host(alias)).collect();
        let mut drain =
            HostDrain { host, service, reason, since_unix_ms: self.now_unix_ms(), elections, aliases };

        let mut attempts = Attempts::default();
        loop {
            let (revision, [stored]) = read_keys(&self.primitives, [&key]).await?;
            if let (Some(seen), Some(stored)) = (&condition, &stored)
                && decode(stored).as_ref() != Some(seen)
            {
                return Ok(SetHostDrainResponse { header: header(revision), changed: true });
            }

            let mut step = Step::default();
            step.require_as_read(key.clone(), stored.as_ref());
            if undrain {
                self.resume_stops(&drain.host, &drain.service).await?;
                step.delete(key.clone());
            } else if let Some(earlier) = stored.as_ref().and_then(decode) {
                drain.since_unix_ms = earlier.since_unix_ms;
                // Only an undrain brings the candidates back, and the instances that showed an alias may be gone.
                drain.elections |= earlier.elections;
                let known: Vec<String> =
                    earlier.aliases.into_iter().filter(|alias| !drain.aliases.contains(alias)).collect();
                drain.aliases.extend(known);
                drain.aliases.truncate(drained_hosts::NAMES_MAX - 1);
                step.put(key.clone(), &drain, NO_LEASE);
            } else {
                check::printable(Reason::Invalid, "the host", &drain.host)?;
                check::printable(Reason::NameInvalid, "the service name", &drain.service)?;
                self.check_room_for(&drain).await?;
                step.put(key.clone(), &drain, NO_LEASE);
            }

            match step.commit(&self.primitives).await? {
                Some(revision) => {
                    return Ok(SetHostDrainResponse { header: header(revision), changed: false });
                }
                None => attempts.record_conflict()?,
            }
        }
    }

    /// Checks the quota and the limit for a new drain. Concurrent calls can pass the limit together;
    /// comparing the count would make the drains of a whole rack conflict.
    async fn check_room_for(&self, drain: &HostDrain) -> Result<(), Error> {
        self.primitives.check_space(drain.encoded_len()).await?;

        let range = if drain.service.is_empty() {
            drained_hosts::of_all_services()
        } else {
            drained_hosts::of_service("")
        };
        let request = RangeRequest { count_only: true, ..range_request(range) };
        if self.primitives.range(request).await?.count >= DRAINS_MAX {
            let text =
                format!("at most {DRAINS_MAX} drains of hosts can be kept; undrain hosts that are gone");
            return Err(Refusal::new(Reason::Quota, text).into());
        }
        Ok(())
    }

    /// Lists all kept drains, or those that were stored for one service.
    pub async fn list_host_drains(
        &self,
        request: ListHostDrainsRequest,
    ) -> Result<ListHostDrainsResponse, Error> {
        let range = if request.service.is_empty() {
            drained_hosts::range()
        } else {
            validate::service(&request.service)?;
            drained_hosts::of_service(&request.service)
        };

        let response = self.primitives.range(range_request(range)).await?;
        let drains = response.kvs.iter().filter_map(decode).collect();
        Ok(ListHostDrainsResponse { header: response.header, drains })
    }
}
