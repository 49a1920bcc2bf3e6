import { inBackground } from "../background.js";
import { after, now } from "../clock.js";
import type { Cluster } from "../connection/cluster.js";
import { ClosedError, UnavailableError } from "../errors.js";
import { Latch, type Stops, throwIfStopped, waitAny } from "../latch.js";

/** The stream has a heartbeat every 10 s. */
const SILENCE_MS = 13_000;
/** The limits of the watches that no resolver uses. They outlast an outage for callers that resolve for each request. */
const IDLE_VIEWS_MAX = 64;
const IDLE_MS_MAX = 600_000;

/** Gives up the resolvers that were never closed. */
const dropped = new FinalizationRegistry<() => void>((release) => release());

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
  readonly #view: View;
  #release: (() => void) | undefined;

  /** @internal */
  constructor(view: View, release: () => void) {
    this.#view = view;
    this.#release = release;
    dropped.register(this, release, this);
  }

  /** Gives the resolver up, so that `all` and `pick` throw `ClosedError`. Other resolvers are unaffected. */
  close(): void {
    dropped.unregister(this);
    this.#release?.();
    this.#release = undefined;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.close();
  }

  /** The instances that receive traffic, ordered by id. Weight 0 counts only if all have it. */
  get all(): readonly Instance[] {
    return this.#open().all;
  }

  /** The time since the registry's last message. It sends one at least every 10 s. */
  get ageMs(): number {
    return this.#view.ageMs;
  }

  /** Returns a random instance by weight, if there is one. */
  pick(): Instance | undefined {
    return this.#open().pick();
  }

  #open(): View {
    if (!this.#release) throw new ClosedError("the resolver was closed");
    return this.#view;
  }
}

/** @internal A client's one watch of each service that has a resolver, or has had one lately. */
export class Resolvers {
  readonly #views = new Map<string, View>();
  /** Cancels the expiry of each watch without a resolver, the longest unused first. */
  readonly #idle = new Map<View, () => void>();

  constructor(private readonly cluster: Cluster) {}

  async resolve(service: string, stops: Stops): Promise<Resolver> {
    const view = this.#views.get(service) ?? this.#watch(service);
    view.users++;
    this.#endIdleness(view);

    const resolver = new Resolver(view, () => this.#release(view));
    await view.ready(stops).catch((error: unknown) => {
      resolver.close();
      throw error;
    });
    return resolver;
  }

  #watch(service: string): View {
    const view = inBackground(() => new View(this.cluster, service));
    this.#views.set(service, view);
    view.closed.onSet(() => {
      this.#views.delete(service);
      this.#endIdleness(view);
    });
    return view;
  }

  #release(view: View): void {
    if (--view.users > 0 || view.closed.isSet) return;

    const stop = (idle: View): void => idle.closed.set(new ClosedError("the resolver was closed"));
    this.#idle.set(
      view,
      inBackground(() => after(IDLE_MS_MAX, () => stop(view))),
    );
    if (this.#idle.size > IDLE_VIEWS_MAX) stop(this.#idle.keys().next().value!);
  }

  #endIdleness(view: View): void {
    this.#idle.get(view)?.();
    this.#idle.delete(view);
  }
}

/** What the watch of one service has delivered. */
class View {
  /** The resolvers that are not closed. */
  users = 0;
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
  /** Ends the wait for the first state. */
  readonly #giveUp: number;

  constructor(cluster: Cluster, service: string) {
    this.#cluster = cluster;
    this.#service = service;
    this.#giveUp = now() + cluster.settings.timeoutMs;

    // Every opening starts with a snapshot, which is also correct after a restore.
    const request = { services: { service }, selector: { routable: true } };
    void cluster.follow<Event>("/v1/registry/watch", request, {
      silenceMs: SILENCE_MS,
      stops: [this.closed, cluster.closed],
      onMessage: (event) => this.#apply(event),
      // An unrelated cluster lacks the instances that have not followed it yet.
      delayMs: ({ refilledAt }) => (this.#instances.size > 0 ? refilledAt - now() : 0),
      onBreak: (error) => {
        this.#snapshot = [];
        if (error && this.#known.isSet) cluster.settings.warn(`cannot watch service ${service}`, error);
        else if (error) this.closed.set(error);
      },
    });
  }

  /** Waits for the first state. In an outage that outlasts the client's timeout, there are no instances yet. */
  async ready(callerStops: Stops): Promise<void> {
    const stops = [...callerStops, this.#cluster.closed, this.closed];
    const waits = !this.#known.isSet && now() < this.#giveUp;
    if (waits) await waitAny([this.#known, ...stops], this.#giveUp - now());
    throwIfStopped(stops);

    if (waits && !this.#known.isSet) {
      const cause = new UnavailableError(this.#cluster.lastFailure);
      this.#cluster.settings.warn(`cannot resolve ${this.#service} yet`, cause);
    }
  }

  get all(): readonly Instance[] {
    throwIfStopped([this.closed, this.#cluster.closed]);
    if (!this.#receivers) {
      const routable = [...this.#instances.values()].sort((a, b) => (a.id < b.id ? -1 : 1));
      const weighted = routable.filter((instance) => instance.weight > 0);
      this.#receivers = Object.freeze(weighted.length > 0 ? weighted : routable);

      let sum = 0;
      this.#sums = this.#receivers.map(({ weight }) => (sum += weight || 1));
    }
    return this.#receivers;
  }

  get ageMs(): number {
    return now() - this.#heard;
  }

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
