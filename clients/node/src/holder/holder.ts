// A client's sessions, and the wait for a grant across outages and expired sessions.

import { after, backoff, now } from "../clock.js";
import type { Cluster } from "../connection/cluster.js";
import { DeadlockError, isOutage, isRefusal, LostError, UnavailableError } from "../errors.js";
import { join, Latch, onAny, type Stops, throwIfStopped, waitAny } from "../latch.js";
import { Acquisition, type Claim, type LockClaim } from "./acquisition.js";
import { Grace } from "./grace.js";
import { enforce } from "./limit.js";
import { currentGrants } from "./scope.js";
import { BRIEFLY_MS, Session } from "./session.js";

/** Time that the cluster gets after a wait limit. Shorter limits count as this long, to pass a frozen member. */
const OVERRUN_MS = 2000;

export class Holder {
  readonly grace = new Grace();
  /** The current session, followed by lost ones that still have acquisitions. */
  #sessions: Session[] = [];
  #opening: Promise<Session> | undefined;

  constructor(readonly cluster: Cluster) {
    onAny([cluster.closing, this.grace.over], () => {
      for (const session of this.#sessions) session.refreshAcquisitions();
    });
  }

  /** The acquisitions under which code runs. */
  get grants(): Acquisition[] {
    return this.#sessions
      .flatMap((session) => [...session.acquisitions.values()])
      .filter((one) => one.isEntered && !one.stopped.isSet);
  }

  /**
   * Waits for a grant, and calls `enter` in the same tick as the check of its validity. `enter` must
   * finish the acquisition. After any earlier failure, nothing stays held or queued.
   */
  async acquire<T>(
    claim: Claim,
    waitMs: number | undefined,
    callerStops: Stops,
    enter: (granted: Acquisition) => T | Promise<T>,
  ): Promise<T> {
    const giveUp = now() + (waitMs ?? Infinity);
    if (claim.kind === "lock" && giveUp === Infinity && this.#waitsForItself(claim)) {
      throw new DeadlockError(`${claim.name} is held by an enclosing callback, and is not reentrant`);
    }

    const cutoff = new Latch();
    const stops = [...callerStops, this.grace.over, cutoff];
    const outer = claim.kind === "lock" ? currentGrants() : [];
    const ignoreClosing = this.cluster.closing.onSet(() => void this.#dismissAfter(outer, cutoff));
    const cancelCutoff = after(waitMs ? Math.max(waitMs, OVERRUN_MS) + OVERRUN_MS : Infinity, () => {
      cutoff.set(new UnavailableError(`cannot request ${claim.name} in time: ${this.cluster.lastFailure}`));
    });
    // Without a limit, wrong endpoints must lead to an error instead of an endless wait.
    let outlastsOutages = waitMs !== undefined;
    let acquisition: Acquisition | undefined;

    try {
      for (let failures = 0; ; failures++) {
        acquisition = undefined;
        throwIfStopped(stops);
        try {
          const session = this.#currentSession() ?? (await this.#awaitSession(stops));
          acquisition = new Acquisition(session, claim, this.grace);
          outlastsOutages = true;
          await this.cluster.split.ruleOut(stops);
          await acquisition.request(giveUp, stops);
          await this.cluster.split.ruleOut(stops);
          throwIfStopped(stops);
          if (acquisition.remainingMs()) break;
          throw acquisition.loss.reason;
        } catch (error) {
          const isTemporary = isOutage(error) ? outlastsOutages : mayPass(error, claim, acquisition?.session);
          await acquisition?.finish(BRIEFLY_MS);
          throwIfStopped(stops);
          if (!isTemporary || now() >= giveUp) throw error;
          if (failures === 0) this.cluster.settings.warn(`requesting ${claim.name} again`, error);
        }
        await waitAny(stops, Math.min(backoff(failures), giveUp - now()));
      }
    } finally {
      ignoreClosing();
      cancelCutoff();
      cutoff.set();
    }

    acquisition.isEntered = true;
    if (claim.kind === "lock" && claim.limit) void enforce(acquisition, claim.limit);
    return enter(acquisition);
  }

  /** Waits for an event of all selected grants, including those that their work takes meanwhile. */
  async waitForWork(
    event: "graceEnded" | "stopped",
    isSelected: (grant: Acquisition) => boolean = () => true,
    timeoutMs = Infinity,
  ): Promise<void> {
    const giveUp = now() + timeoutMs;

    for (;;) {
      const grants = this.grants.filter((one) => !one[event].isSet && isSelected(one));
      if (grants.length === 0) return;

      for (const grant of grants) {
        if (!(await waitAny([grant[event]], giveUp - now()))) return;
      }
    }
  }

  async closeSessions(): Promise<void> {
    await Promise.all(this.#sessions.map((session) => session.close()));
  }

  /** Returns whether the lock can be granted only after a callback around the request has returned. */
  #waitsForItself({ name, spec }: LockClaim): boolean {
    const own = currentGrants("callback").flatMap(({ claim, session, loss }) =>
      claim.kind === "lock" && claim.name === name && session.cluster === this.cluster && !loss.isSet
        ? [claim.spec]
        : [],
    );
    const permits = own.reduce((sum, held) => sum + (held.permits ?? 0), spec.permits ?? 0);
    return own.some(
      ({ mode, capacity }) =>
        mode !== spec.mode ||
        mode === "LOCK_MODE_EXCLUSIVE" ||
        permits > (capacity ?? spec.capacity ?? Infinity),
    );
  }

  /** Ends the wait of a request in a closing client, as soon as it holds no lock around that request. */
  async #dismissAfter(outer: Acquisition[], cutoff: Latch): Promise<void> {
    for (const { claim, session, graceEnded } of outer) {
      if (claim.kind === "lock" && session.cluster === this.cluster) await waitAny([graceEnded, cutoff]);
    }
    cutoff.set(this.cluster.closing.reason);
  }

  #currentSession(): Session | undefined {
    const [current] = this.#sessions;
    return current?.remainingMs() ? current : undefined;
  }

  async #awaitSession(stops: Stops): Promise<Session> {
    this.#opening ??= this.#open().finally(() => (this.#opening = undefined));
    return (await join(this.#opening, stops))!;
  }

  async #open(): Promise<Session> {
    const session = await Session.open(this.cluster, [this.grace.over]);
    this.#sessions = [
      session,
      ...this.#sessions.filter((old) => old.acquisitions.size > 0 && !old.isOverdue),
    ];
    return session;
  }
}

/** A waiter outlasts a full quota, an expiry and an early revocation, but not a killed session. */
function mayPass(error: unknown, claim: Claim, session: Session | undefined): boolean {
  if (error instanceof LostError && session) return session.isOverdue || !session.loss.isSet;
  if (isRefusal(error, "QUOTA")) return claim.kind === "lock" || !claim.isLoop;
  return isRefusal(error, "ACQUISITION_ENDED");
}
