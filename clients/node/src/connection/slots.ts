import { now } from "../clock.js";
import { Latch, type Stops, waitAny } from "../latch.js";

const COUNT = 32;

/** Limits concurrent calls or requests. Admits them in order. */
export class Slots {
  #free = COUNT;
  readonly #queue = new Set<Latch>();

  get isIdle(): boolean {
    return this.#free === COUNT;
  }

  /** Returns whether the caller has got a slot, which it must give back. */
  async take(stops: Stops, giveUp: number): Promise<boolean> {
    if (this.#free > 0) {
      this.#free--;
      return true;
    }

    const admitted = new Latch();
    this.#queue.add(admitted);
    await waitAny([admitted, ...stops], giveUp - now());
    this.#queue.delete(admitted);
    return admitted.isSet;
  }

  giveBack(): void {
    const [next] = this.#queue;
    if (next) {
      this.#queue.delete(next);
      next.set();
    } else {
      this.#free++;
    }
  }
}
