//! The name constraints of a CA (RFC 5280, section 4.2.1.10). Host names, IP addresses, email
//! addresses and URIs match as in Go's `crypto/x509`. Directory names, which Go ignores, match as in
//! the RFC. A name that cannot be compared with a constraint of its kind is refused.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use rustls::Error;
use x509_parser::asn1_rs::Tag;
use x509_parser::oid_registry::OID_X509_EXT_NAME_CONSTRAINTS;
use x509_parser::prelude::{GeneralName, X509Name};

use crate::certificate::Certificate;
use crate::der;
use crate::errors::refusal;

/// Maximum product of the names of a certificate and the constraints of a CA.
const COMPARISONS_MAX: usize = 250_000;

#[derive(Default)]
struct Constraints<'a> {
    permitted: Vec<GeneralName<'a>>,
    excluded: Vec<GeneralName<'a>>,
}

/// Checks the names of `below`, the certificates from the leaf up to `ca`, against its constraints.
pub(crate) fn check(ca: &Certificate<'_>, below: &[&Certificate<'_>]) -> Result<(), Error> {
    let Some(extension) = ca.0.iter_extensions().find(|entry| entry.oid == OID_X509_EXT_NAME_CONSTRAINTS)
    else {
        return Ok(());
    };
    let refuse = |reason: &str| refusal(format!("the name constraints of the CA {} {reason}", ca.subject()));
    let constraints = Constraints::parse(extension.value).ok_or_else(|| refuse("are malformed"))?;

    for (position, certificate) in below.iter().enumerate() {
        // The subject of an intermediate that only renews its issuer's key is exempt.
        let subject = certificate.0.subject();
        let is_exempt = subject.iter().next().is_none() || position > 0 && certificate.is_self_issued();
        let subject = (!is_exempt).then(|| GeneralName::DirectoryName(subject.clone()));

        let names = certificate.alternative_names();
        if names.len() * (constraints.permitted.len() + constraints.excluded.len()) > COMPARISONS_MAX {
            return Err(refuse("are too many for a certificate with so many names"));
        }
        for name in names.iter().chain(&subject) {
            constraints.check(name).map_err(|problem| refuse(&format!("{problem} {}", describe(name))))?;
        }
    }
    Ok(())
}

