import { randomBytes } from "node:crypto";

import { inBackground } from "../background.js";
import { backoff, keepAlive, now, renewalInterval } from "../clock.js";
import { ATTEMPT_MS, type Cluster } from "../connection/cluster.js";
import { Fault } from "../connection/response.js";
import type { Timeline } from "../connection/timeline.js";
import { isOutage, LostError, RefusedError, UnavailableError } from "../errors.js";
import { IDENTITY } from "../holder/identity.js";
import { BRIEFLY_MS } from "../holder/session.js";
import { isStopped, join, Latch, signalOf, type Stops, stopsOf, throwIfStopped, waitAny } from "../latch.js";
import { shorten, typeOf } from "../text.js";
import * as validate from "../validate.js";
import { defaultHost, isLocal } from "./advertise.js";
import { Check, type CheckOptions } from "./check.js";

export type Health = "starting" | "passing" | "warning" | "critical";

export interface RegisterOptions extends CheckOptions {
  port: number;
  /** Default: this machine's address on the route to the cluster. */
  host?: string;
  /** Such as `http` or `grpc`. */
  protocol?: string;
  /** Unique within the service. Default: the host name with a random suffix. */
  id?: string;
  /** Replace an earlier process with this id, even if it seems alive. */
  takeover?: boolean;
  labels?: Readonly<Record<string, string>>;
  version?: string;
  zone?: string;
  /** The relative share of the traffic, from 0 to 65,535. Default: 100. */
  weight?: number;
  /** Time after which a silent instance is lost. Default: that of the service's policy, or 15 s. */
  ttlMs?: number;
  /** Aborts the call. It has no effect once the instance is registered. */
  signal?: AbortSignal;
}

interface Result {
  outcome?: string;
  ttl_s?: string;
  shutdown_delay_s?: string;
  instance?: { registration?: { incarnation?: string }; mod_revision?: string };
}

const OPTIONS = [
  "port",
  "host",
  "protocol",
  "id",
  "takeover",
  "labels",
  "version",
  "zone",
  "weight",
] as const;
const CHECK_OPTIONS = ["check", "checkEveryMs", "checkTimeoutMs", "checkFailures"] as const;

let lastIncarnation = 0;

/** An instance that stays registered until it is deregistered or the process ends. */
export class Registration implements AsyncDisposable {
  readonly id: string;
  /** Aborts when the registration ends, for example because another process has taken its id. */
  readonly signal: AbortSignal;
  readonly #cluster: Cluster;
  readonly #identity: { service: string; id: string; incarnation: string };
  readonly #endpoint: { host: string; port: number; protocol: string };
  readonly #description: Record<string, unknown>;
  readonly #check: Check | undefined;
  readonly #ended = new Latch();
  #changed = new Latch();
  #status = { health: "HEALTH_PASSING", note: "" };
  #ttlMs = 15_000;
  /** The default applies if the server tells none. */
  #shutdownDelayMs = 8000;
  #timeline: Timeline;
  #mayExist = false;
  #needsDrain = false;
  /** Set until the first registration has succeeded. */
  #pending: { takeover: boolean } | undefined;
  /** The reason that was last reported since the instance was registered. */
  #reported = "";
  #removal: Promise<void> | undefined;
  #ending: { failure?: string } = {};

