//! Sets a service's policy for an operator without the role `root`. Projections write keys outside
//! the service, and a check makes the members call other hosts, so both must stay as they are.

use tenure_proto::EtcdError;
use tenure_proto::tenure::v1::set_service_policy_response::Outcome;
use tenure_proto::tenure::v1::{ServicePolicy, SetServicePolicyRequest, SetServicePolicyResponse};

use super::{Attempts, Registry, keys, policy, validate};
use crate::primitives::{Failure, Primitives};
use crate::reads::read_keys;
use crate::refusal::Error;

/// The `if_revision` that requires a service to have no policy's key.
pub(super) const IF_ABSENT: i64 = -1;

impl<P: Primitives> Registry<P> {
    /// Does [`Registry::set_policy`], but fails if the projections or the check would change. The
    /// values of the check's headers are neither taken from the request nor returned.
    pub async fn set_limited_policy(
        &self,
        request: SetServicePolicyRequest,
    ) -> Result<SetServicePolicyResponse, Error> {
        validate::service(&request.service)?;
        let requested = redacted(request.policy.clone().unwrap_or_default());

        let mut attempts = Attempts::default();
        loop {
            let (_, [stored]) = read_keys(&self.primitives, [&keys::policy(&request.service)]).await?;
            let current = policy::decode(stored.as_ref());
            if requested.projections != current.projections
                || requested.check != redacted(current.clone()).check
            {
                return Err(Failure::Denied(EtcdError::PermissionDenied.into()).into());
            }

            // The comparison holds only for the policy that was read.
            let revision = stored.map_or(IF_ABSENT, |kv| kv.mod_revision);
            // A revision of the caller that differs must fail, as one that no key has does.
            let is_outdated = request.if_revision != 0 && request.if_revision != revision;
            let attempt = SetServicePolicyRequest {
                service: request.service.clone(),
                policy: Some(ServicePolicy { check: current.check, ..requested.clone() }),
                if_revision: if is_outdated { i64::MAX } else { revision },
            };

            let response = self.set_policy(attempt).await?;
            if response.outcome() == Outcome::Set || request.if_revision != 0 {
                return Ok(SetServicePolicyResponse { policy: response.policy.map(redacted), ..response });
            }
            attempts.record_conflict()?;
        }
    }
}

fn redacted(mut policy: ServicePolicy) -> ServicePolicy {
    policy.check.iter_mut().flat_map(|check| check.headers.values_mut()).for_each(String::clear);
    policy
}
