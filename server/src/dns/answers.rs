//! Chooses the records that answer a query, and their order.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::directory::{Host, Target};
use super::message::{
    A, AAAA, ANY, CNAME, HINFO, Owner, Query, Response, SRV, Section, TXT, encode_name, encode_txt,
};
use super::names;
use crate::ids::Rng;

/// Shuffles the targets so that the probability of coming first is proportional to the weight. This
/// balances the load from clients that use only the first record.
pub fn shuffle(targets: &mut [Target], rng: &mut Rng) {
    // Sort by exponential variates whose rate is the weight (Efraimidis-Spirakis). The uniform
    // variate is in (0, 1], so that its logarithm is finite.
    let mut draw = |target: &Target| {
        let uniform = (rng.below(1 << 52) + 1) as f64 / (1_u64 << 52) as f64;
        -uniform.ln() / f64::from(target.weight).max(f64::MIN_POSITIVE)
    };

    let mut drawn: Vec<(f64, Target)> = targets.iter().map(|target| (draw(target), target.clone())).collect();
    drawn.sort_by(|(left, _), (right, _)| left.total_cmp(right));

    for (target, (_, next)) in targets.iter_mut().zip(drawn) {
        *target = next;
    }
}

/// Writes the records for these targets. Returns whether the response was truncated.
pub fn write(
    response: &mut Response,
    query: &Query,
    targets: &[Target],
    domain: &[String],
    ttl_s: u32,
) -> bool {
    match query.kind {
        A | AAAA | CNAME => write_addresses(response, query.kind, targets, ttl_s),
        SRV => write_services(response, targets, domain, ttl_s),
        TXT => {
            let data = targets.iter().map(|target| encode_txt(target.texts.iter().map(String::as_str)));
            write_all(response, data.map(|data| (TXT, data)), ttl_s)
        }
        // RFC 8482: one small record instead of all.
        ANY => write_all(response, [(HINFO, encode_txt(["RFC8482", ""]))].into_iter(), ttl_s),
        _ => false,
    }
}

/// Writes answer records while they fit. Returns whether the response was truncated.
fn write_all(response: &mut Response, records: impl Iterator<Item = (u16, Vec<u8>)>, ttl_s: u32) -> bool {
    for (kind, data) in records {
        if response.push(Section::Answers, Owner::Query, kind, ttl_s, &data).is_none() {
            return true;
        }
    }
    false
}

/// Writes the targets' distinct addresses of `record_type`, or a CNAME if all targets are host
/// names. Returns whether the response was truncated.
fn write_addresses(response: &mut Response, record_type: u16, targets: &[Target], ttl_s: u32) -> bool {
    let address = |target: &Target| match target.host {
        Host::Address(address) => Some(address),
        Host::Name(_) => None,
    };
    let mut seen = BTreeSet::new();
    let mut addresses = targets.iter().filter_map(address).filter(|address| seen.insert(*address)).peekable();
    if addresses.peek().is_some() {
        let records = addresses.map(address_record).filter(|(kind, _)| *kind == record_type);
        return write_all(response, records, ttl_s);
    }

    // A name can have only one CNAME record.
    let alias = targets.iter().find_map(|target| match &target.host {
        Host::Name(host) => encode_name(host.trim_end_matches('.').split('.')),
        Host::Address(_) => None,
    });
    write_all(response, alias.into_iter().map(|data| (CNAME, data)), ttl_s)
}

/// Returns the type and data of an address record.
pub fn address_record(address: IpAddr) -> (u16, Vec<u8>) {
    match address {
        IpAddr::V4(address) => (A, address.octets().to_vec()),
        IpAddr::V6(address) => (AAAA, address.octets().to_vec()),
    }
}

/// Writes SRV records, and as many of their targets' addresses as fit. Returns whether an SRV
/// record was left out.
fn write_services(response: &mut Response, targets: &[Target], domain: &[String], ttl_s: u32) -> bool {
    const PRIORITY: u16 = 1;
    let domain = domain.iter().map(String::as_str);
    let mut name_offsets = Vec::new();
    for Target { host, port, weight, .. } in targets {
        let target_name = match host {
            Host::Name(host) => encode_name(host.trim_end_matches('.').split('.')),
            Host::Address(address) => encode_name(
                [names::encode_address_label(*address).as_str(), "addr"].into_iter().chain(domain.clone()),
            ),
        };
        let Some(target_name) = target_name else { continue };

        let mut data: Vec<u8> =
            [PRIORITY, *weight, *port].iter().flat_map(|number| number.to_be_bytes()).collect();
        let prefix_bytes = data.len();
        data.extend(target_name);
        match response.push(Section::Answers, Owner::Query, SRV, ttl_s, &data) {
            Some(start) => name_offsets.push((start + prefix_bytes, host)),
            None => return true,
        }
    }

    // Add glue records. Each owner name is a pointer to the target name in the SRV record.
    for (offset, host) in name_offsets {
        if let Host::Address(address) = host {
            let (kind, data) = address_record(*address);
            // Glue is optional: if it does not fit, the client sends a separate query.
            let _ = response.push(Section::Additional, Owner::At(offset), kind, ttl_s, &data);
        }
    }
    false
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn first_target_is_chosen_by_weight() {
        let target = |last_octet: u8, weight| Target {
            host: Host::Address([10, 0, 0, last_octet].into()),
            port: 80,
            weight,
            texts: Vec::new(),
        };

        let mut rng = Rng::seeded(1);
        let mut times_first = [0; 3];
        for _ in 0..10_000 {
            let mut targets = [target(0, 300), target(1, 100), target(2, 0)];
            shuffle(&mut targets, &mut rng);
            let Host::Address(IpAddr::V4(address)) = targets[0].host else {
                panic!("expected an IPv4 address")
            };
            times_first[usize::from(address.octets()[3])] += 1;
        }

        assert!((7_300..7_700).contains(&times_first[0]) && times_first[2] == 0, "{times_first:?}");
    }
}
