//! The rule that divides traffic among routable instances. `clients/conformance/traffic.json` holds
//! every consumer of the registry to it.

/// Returns the candidates that receive traffic, each with its positive weight. Those with weight 0
/// are a last resort: they receive traffic, in equal shares, only if all have weight 0.
///
/// The candidates are the routable instances that a consumer has selected, for example by a tag.
pub fn shares<T>(candidates: impl IntoIterator<Item = T>, weight: impl Fn(&T) -> u32) -> Vec<(u32, T)> {
    let (weighted, standby): (Vec<T>, Vec<T>) =
        candidates.into_iter().partition(|candidate| weight(candidate) > 0);

    let receivers = if weighted.is_empty() { standby } else { weighted };
    receivers.into_iter().map(|receiver| (weight(&receiver).max(1), receiver)).collect()
}
