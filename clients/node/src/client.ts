import { keepAlive } from "./clock.js";
import { Cluster } from "./connection/cluster.js";
import { Settings, type TenureOptions } from "./connection/settings.js";
import { ClosedError } from "./errors.js";
import { Holder } from "./holder/holder.js";
import { Election } from "./recipes/election.js";
import { type AbortOptions, Keys, stopsIn } from "./recipes/keys.js";
import { Locks } from "./recipes/locks.js";
import { type RegisterOptions, Registration } from "./recipes/registration.js";
import { Resolver } from "./recipes/resolver.js";
import * as validate from "./validate.js";

/** A client of one cluster. It connects on first use, and keeps the process alive only during calls. */
export class Tenure implements AsyncDisposable {
  readonly locks: Locks;
  readonly kv: Keys;
  readonly #cluster: Cluster;
  readonly #holder: Holder;
  readonly #registrations = new Set<Registration>();
  readonly #resolvers = new Map<string, Resolver>();
  #closing: Promise<void> | undefined;

  /** @param endpoints `HOST:PORT` or URLs. Default: `TENURE_ENDPOINTS`, or else 127.0.0.1:2379. */
  constructor(endpoints?: string | readonly string[], options: TenureOptions = {}) {
    this.#cluster = new Cluster(new Settings(endpoints, options));
    this.#holder = new Holder(this.#cluster);
    this.locks = new Locks(this.#holder);
    this.kv = new Keys(this.#cluster);
  }

  election(name: string): Election {
    return new Election(this.#holder, name);
  }

  /** Registers an instance of a service, and registers it again if the cluster loses it. */
  async register(service: string, options: RegisterOptions): Promise<Registration> {
    const registration = new Registration(this.#cluster, service, options);
    await keepAlive(registration.start(options));

    this.#registrations.add(registration);
    registration.signal.addEventListener("abort", () => this.#registrations.delete(registration));
    if (this.#cluster.closing.isSet) await registration.deregister();
    return registration;
  }

  /** Returns the service's resolver, which all callers share until each has closed it. */
  async resolve(service: string, options: AbortOptions = {}): Promise<Resolver> {
    const stops = stopsIn(options);
    let resolver = this.#resolvers.get(validate.text("service", service));
    if (!resolver) {
      resolver = new Resolver(this.#cluster, service);
      this.#resolvers.set(service, resolver);
      resolver.closed.onSet(() => this.#resolvers.delete(service));
    }

    await keepAlive(resolver.ready(stops));
    return resolver;
  }

  /**
   * Ends all waits and registrations, and aborts the signals of all grants. Waits up to `graceMs`,
   * by default 5 s, for their code to stop. Until it has, also after this call, its grants are renewed
   * and calls for keys and services work.
   */
  async close(options: { graceMs?: number } = {}): Promise<void> {
    validate.options(options, ["graceMs"]);
    this.#closing ??= keepAlive(
      this.#close(validate.number("graceMs", options.graceMs ?? 5000, 0, Infinity)),
    );
    await this.#closing;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #close(graceMs: number): Promise<void> {
    this.#cluster.closing.set(new ClosedError("the client was closed"));

    const removals = [...this.#registrations].map((registration) => registration.deregister());
    await Promise.all([this.#holder.close(graceMs), ...removals]);
  }
}
