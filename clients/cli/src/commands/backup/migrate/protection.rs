//! Refuses to copy data into a cluster that admits clients whom the source keeps out.

use tenure_client::proto::etcdserverpb::AuthStatusRequest;
use tenure_client::{Client, Error, Options, TlsFiles};
use tonic::Code;

use super::flags::Migrate;
use super::retry::with_retries;
use super::source::Source;
use crate::connection::certificates::Certificates;
use crate::failure::Failure;

/// What a cluster requires of its clients. A later variant protects more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Protection {
    None,
    Certificate,
    Authentication,
}

/// Fails if the target is less protected than the source, unless the user has said that this is meant.
pub async fn check(flags: &Migrate, source: &Source, target: &Client) -> Result<(), Failure> {
    if flags.allow_unprotected {
        return Ok(());
    }

    let of_source = match source {
        Source::File(file) if file.accounts.auth_enabled => Protection::Authentication,
        Source::File(_) => Protection::None,
        Source::Live(client) => {
            let addresses = flags.from.as_deref().unwrap_or_default();
            detect(client, addresses, &flags.access.certificates(), flags.access.from_user.is_some()).await?
        }
    };
    if of_source == Protection::None
        || of_source <= detect(target, &flags.to, &flags.certificates, flags.login.user()?.is_some()).await?
    {
        return Ok(());
    }

    let cause = match of_source {
        Protection::Authentication => "has authentication enabled, but the target does not",
        _ => "requires a client certificate, but the target admits any client",
    };
    Err(Failure::failed(format!(
        "the source {cause}; nothing was written. Enable authentication at the target and pass --user root, or add \
         --allow-unprotected if every client of the target may read this data"
    )))
}

/// Finds out what a running cluster requires. `has_login` counts for etcd 3.4, which cannot tell.
async fn detect(
    client: &Client,
    addresses: &str,
    certificates: &Certificates,
    has_login: bool,
) -> Result<Protection, Failure> {
    let users = client.users();
    let has_auth = match with_retries(|| users.status(AuthStatusRequest {})).await {
        Ok(status) => status.enabled,
        Err(Error::Refused { code: Code::Unimplemented, .. }) => has_login,
        // etcd tells only root.
        Err(Error::Refused {
            code: Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated,
            ..
        }) => true,
        Err(error) => return Err(error.into()),
    };
    if has_auth {
        return Ok(Protection::Authentication);
    }

    let files = certificates.files();
    if files.identity.is_none() {
        return Ok(Protection::None);
    }
    let anonymous =
        Client::with_tls_files(addresses, Options::default(), TlsFiles { identity: None, ..files })?;
    let is_admitted = anonymous.status().await.iter().any(|member| member.status.is_ok());
    Ok(if is_admitted { Protection::None } else { Protection::Certificate })
}
