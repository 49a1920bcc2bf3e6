/// <reference lib="esnext.disposable" preserve="true" />
// The public API. Imports go down: recipes/, holder/, connection/, and then the small modules here.

export { Tenure } from "./client.js";
export type { TenureOptions } from "./connection/settings.js";
export {
  BusyError,
  ClosedError,
  ClusterChangedError,
  DeadlockError,
  DeclineError,
  LostError,
  OutcomeUnknownError,
  RefusedError,
  StaleError,
  TenureError,
  UnavailableError,
  UntrustedError,
} from "./errors.js";
export type { CandidateOptions, Election, FinalRankFunction, RankFunction } from "./recipes/election.js";
export type { Held, Term } from "./recipes/held.js";
export type { OnceResult, Run } from "./recipes/job.js";
export type { AbortOptions, Keys, KeyValue } from "./recipes/keys.js";
export type { LockOptions, Locks, OnceOptions, ServeOptions } from "./recipes/locks.js";
export type { Leader } from "./recipes/observer.js";
export type { Health, RegisterOptions, Registration } from "./recipes/registration.js";
export type { Instance, Resolver } from "./recipes/resolver.js";