impl<'a> Constraints<'a> {
    /// Parses the extension. x509-parser would silently drop a list that it cannot read.
    fn parse(extension: &'a [u8]) -> Option<Constraints<'a>> {
        let mut constraints = Constraints::default();
        for list in der::sequence(extension)? {
            let bases = if der::has_context_tag(&list, 0) {
                &mut constraints.permitted
            } else if der::has_context_tag(&list, 1) {
                &mut constraints.excluded
            } else {
                return None;
            };

            for subtree in der::values(list.data)? {
                // As in Go, the obsolete minimum and maximum after the base are ignored.
                let base = der::values(subtree.data)?.into_iter().next()?;
                bases.push(GeneralName::try_from(base).ok()?);
            }
        }
        Some(constraints)
    }

    /// Returns the verb of an error message if the constraints do not allow `name`.
    fn check(&self, name: &GeneralName<'_>) -> Result<(), &'static str> {
        let compare = |bases: &[GeneralName<'_>]| -> Result<Vec<bool>, _> {
            let same_kind = bases.iter().filter(|base| kind(base) == kind(name));
            same_kind.map(|base| is_within(name, base).ok_or("cannot be checked against")).collect()
        };

        let permitted = compare(&self.permitted)?;
        if !permitted.is_empty() && !permitted.contains(&true) {
            return Err("do not permit");
        }
        if compare(&self.excluded)?.contains(&true) || self.excluded.iter().any(|base| covers(name, base)) {
            return Err("exclude");
        }
        Ok(())
    }
}

fn kind(name: &GeneralName<'_>) -> Tag {
    Tag(match name {
        GeneralName::OtherName(..) => 0,
        GeneralName::RFC822Name(_) => 1,
        GeneralName::DNSName(_) => 2,
        GeneralName::X400Address(_) => 3,
        GeneralName::DirectoryName(_) => 4,
        GeneralName::EDIPartyName(_) => 5,
        GeneralName::URI(_) => 6,
        GeneralName::IPAddress(_) => 7,
        GeneralName::RegisteredID(_) => 8,
        GeneralName::Invalid(tag, _) => tag.0,
    })
}

/// Returns a name for messages, in quotes and with control characters escaped.
fn describe(name: &GeneralName<'_>) -> String {
    let address =
        if let GeneralName::IPAddress(bytes) = name { crate::certificate::address(bytes) } else { None };
    format!("{:?}", address.map_or_else(|| name.to_string(), |address| address.to_string()))
}

/// Returns whether `name` is in the subtree of `base`, or `None` if the two cannot be compared.
fn is_within(name: &GeneralName<'_>, base: &GeneralName<'_>) -> Option<bool> {
    use GeneralName::*;

    match (name, base) {
        (DNSName(host), DNSName(domain)) => is_in_domain(host, domain),
        (URI(uri), URI(domain)) => is_in_domain(uri_host(uri)?, domain),
        (RFC822Name(mailbox), RFC822Name(base)) => {
            let (user, host) = split_mailbox(mailbox)?;
            if !base.contains('@') {
                return is_in_domain(host, base);
            }
            let (base_user, base_host) = split_mailbox(base)?;
            Some(user == base_user && host.eq_ignore_ascii_case(base_host))
        }
        (IPAddress(address), IPAddress(network)) => is_in_network(address, network),
        (DirectoryName(name), DirectoryName(base)) => Some(components(name).starts_with(&components(base))),
        _ => None,
    }
}

/// Returns whether `name` is a wildcard that stands for the host name `base`, among others.
fn covers(name: &GeneralName<'_>, base: &GeneralName<'_>) -> bool {
    let (GeneralName::DNSName(host), GeneralName::DNSName(base)) = (name, base) else { return false };
    let parents = host.strip_prefix("*.").zip(base.split_once('.'));
    parents.is_some_and(|(parent, (_, base_parent))| parent.eq_ignore_ascii_case(base_parent))
}

/// Returns whether `host` is `domain` or below it. A leading dot excludes the domain itself, and an
/// empty domain contains every host.
fn is_in_domain(host: &str, domain: &str) -> Option<bool> {
    let parent = domain.trim_prefix('.');
    if !is_host_name(host) || !(domain.is_empty() || is_host_name(parent)) {
        return None;
    }

    let host = host.to_ascii_lowercase();
    let is_below = host.ends_with(&format!(".{}", parent.to_ascii_lowercase()));
    Some(domain.is_empty() || is_below || host.eq_ignore_ascii_case(domain))
}

/// Returns false for empty labels, a final dot and escapes, which could disguise an excluded name.
fn is_host_name(host: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_*".contains(&byte);
    host.split('.').all(|label| !label.is_empty() && label.bytes().all(is_allowed))
}

/// Returns the host name in a URI, or `None` if it has none or an IP address.
fn uri_host(uri: &str) -> Option<&str> {
    let (_, rest) = uri.split_once(':')?;
    let authority = rest.strip_prefix("//")?.split(['/', '?', '#']).next()?;
    let host_and_port = authority.rsplit('@').next()?;
    let (host, port) = host_and_port.split_once(':').unwrap_or((host_and_port, ""));

    let is_plain = !authority.contains('\\') && port.bytes().all(|byte| byte.is_ascii_digit());
    (is_plain && host.parse::<IpAddr>().is_err()).then_some(host)
}

/// Splits an email address into user and host. Returns `None` if it has quotes or escapes.
fn split_mailbox(mailbox: &str) -> Option<(&str, &str)> {
    let (user, host) = mailbox.split_once('@')?;
    (!user.is_empty() && !user.contains(['"', '\\']) && is_host_name(host)).then_some((user, host))
}

/// Compares an address with a network, which is an address followed by a mask.
fn is_in_network(address: &[u8], network: &[u8]) -> Option<bool> {
    if !matches!((address.len(), network.len()), (4 | 16, 8 | 32)) {
        return None;
    }

    // An IPv4 address in IPv6 form is valid for that IPv4 address, so it is constrained as one.
    let mapped = <[u8; 16]>::try_from(address).ok().and_then(|bytes| Ipv6Addr::from(bytes).to_ipv4_mapped());
    let mapped = mapped.map(|address| address.octets());
    let address = mapped.as_ref().map_or(address, |octets| octets.as_slice());

    let (base, mask) = network.split_at(network.len() / 2);
    let mut bytes = address.iter().zip(base).zip(mask);
    Some(address.len() == base.len() && bytes.all(|((byte, base), mask)| byte & mask == base & mask))
}

/// Returns the components of a distinguished name in a comparable form.
fn components(name: &X509Name<'_>) -> Vec<BTreeSet<(Vec<u8>, String)>> {
    let components = name.iter().map(|component| {
        let attributes = component.iter();
        attributes
            .map(|entry| (entry.attr_type().as_bytes().to_vec(), der::comparable_text(entry.attr_value())))
            .collect()
    });
    components.collect()
}
