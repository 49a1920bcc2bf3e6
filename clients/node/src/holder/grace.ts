// The time for which running work is left undisturbed at the end of a client.

import { after, now } from "../clock.js";
import { ClosedError } from "../errors.js";
import { Latch } from "../latch.js";

export class Grace {
  /** Running work is asked to stop, and gets no further grant. */
  readonly over = new Latch();
  #endsAt = Infinity;

  /** Ends the period after `ms`, unless it ends earlier. */
  endWithin(ms: number): void {
    this.#endsAt = Math.min(this.#endsAt, now() + ms);
    if (!this.isOver()) this.over.onSet(after(ms, () => this.isOver()));
  }

  /** Brings `over` up to date, also while the event loop is blocked, and returns whether it is set. */
  isOver(): boolean {
    if (!this.over.isSet && now() >= this.#endsAt) this.over.set(new ClosedError("the client was closed"));
    return this.over.isSet;
  }
}
