//! The feature levels at which the recipes write keys that earlier members would not maintain.

/// Minimum level at which a service that has gone is remembered, so that it keeps its DNS name.
pub const FORMER_SERVICES: u32 = 11;

/// Minimum level at which the names that are granted under a long TTL are remembered for a recovery.
pub const LONG_TTLS: u32 = 11;

/// Minimum level at which the stop of a leader or an instance is recorded, so that it can be reported.
pub const STOPS: u32 = 11;

/// Minimum level at which the key for the aliases of problems is stored.
pub const ALIASES: u32 = 11;

/// Minimum level at which a transfer asks the candidates first, and drains of hosts apply to elections.
pub const MOVES: u32 = 11;

/// Minimum level at which jobs have schedules and runners.
pub const SCHEDULES: u32 = 11;
