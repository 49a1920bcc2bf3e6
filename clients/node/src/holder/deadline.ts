import { now, type Stopwatch } from "../clock.js";

/** The share by which the server's clock may run faster than this one. */
const DRIFT = 0.05;
/** The least time that is reserved for stopping the work. */
const MARGIN_MIN_MS = 200;

/**
 * The times that follow from a renewal that has just been confirmed. The server counts the TTL from
 * receiving the request, so a holder that counts from sending it stops first.
 */
export class Deadline {
  readonly sent: number;
  /** The time for which the process's own work may have delayed the confirmation. */
  readonly lagMs: number;
  /** The time at which holders are told to stop. */
  readonly stopAt: number;
  /** The time from which the server may have ended the session. */
  readonly endAt: number;
  readonly #roundTripMs: number;

  constructor(
    readonly ttlMs: number,
    request: Stopwatch,
    previous?: Deadline,
  ) {
    this.sent = request.started;
    this.lagMs = request.busyMs;
    this.#roundTripMs = Math.max(request.idleMs, previous ? (previous.#roundTripMs * 7) / 8 : 0);
    this.endAt = this.sent + ttlMs;
    this.stopAt = this.endAt - ttlMs * DRIFT - clamp(2 * this.#roundTripMs, MARGIN_MIN_MS, ttlMs / 4);
  }

  /** The limit for one renewal. It shrinks, because a proxy may pick a frozen member several times. */
  get attemptMs(): number {
    const limit = clamp((this.stopAt - now()) / 3, this.ttlMs / 12, this.ttlMs / 6);
    return clamp(limit, 2 * this.#roundTripMs, this.ttlMs / 3);
  }
}

function clamp(value: number, min: number, max: number): number {
  return Math.min(Math.max(value, min), max);
}