  /** @internal */
  constructor(cluster: Cluster, service: string, options: RegisterOptions) {
    validate.options(options, [...OPTIONS, ...CHECK_OPTIONS, "ttlMs", "signal"]);
    this.#cluster = cluster;
    this.#timeline = cluster.timeline;
    this.signal = signalOf(this.#ended);

    lastIncarnation = Math.max(Date.now(), lastIncarnation + 1);
    this.id = validate.text("id", options.id ?? `${IDENTITY.host}-${randomBytes(4).toString("hex")}`, 1, 128);
    this.#identity = {
      service: validate.text("service", service),
      id: this.id,
      incarnation: String(lastIncarnation),
    };
    this.#endpoint = {
      host: validate.text("host", options.host ?? "", 0),
      port: validate.integer("port", options.port, 1, 65_535),
      protocol: validate.text("protocol", options.protocol ?? "", 0),
    };
    this.#description = {
      labels: validate.labels(options.labels),
      version: validate.text("version", options.version ?? "", 0),
      zone: validate.text("zone", options.zone ?? "", 0),
      weight: validate.integer("weight", options.weight ?? 100, 0, 65_535),
      ttl_s: validate.ttl(options.ttlMs),
    };

    this.#check = CHECK_OPTIONS.some((name) => options[name] !== undefined) ? new Check(options) : undefined;
    if (this.#check) this.setHealth("starting");
  }

  /** @internal */
  async start(options: RegisterOptions): Promise<void> {
    const stops = [...stopsOf(options.signal), this.#cluster.closing];
    try {
      this.#pending = { takeover: validate.flag("takeover", options.takeover) };
      const isHere = !this.#endpoint.host || (await isLocal(this.#endpoint.host));
      if (isHere) this.#description["machine"] = IDENTITY.host;
      this.#endpoint.host ||= await defaultHost(this.#cluster.settings.endpoints, stops);
      throwIfStopped(stops);

      this.#mayExist = true;
      await this.#registerFirst(this.#pending.takeover, stops);
    } catch (error) {
      // Deregistering also removes earlier incarnations, so another process's instance is at risk.
      if (options.id !== undefined && !options.takeover) this.#mayExist = false;

      if (!isOutage(error) || isStopped(stops)) {
        if (error instanceof RefusedError || error instanceof UnavailableError) this.#mayExist = false;
        await join(this.#remove(), [], BRIEFLY_MS);
        throw error;
      }
      this.#report(error);
      this.#changed.set();
    }

    this.#ended.onSet(
      this.#cluster.closing.onSet(() => {
        this.#needsDrain = true;
        this.#changed.set();
      }),
    );
    inBackground(() => {
      void this.#keepRegistered();
      void this.#check?.run(this.#ended, ({ failure, error }) => {
        this.setHealth(failure ? "critical" : "passing", failure);
        if (error !== undefined) this.#cluster.settings.warn("a health check failed", error);
      });
    });
  }

  /** Reports the health in the background. Only `passing` and `warning` instances get traffic. */
  setHealth(health: Health, note = ""): void {
    validate.choice("health", health, ["starting", "passing", "warning", "critical"]);
    this.#status = { health: `HEALTH_${health.toUpperCase()}`, note: shorten(note) };
    this.#changed.set();
  }

  /** Removes the instance. It never rejects: during an outage, the instance expires instead. */
  async deregister(): Promise<void> {
    await keepAlive(this.end());
  }

  /**
   * Removes the instance, and waits until callers have noticed; the cluster says how long that takes. Close
   * the port afterwards. It never rejects.
   */
  async leave(): Promise<void> {
    await this.deregister();
    await keepAlive(waitAny([], this.#shutdownDelayMs));
  }

  /** @internal Calls `work`, and deregisters. Its error is a failure, unless something has asked it to stop. */
  async run<T>(work: (instance: Registration) => T | PromiseLike<T>): Promise<T> {
    try {
      return await work(this);
    } catch (error) {
      const isCancelled = error instanceof Error && error.name === "AbortError";
      if (!isCancelled && !this.#cluster.closing.isSet) {
        this.#ending = { failure: shorten(`the work threw ${typeOf(error)}`) };
      }
      throw error;
    } finally {
      await this.deregister();
    }
  }

  /** @internal Deregisters without keeping the process alive. */
  async end(): Promise<void> {
    await join(this.#remove(), [], ATTEMPT_MS + BRIEFLY_MS);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.deregister();
  }

  async #remove(): Promise<void> {
    this.#ended.set(new LostError(`instance ${this.id} was deregistered`));
    if (!this.#mayExist) return;

    const request = { ...this.#identity, ...this.#ending };
    this.#removal ??= this.#cluster
      .call<Result>("/v1/registry/deregister", request, { isRelease: true })
      .then(
        (result) => this.#noteShutdownDelay(result),
        (error: unknown) => this.#cluster.settings.warn(`instance ${this.id} is left to expire`, error),
      );
    await this.#removal;
  }

  #noteShutdownDelay({ shutdown_delay_s }: Result): void {
    this.#shutdownDelayMs = Number(shutdown_delay_s) * 1000 || this.#shutdownDelayMs;
  }

  /** Ends the registration, and tells the application why. */
  #lose(error: Error): void {
    this.#mayExist = false;
    this.#cluster.settings.warn(`instance ${this.id} is no longer registered`, error);
    this.#ended.set(error);
  }

  async #registerFirst(takeover: boolean, stops: Stops): Promise<void> {
    const { outcome } = await this.#register(takeover, stops);
    if (outcome === "ALREADY_REGISTERED") {
      throw new RefusedError(
        `another process is registered as ${this.id}; give each replica its own id, or set takeover after a restart`,
        outcome,
      );
    }
    if (outcome !== "REGISTERED") {
      throw new RefusedError(`${this.id} was registered with a later time; check the system clock`, outcome);
    }
    this.#pending = undefined;
    this.#mayExist = true;
  }

  /** Warns of a new reason why the instance is not registered. All outages count as one reason. */
  #report(error: unknown): void {
    const reason = error instanceof RefusedError ? error.message : "outage";
    if (reason === this.#reported) return;
    this.#reported = reason;
    this.#cluster.settings.warn(`cannot keep instance ${this.id} up to date`, error);
  }

  async #register(takeover: boolean, stops: Stops): Promise<Result> {
    const registration = { ...this.#identity, ...this.#description, endpoints: [this.#endpoint] };
    const request = { registration, ...this.#status, takeover };
    const result = await this.#cluster.call<Result>("/v1/registry/register", request, { stops });

    this.#timeline = this.#cluster.timeline;
    this.#noteShutdownDelay(result);
    this.#ttlMs = Number(result.ttl_s) * 1000 || this.#ttlMs;
    return result;
  }

  async #keepRegistered(): Promise<void> {
    let sent = now();
    let roundTripMs = 0;
    let aliveAt = sent;

    while (!this.#ended.isSet) {
      await waitAny(
        [this.#ended, this.#changed, this.#timeline.ended],
        sent + renewalInterval(this.#ttlMs) - now(),
      );

      for (let failures = 0; !this.#ended.isSet; failures++) {
        this.#changed = new Latch();
        sent = now();
        try {
          if (this.#pending) {
            if (this.#cluster.closing.isSet) return await this.#remove();
            await this.#registerFirst(this.#pending.takeover, [this.#ended, this.#cluster.closing]);
            sent = now();
          }

          // The link may be slow rather than dead.
          const limitMs = Math.min(Math.max(this.#ttlMs / 6, 2 * roundTripMs), this.#ttlMs / 2);
          await this.#beat(sent + limitMs);
          if (this.#needsDrain) await this.#drain(limitMs);
          aliveAt = sent;
          this.#reported = "";
          break;
        } catch (error) {
          const { stranded } = this.#cluster.timeline;
          if (stranded && !this.#ended.isSet) return this.#lose(stranded);

          const mayBeBrief = error instanceof Fault && now() < aliveAt + this.#ttlMs;
          if (!mayBeBrief && !this.#ended.isSet) this.#report(error);
        } finally {
          roundTripMs = now() - sent;
        }
        await waitAny([this.#ended], Math.min(backoff(failures), this.#ttlMs / 6));
      }
    }
  }

  async #beat(giveUp: number): Promise<void> {
    const stops = [this.#ended];
    const request = { heartbeats: [{ ...this.#identity, ...this.#status, confirmed: true }] };
    const limits = { giveUp, timeoutMs: Infinity, stops };
    let [result] = (await this.#cluster.attempt<{ results: [Result] }>("/v1/registry/beat", request, limits))
      .results;

    // A restore can bring back an earlier process with this id. A later one is never replaced.
    const wasRestored = this.#timeline.ended.isSet;
    if (result.outcome === "NOT_REGISTERED" || wasRestored) {
      // A new registration would receive traffic until it is drained again.
      if (this.#cluster.closing.isSet) return this.#remove();
      result = await this.#register(wasRestored, stops);
    }
    this.#ttlMs = Number(result.ttl_s) * 1000 || this.#ttlMs;

    const isOwn = result.instance?.registration?.incarnation === this.#identity.incarnation;
    if (
      result.outcome === "ALIVE" ||
      result.outcome === "REGISTERED" ||
      (result.outcome === "SUPERSEDED" && isOwn)
    ) {
      return;
    }
    const isRemoved = result.outcome === "DEREGISTERED";
    this.#lose(new LostError(isRemoved ? "an operator has removed it" : "another process has taken its id"));
  }

  /** Drains this incarnation. Each request names a revision, so that a late copy has no effect. */
  async #drain(limitMs: number): Promise<void> {
    const { service, id, incarnation } = this.#identity;
    // No instance has this revision, so the first response only shows the instance.
    let revision: string | undefined = "1";

    while (revision) {
      const request = { service, id, drain: { reason: "shutdown" }, force: true, if_revision: revision };
      const limits = { giveUp: now() + limitMs, timeoutMs: Infinity, stops: [this.#ended] };
      const result: Result = await this.#cluster.attempt<Result>(
        "/v1/registry/set-instance",
        request,
        limits,
      );
      if (result.outcome === "SET") this.#needsDrain = false;

      const isOwn = result.instance?.registration?.incarnation === incarnation;
      revision = result.outcome === "CHANGED" && isOwn ? result.instance?.mod_revision : undefined;
    }
  }
}
