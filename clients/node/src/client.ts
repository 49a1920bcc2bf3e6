import { keepAlive } from "./clock.js";
import { Cluster } from "./connection/cluster.js";
import { Settings, type TenureOptions } from "./connection/settings.js";
import { ClosedError } from "./errors.js";
import type { Acquisition } from "./holder/acquisition.js";
import { Holder } from "./holder/holder.js";
import { currentGrants } from "./holder/scope.js";
import { Latch, waitAny } from "./latch.js";
import { Election } from "./recipes/election.js";
import { type AbortOptions, Keys, stopsIn } from "./recipes/keys.js";
import { Locks } from "./recipes/locks.js";
import { type RegisterOptions, Registration } from "./recipes/registration.js";
import { type Resolver, Resolvers } from "./recipes/resolver.js";
import * as validate from "./validate.js";

/** The default grace period, and the longest wait for code to return once it is asked to stop. */
const PATIENCE_MS = 5000;

/** A client of one cluster. It connects on first use, and keeps the process alive only during calls. */
export class Tenure implements AsyncDisposable {
  readonly locks: Locks;
  readonly kv: Keys;
  readonly #cluster: Cluster;
  readonly #holder: Holder;
  readonly #registrations = new Set<Registration>();
  readonly #resolvers: Resolvers;
  /** `close` has stopped waiting, so bare handles no longer keep the client open. */
  readonly #handlesAbandoned = new Latch();
  #ending: Promise<void> | undefined;

  /** @param endpoints `HOST:PORT` or URLs. Default: `TENURE_ENDPOINTS`, or else 127.0.0.1:2379. */
  constructor(endpoints?: string | readonly string[], options: TenureOptions = {}) {
    this.#cluster = new Cluster(new Settings(endpoints, options));
    this.#holder = new Holder(this.#cluster);
    this.#resolvers = new Resolvers(this.#cluster);
    this.locks = new Locks(this.#holder);
    this.kv = new Keys(this.#cluster);
  }

  election(name: string): Election {
    return new Election(this.#holder, name);
  }

  /**
   * Registers an instance of a service, and registers it again if the cluster loses it. In an outage that
   * outlasts `timeoutMs`, it warns and continues in the background.
   *
   * With `work`, the instance is registered until that has settled. If it throws before the client's end,
   * the instance is recorded as failed, unless the error is an `AbortError`.
   */
  register<T>(
    service: string,
    options: RegisterOptions,
    work: (instance: Registration) => T | PromiseLike<T>,
  ): Promise<T>;
  register(service: string, options: RegisterOptions): Promise<Registration>;
  async register<T>(
    service: string,
    options: RegisterOptions,
    work?: (instance: Registration) => T | PromiseLike<T>,
  ): Promise<T | Registration> {
    if (work !== undefined) validate.callback("the callback", work);
    const registration = await this.#register(service, options);
    return work ? registration.run(work) : registration;
  }

  async #register(service: string, options: RegisterOptions): Promise<Registration> {
    const registration = new Registration(this.#cluster, service, options);
    await keepAlive(registration.start(options));

    this.#registrations.add(registration);
    registration.signal.addEventListener("abort", () => this.#registrations.delete(registration));
    if (!this.#cluster.closing.isSet) return registration;

    await registration.deregister();
    throw this.#cluster.closing.reason;
  }

  /**
   * Finds the instances of a service. In an outage that outlasts `timeoutMs`, it warns and starts with none.
   * The client keeps one watch for some minutes after its last resolver, so call this for each request.
   */
  async resolve(service: string, options: AbortOptions = {}): Promise<Resolver> {
    return keepAlive(this.#resolvers.resolve(validate.text("service", service), stopsIn(options)));
  }

  /**
   * Ends the client for good. At once, waiters and candidates leave, instances are drained, leaders are
   * asked to stop, and new requests for grants and registrations fail with `ClosedError`.
   *
   * Work under a lock, permits or a job is left undisturbed for `graceMs`, by default 5 s. It may take
   * further locks, from its callback or from the function that has called `acquire`. Then it is asked to
   * stop: its signal aborts and `check` throws. However it returns after that, its call rejects, and a
   * job is recorded as failed.
   *
   * Resolves when no work runs, or 5 s after the grace period, which a lost grant does not get. It does not
   * wait for a callback from which it is called, also through a timer or listener created there. Until code
   * has returned or released its handle, its grant is renewed, and calls for keys and services work.
   */
  async shutdown(options: { graceMs?: number } = {}): Promise<void> {
    await keepAlive(this.#stopWork(graceOf(options), PATIENCE_MS).then(() => this.#awaitEnd()));
  }

  /**
   * Works like `shutdown`, but deregisters instances at once, and waits after the grace period for no
   * longer than `graceMs`. A handle that has not been released by then is left to expire, with a warning:
   * it is renewed only as long as a callback still runs.
   */
  async close(options: { graceMs?: number } = {}): Promise<void> {
    const graceMs = graceOf(options);
    const ending = this.#stopWork(graceMs, Math.min(graceMs, PATIENCE_MS)).then(() => {
      this.#handlesAbandoned.set();
      return this.#awaitEnd();
    });
    await keepAlive(Promise.all([ending, this.#deregisterAll()]));
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** Begins the end, and waits until `patienceMs` after the grace period for work other than the caller's. */
  async #stopWork(graceMs: number, patienceMs: number): Promise<void> {
    this.#holder.grace.endWithin(graceMs);
    this.#cluster.closing.set(new ClosedError("the client was closed"));
    this.#ending ??= this.#closeWhenIdle();

    await this.#holder.waitForWork("graceEnded", isOtherThanCaller);
    await this.#holder.waitForWork("stopped", isOtherThanCaller, patienceMs);
  }

  /** Waits for the end of the sessions, unless work still needs them. */
  async #awaitEnd(): Promise<void> {
    const { grants } = this.#holder;
    if (!grants.some((grant) => grant.hasCallback || !this.#handlesAbandoned.isSet)) return this.#ending;

    for (const { subject } of grants.filter(isOtherThanCaller)) {
      const error = new Error(`${subject} has not been released`);
      this.#cluster.settings.warn("closing continues in the background", error);
    }
  }

  async #closeWhenIdle(): Promise<void> {
    await Promise.race([this.#holder.waitForWork("stopped"), waitAny([this.#handlesAbandoned])]);
    await this.#holder.waitForWork("stopped", (grant) => grant.hasCallback);
    this.#holder.grace.endWithin(0);

    await Promise.all([this.#holder.closeSessions(), this.#deregisterAll()]);
    this.#cluster.closed.set(this.#cluster.closing.reason);
  }

  async #deregisterAll(): Promise<void> {
    await Promise.all([...this.#registrations].map((registration) => registration.end()));
  }
}

function isOtherThanCaller(grant: Acquisition): boolean {
  return !currentGrants("callback").includes(grant);
}

function graceOf(options: { graceMs?: number }): number {
  validate.options(options, ["graceMs"]);
  return validate.number("graceMs", options.graceMs ?? PATIENCE_MS, 0, Infinity);
}
