/** The base of the library's errors. Invalid arguments cause a `TypeError` or `RangeError` instead. */
export class TenureError extends Error {
  override name = "TenureError";
}

/** Thrown by a rank function that declines. Every reader of the election sees its message. */
export class DeclineError extends Error {
  override name = "DeclineError";
}

/** The lock or term was not granted within the wait limit. */
export class BusyError extends TenureError {
  override name = "BusyError";
}

/** The grant or its session has ended, or the client is closing. Work under it must stop. */
export class LostError extends TenureError {
  override name = "LostError";
}

/** Code under a lock has requested that lock again, and would have waited for itself. */
export class DeadlockError extends TenureError {
  override name = "DeadlockError";
}

/** The client was closed. */
export class ClosedError extends TenureError {
  override name = "ClosedError";
}

/** The cluster has refused the call. */
export class RefusedError extends TenureError {
  override name = "RefusedError";

  constructor(
    message: string,
    /** The server's reason, such as `QUOTA`. May be empty. */
    readonly reason = "",
    /** The gRPC status code, or 0. */
    readonly code = 0,
  ) {
    super(message);
  }
}

/** A write was refused because the grant of its guard has ended. */
export class StaleError extends RefusedError {
  override name = "StaleError";

  constructor(message: string) {
    super(message, "STALE_TOKEN", 9);
  }
}

/** No member served the call in time. It had no effect. */
export class UnavailableError extends TenureError {
  override name = "UnavailableError";
}

/** The TLS handshake failed at every endpoint. */
export class UntrustedError extends UnavailableError {
  override name = "UntrustedError";
}

/** The call failed, but may have been executed. */
export class OutcomeUnknownError extends TenureError {
  override name = "OutcomeUnknownError";
}

/** The endpoints lead to another cluster than before, for example after a restore. */
export class ClusterChangedError extends OutcomeUnknownError {
  override name = "ClusterChangedError";
}

export const INVALID_ARGUMENT = 3;
const PERMISSION_DENIED = 7;
export const UNAUTHENTICATED = 16;

/** Returns whether an error may pass without a change of settings. */
export function isOutage(error: unknown): boolean {
  if (error instanceof UntrustedError || error instanceof ClusterChangedError) return false;
  return error instanceof UnavailableError || error instanceof OutcomeUnknownError;
}

/** Returns whether a call was refused for lack of a permission, or for a login that has worked before. */
export function isDenied(error: unknown, hasLoggedIn: boolean): boolean {
  if (!(error instanceof RefusedError)) return false;
  // etcd's error for a wrong password has the code of an invalid request.
  const isLogin = error.code === UNAUTHENTICATED || error.message.includes(": authentication failed, ");
  return isLogin ? hasLoggedIn : error.code === PERMISSION_DENIED;
}

export function isRefusal(error: unknown, ...reasons: string[]): boolean {
  return error instanceof RefusedError && reasons.includes(error.reason);
}
