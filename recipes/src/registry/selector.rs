//! Selects instances by their properties.

use tenure_proto::tenure::v1::{Instance, InstanceSelector};

/// Returns whether the instance meets all conditions. An empty selector selects every instance.
pub fn selects(selector: &InstanceSelector, instance: &Instance) -> bool {
    let Some(registration) = &instance.registration else { return false };
    let any_of = |allowed: &[String], value: &String| allowed.is_empty() || allowed.contains(value);
    let healths = &selector.healths;

    (instance.routable || !selector.routable)
        && (healths.is_empty() || healths.contains(&instance.health))
        && any_of(&selector.zones, &registration.zone)
        && any_of(&selector.versions, &registration.version)
        && selector.labels.iter().all(|(name, value)| registration.labels.get(name) == Some(value))
}

/// Returns whether `tag` is an instance's version, its zone, or the name of a label that is not
/// switched off. Ignores case.
pub fn has_tag(instance: &Instance, tag: &str) -> bool {
    let Some(registration) = &instance.registration else { return false };
    let is_off = |value: &str| ["false", "no", "off", "0"].iter().any(|off| value.eq_ignore_ascii_case(off));

    let labels = registration.labels.iter().filter(|(_, value)| !is_off(value)).map(|(name, _)| name);
    labels
        .chain([&registration.version, &registration.zone])
        .any(|candidate| candidate.eq_ignore_ascii_case(tag))
}
