import { now } from "../clock.js";
import type { Cluster } from "../connection/cluster.js";
import { ClosedError, UnavailableError } from "../errors.js";
import { Latch, type Stops, throwIfStopped, waitAny } from "../latch.js";

/** The stream has a heartbeat every 10 s. */
const SILENCE_MS = 13_000;

export interface Instance {
  readonly id: string;
  /** `host`, `port` and `protocol` are those of the first endpoint. */
  readonly host: string;
  readonly port: number;
  readonly protocol: string;
  readonly labels: Readonly<Record<string, string>>;
  readonly version: string;
  readonly zone: string;
  readonly weight: number;
}

interface Stored {
  registration: Partial<Instance> & { id: string; endpoints?: Partial<Instance>[] };
  weight?: number;
}

interface Event {
  reset?: object;
  snapshot_part?: { instances?: Stored[] };
  snapshot_end?: object;
  delta?: { upserts?: Stored[]; removals?: { id: string }[] };
}

/** The instances of a service, kept up to date. During an outage, the last known ones remain. */
export class Resolver implements AsyncDisposable {
  /** @internal */
  readonly closed = new Latch();
  readonly #cluster: Cluster;
  readonly #service: string;
  readonly #known = new Latch();
  #instances = new Map<string, Instance>();
  #snapshot: Instance[] = [];
  #receivers: readonly Instance[] | undefined;
  /** The running total of the receivers' weights. */
  #sums: number[] = [];
  #heard = now();
  /** The calls of `resolve` that are pending, or whose result has not been closed. */
  #users = 0;

  /** @internal */
  constructor(cluster: Cluster, service: string) {
    this.#cluster = cluster;
    this.#service = service;

    // Every opening starts with a snapshot, which is also correct after a restore.
    const request = { services: { service }, selector: { routable: true } };
    void cluster.follow<Event>("/v1/registry/watch", request, {
      silenceMs: SILENCE_MS,
      stops: [this.closed, cluster.closed],
      onMessage: (event) => this.#apply(event),
      onBreak: (error) => {
        this.#snapshot = [];
        if (error && this.#known.isSet) cluster.settings.warn(`cannot watch service ${service}`, error);
        else if (error) this.closed.set(error);
      },
    });
  }

  /** @internal Adds a user, and waits for the first state. */
  async ready(callerStops: Stops): Promise<void> {
    const stops = [...callerStops, this.#cluster.closed, this.closed];
    this.#users++;
    try {
      await waitAny([this.#known, ...stops], this.#cluster.settings.timeoutMs);
      throwIfStopped(stops);
      if (!this.#known.isSet) {
        throw new UnavailableError(`cannot resolve ${this.#service}: ${this.#cluster.lastFailure}`);
      }
    } catch (error) {
      this.close();
      throw error;
    }
  }

  /**
   * Gives up the result of one call of `resolve`. When all are given up, the connection is closed, and
   * `all` and `pick` throw `ClosedError`.
   */
  close(): void {
    if (--this.#users === 0) this.closed.set(new ClosedError(`the resolver of ${this.#service} was closed`));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.close();
  }

  /** The instances that receive traffic, ordered by id. Weight 0 counts only if all have it. */
  get all(): readonly Instance[] {
    throwIfStopped([this.closed]);
    if (!this.#receivers) {
      const routable = [...this.#instances.values()].sort((a, b) => (a.id < b.id ? -1 : 1));
      const weighted = routable.filter((instance) => instance.weight > 0);
      this.#receivers = Object.freeze(weighted.length > 0 ? weighted : routable);

      let sum = 0;
      this.#sums = this.#receivers.map(({ weight }) => (sum += weight || 1));
    }
    return this.#receivers;
  }

  /** The time since the registry's last message. It sends one at least every 10 s. */
  get ageMs(): number {
    return now() - this.#heard;
  }

  /** Returns a random instance by weight, if there is one. */
  pick(): Instance | undefined {
    const receivers = this.all;
    const point = Math.random() * (this.#sums.at(-1) ?? 0);

    let first = 0;
    let last = receivers.length - 1;
    while (first < last) {
      const middle = (first + last) >>> 1;
      if (this.#sums[middle]! > point) last = middle;
      else first = middle + 1;
    }
    return receivers[first];
  }

  #apply({ reset, snapshot_part, snapshot_end, delta }: Event): void {
    this.#heard = now();
    this.#receivers = undefined;

    for (const stored of snapshot_part?.instances ?? []) this.#snapshot.push(instanceOf(stored));
    if (snapshot_end) {
      this.#instances = new Map(this.#snapshot.map((instance) => [instance.id, instance]));
      this.#known.set();
    }
    if (snapshot_end || reset) this.#snapshot = [];

    for (const stored of delta?.upserts ?? []) {
      this.#instances.set(stored.registration.id, instanceOf(stored));
    }
    for (const { id } of delta?.removals ?? []) this.#instances.delete(id);
  }
}

function instanceOf({ registration, weight = 0 }: Stored): Instance {
  const { id, labels = {}, version = "", zone = "", endpoints } = registration;
  const { host = "", port = 0, protocol = "" } = endpoints?.[0] ?? {};
  return { id, host, port, protocol, labels, version, zone, weight };
}
