//! Chooses the records that answer a query, and their order.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hickory_proto::rr::rdata::{CNAME, HINFO, SRV, TXT};
use hickory_proto::rr::{Name, RData, RecordType};

use super::message::{Request, Response};
use super::names;
use super::target::{Host, Target};
use super::targets::Targets;
use crate::runtime::ids::Rng;

/// Maximum size of one string in a TXT record.
const TXT_STRING_BYTES_MAX: usize = 255;

/// A record that may become part of the answer section.
struct Candidate {
    data: RData,
    weight: u64,
    /// For an SRV record, the addresses of its target.
    addresses: Vec<IpAddr>,
}

impl Candidate {
    fn new(data: RData, weight: u64) -> Candidate {
        Candidate { data, weight, addresses: Vec::new() }
    }
}

/// Builds the response with the records of the queried type for the first targets of `window`, which
/// is a part of `all` whose host names are resolved.
pub fn choose(
    request: &Request,
    all: &Targets,
    window: &[Cow<'_, Target>],
    domain: &[String],
    rng: &mut Rng,
) -> Response {
    let ttl_s = all.ttl_s;
    let has_addresses = all.has_addresses() || window.iter().any(|target| !target.addresses.is_empty());
    match request.kind() {
        // The client may be able to resolve a host name that this member cannot.
        RecordType::A | RecordType::AAAA | RecordType::CNAME if !has_addresses => alias(request, window, rng),
        kind @ (RecordType::A | RecordType::AAAA) => fill(request, address_records(window, kind), ttl_s, rng),
        RecordType::SRV => fill(request, service_records(window, domain), ttl_s, rng),
        RecordType::TXT => fill(request, text_records(window), ttl_s, rng),
        // RFC 8482: one small record instead of all.
        RecordType::ANY if !all.is_empty() => {
            Response::with_answers(vec![RData::HINFO(HINFO::new("RFC8482".to_owned(), String::new()))], ttl_s)
        }
        // The name exists, but has no records of this type.
        _ => Response::default(),
    }
}

/// Returns a response with the first candidates that fit, in an order drawn by weight.
fn fill(
    request: &Request,
    candidates: impl Iterator<Item = Candidate>,
    ttl_s: u32,
    rng: &mut Rng,
) -> Response {
    let (mut chosen, is_truncated) = request.take_fitting(candidates, |candidate| &candidate.data);
    let additional = target_addresses(&chosen);

    shuffle(&mut chosen, rng);
    let answers = chosen.into_iter().map(|candidate| candidate.data).collect();
    Response { is_truncated, additional, ..Response::with_answers(answers, ttl_s) }
}

/// Shuffles the candidates so that the probability of coming first is proportional to the weight.
/// This balances the load from clients that use only the first record.
fn shuffle(candidates: &mut [Candidate], rng: &mut Rng) {
    // Sort by exponential variates whose rate is the weight (Efraimidis-Spirakis). The uniform
    // variate is in (0, 1], so that its logarithm is finite.
    candidates.sort_by_cached_key(|candidate| {
        let uniform = (rng.below(1 << 52) + 1) as f64 / (1_u64 << 52) as f64;
        let variate = uniform.ln().abs() / candidate.weight.max(1) as f64;

        // The bits of non-negative floats are ordered like their values.
        (candidate.weight == 0, variate.to_bits())
    });
}

/// Returns the targets' distinct addresses of one type.
fn address_records(targets: &[Cow<'_, Target>], kind: RecordType) -> impl Iterator<Item = Candidate> {
    let mut weights = BTreeMap::<IpAddr, u64>::new();
    for target in targets {
        for address in &target.addresses {
            *weights.entry(*address).or_default() += u64::from(target.weight);
        }
    }

    let addresses = targets.iter().flat_map(|target| &target.addresses);
    let of_family = addresses.filter(move |address| address.is_ipv4() == (kind == RecordType::A));
    of_family.filter_map(move |address| {
        // Removing the weight skips later duplicates of the address.
        let weight = weights.remove(address)?;
        Some(Candidate::new(RData::from(*address), weight))
    })
}

/// Returns a CNAME record for one of the host names that this member cannot resolve, in case the
/// client can. Its TTL is 0, because a resolver would apply a cached CNAME to SRV queries too
/// (RFC 1034, section 3.6.2).
fn alias(request: &Request, targets: &[Cow<'_, Target>], rng: &mut Rng) -> Response {
    let to_alias = |target: &Cow<'_, Target>| match &target.host {
        Host::Name(host) if target.port.is_some() => {
            let name = to_name(host.split('.'))?;
            Some(Candidate::new(RData::CNAME(CNAME(name)), target.weight.into()))
        }
        _ => None,
    };
    let mut aliases: Vec<Candidate> = targets.iter().filter_map(to_alias).collect();

    shuffle(&mut aliases, rng);
    let ttl_s = 0;
    fill(request, aliases.into_iter().take(1), ttl_s, rng)
}

/// Returns an SRV record for each distinct host and port.
fn service_records(targets: &[Cow<'_, Target>], domain: &[String]) -> impl Iterator<Item = Candidate> {
    const PRIORITY: u16 = 1;
    let mut seen = BTreeSet::new();

    targets.iter().filter_map(move |target| {
        let port = target.port?;
        let (name, addresses) = service_target(target, domain)?;
        let is_new = seen.insert((name.clone(), port));

        let data =
            RData::SRV(SRV::new(PRIORITY, u16::try_from(target.weight).unwrap_or(u16::MAX), port, name));
        is_new.then(|| Candidate { data, weight: target.weight.into(), addresses: addresses.to_vec() })
    })
}

/// Returns the name that an SRV record points to, and its addresses. A qualified host name is kept,
/// because clients check certificates against it. A short one would not resolve as an absolute
/// name, so it is replaced by its first address.
fn service_target<'a>(target: &'a Target, domain: &[String]) -> Option<(Name, &'a [IpAddr])> {
    match &target.host {
        Host::Name(host) if host.contains('.') || target.addresses.is_empty() => {
            Some((to_name(host.split('.'))?, &target.addresses))
        }
        _ => {
            let label = names::encode_address_label(*target.addresses.first()?);
            let labels = [label.as_str(), "addr"].into_iter().chain(domain.iter().map(String::as_str));
            Some((to_name(labels)?, &target.addresses[..1]))
        }
    }
}

/// Returns the address sets for the additional section, those of IPv4 first.
///
/// A target with several ports is repeated. HAProxy assigns each address record to one SRV record,
/// and cannot query this server for a host name outside its domain.
fn target_addresses(candidates: &[Candidate]) -> Vec<(Name, Vec<IpAddr>)> {
    let mut sets = Vec::new();
    for is_in_set in [IpAddr::is_ipv4, IpAddr::is_ipv6] {
        for candidate in candidates {
            let addresses: Vec<IpAddr> = candidate.addresses.iter().copied().filter(is_in_set).collect();
            if let RData::SRV(srv) = &candidate.data
                && !addresses.is_empty()
            {
                sets.push((srv.target.clone(), addresses));
            }
        }
    }
    sets
}

/// Returns a TXT record for each distinct list of strings. Strings that are too long are omitted.
fn text_records(targets: &[Cow<'_, Target>]) -> impl Iterator<Item = Candidate> {
    let mut seen = BTreeSet::new();
    targets.iter().filter_map(move |target| {
        let texts = target.texts.iter().map(String::as_bytes);
        let texts: Vec<&[u8]> = texts.filter(|text| text.len() <= TXT_STRING_BYTES_MAX).collect();
        if texts.is_empty() || !seen.insert(texts.clone()) {
            return None;
        }

        let data = RData::TXT(TXT::try_new(texts.into_iter()).ok()?);
        Some(Candidate::new(data, target.weight.into()))
    })
}

/// Returns the absolute name with these labels, or `None` if they exceed the limits of the DNS.
fn to_name<'a>(labels: impl Iterator<Item = &'a str>) -> Option<Name> {
    Name::from_labels(labels.map(str::as_bytes)).ok()
}

#[cfg(test)]
mod tests {
    use simple_dns::{Packet, PacketFlag, TYPE};

    use super::*;
    use crate::dns::message::Transport;
    use crate::dns::message::tests::encode_query;

    fn target(number: u16, weight: u16) -> Target {
        let [high, low] = number.to_be_bytes();
        Target::new(Host::Address([10, 0, high, low].into()), 80, weight, Vec::new())
    }

    fn respond(kind: TYPE, transport: Transport, targets: Vec<Target>, rng: &mut Rng) -> (Request, Response) {
        let request =
            Request::parse(&encode_query("web.service.tenure", kind, Some(1_232)), transport).unwrap();
        let client = IpAddr::from([10, 1, 1, 1]);
        let targets = Targets::new(targets, 5);
        let window = targets.window(request.kind(), client, request.records_beyond_limit());
        let response = choose(&request, &targets, &window, &["tenure".to_owned()], rng);
        (request, response)
    }

    #[test]
    fn first_record_is_chosen_by_weight() {
        let mut rng = Rng::seeded(1);
        let mut times_first = BTreeMap::new();
        for _ in 0..2_000 {
            let targets = vec![target(0, 300), target(1, 100), target(2, 0)];
            let (_, response) = respond(TYPE::SRV, Transport::Udp, targets, &mut rng);
            let RData::SRV(first) = &response.answers[0] else { panic!("expected an SRV record") };
            *times_first.entry(first.weight).or_insert(0) += 1;
        }

        assert!(
            (1_400..1_600).contains(&times_first[&300]) && !times_first.contains_key(&0),
            "{times_first:?}"
        );
    }

    #[test]
    fn largest_responses_are_full_and_decodable() {
        for (kind, count, answers, additional) in
            [(TYPE::A, 5_000, 4_093, 0), (TYPE::SRV, 5_000, 1_637, 0), (TYPE::SRV, 800, 800, 800)]
        {
            let targets = (0..count).map(|number| target(number, 1)).collect();
            let (request, response) = respond(kind, Transport::Tcp, targets, &mut Rng::seeded(1));
            let bytes = request.encode(&response).unwrap();

            let packet = Packet::parse(&bytes).unwrap();
            assert_eq!((packet.answers.len(), packet.additional_records.len()), (answers, additional));
            assert_eq!(packet.has_flags(PacketFlag::TRUNCATION), answers < usize::from(count));
        }
    }

    #[test]
    fn unresolved_host_name_is_an_uncached_alias_only_without_addresses() {
        let named = Target::new(Host::parse("db.example.com."), 80, 1, Vec::new());
        let mut rng = Rng::seeded(1);

        let (_, alone) = respond(TYPE::A, Transport::Udp, vec![named.clone()], &mut rng);
        assert_eq!((alone.answers[0].to_string(), alone.ttl_s), ("db.example.com.".to_owned(), 0));

        let (_, mixed) = respond(TYPE::A, Transport::Udp, vec![named, target(1, 1)], &mut rng);
        assert_eq!(mixed.answers, [RData::from(IpAddr::from([10, 0, 0, 1]))]);
    }
}
