// Calls to a cluster: finds a member that serves, logs in, and retries what may be retried.

import { setImmediate } from "node:timers/promises";

import { afterReading, backoff, now, Stopwatch } from "../clock.js";
import {
  ClusterChangedError,
  OutcomeUnknownError,
  RefusedError,
  UNAUTHENTICATED,
  UnavailableError,
  UntrustedError,
} from "../errors.js";
import { isStopped, join, Latch, type Stops, throwIfStopped, waitAny } from "../latch.js";
import { Chooser } from "./chooser.js";
import { Follower } from "./following.js";
import type { Exchange, Limits, Member } from "./member.js";
import { Members } from "./members.js";
import { decode, Fault, type Message, type Reply, WrongCluster } from "./response.js";
import type { Settings } from "./settings.js";
import { Slots } from "./slots.js";
import { type MemberList, Split } from "./split.js";
import { Pin, type Timeline } from "./timeline.js";

/** Limits an attempt that may be repeated. Probes miss a dead connection, or a member behind a load balancer. */
export const ATTEMPT_MS = 3000;
/** The most time before the end of a call in which no late attempt starts. */
const RESERVE_MAX_MS = 500;
/** Calls that create something that the client must renew. */
const OPENINGS = new Set(["/v1/sessions/open", "/v1/registry/register"]);
/** The stream of a job's runner, which members of version 0.8.0 lack. */
export const SERVE_JOB = "/v1/jobs/serve";

interface AttemptOptions {
  /** The request is not sent again if it may have been executed. */
  atMostOnce?: boolean;
  /** Called before each attempt. */
  onAttempt?: () => void;
}

export interface CallOptions extends AttemptOptions {
  stops?: Stops;
  /** The only timeline in which the request may be sent. Without one, it follows a restore. */
  timeline?: Timeline;
  /** The request gives something up, so no other kind of call may delay it. */
  isRelease?: boolean;
}

/** A response, with a stopwatch that was started just before the attempt that received it. */
type Timed<T> = T & Message & { sent: Stopwatch };

interface Stream<T> {
  /** Time without a heartbeat after which the stream is opened again. */
  silenceMs: number;
  stops: Stops;
  onMessage(message: T): void;
  /** Called before each reopening, with the error if it is more than a failure of one member. */
  onBreak?(error: unknown): void;
  /** Returns the time to wait before the stream is opened in this timeline. */
  delayMs?(timeline: Timeline): number;
}

interface Attempt extends Limits, AttemptOptions {
  stream?: Stream<Message>;
  /** Collects the latest fault of each member. */
  faults?: Map<Member, Fault>;
}

export class Cluster {
  readonly members: Members;
  readonly chooser: Chooser;
  readonly split: Split;
  /** The application has called `shutdown` or `close`: nothing new starts. */
  readonly closing = new Latch();
  /** The last holder has stopped: all calls but releases end. */
  readonly closed = new Latch();
  lastFailure = "no response";
  hasLoggedIn = false;
  readonly #pin = new Pin();
  readonly #follower: Follower;
  readonly #slots = new Slots();
  readonly #releaseSlots = new Slots();

  constructor(readonly settings: Settings) {
    this.members = new Members(settings);
    this.#follower = new Follower(this.members, this.#pin, settings, this.closed);
    this.split = new Split(this.members, this.#pin, this.#follower, this.closed, (stops) =>
      this.call<MemberList>("/v3/cluster/member/list", {}, { stops }),
    );
    this.chooser = new Chooser(
      this.members,
      this.#pin,
      this.#follower,
      this.closed,
      settings.orderedEndpoints,
    );
    this.closed.onSet(() => this.members.close());
  }

  get timeline(): Timeline {
    return this.#pin.timeline;
  }

  /** Sends a request until a member serves it or the client's timeout has passed. */
  async call<T = object>(path: string, request: object, options: CallOptions = {}): Promise<Timed<T>> {
    const stopwatch = new Stopwatch();
    const giveUp = stopwatch.started + this.settings.timeoutMs;
    const slots = options.isRelease ? this.#releaseSlots : this.#slots;
    const stops = [...(options.stops ?? [])];
    if (options.timeline) stops.push(options.timeline.ended);
    if (!options.isRelease) stops.push(this.closed);

    if (!(await slots.take(stops, giveUp - this.#reserveMs))) {
      throwIfStopped(stops);
      throw new UnavailableError("timed out behind other calls of this client");
    }
    try {
      return await this.#retry<T>(path, request, options, stops, giveUp + stopwatch.busyMs);
    } finally {
      slots.giveBack();
    }
  }

  /**
   * Sends a request outside all queues. If the member falls silent, the request is repeated at the others
   * while this attempt stays open. After a `Fault`, the next call goes where it should.
   */
  async attempt<T>(path: string, request: object, attempt: Attempt): Promise<Timed<T>> {
    const body = JSON.stringify(request);
    let { giveUp } = attempt;
    let member = this.members.pick();
    if (!member) {
      const lookup = new Stopwatch();
      member = await this.members.awaitFirstLookup(attempt);
      giveUp += lookup.busyMs;
    }

    const settled = new Latch();
    const stops = [...attempt.stops, settled];
    const { promise: response, resolve, reject } = Promise.withResolvers<Timed<T>>();
    let isRepeated = false;
    const repeat = (): void => {
      isRepeated = true;
      // The limit applies out here, so that the new member is not blamed for the time already spent.
      const timeOut = (): void => reject(new Fault(`${member.name}: no response`, true));
      settled.onSet(afterReading(giveUp - now(), timeOut));
      this.#retry<T>(path, request, attempt, stops, Infinity).then(resolve, reject);
    };

    const endWatch = this.chooser.watch(member, Boolean(attempt.stream));
    const ignoreSilence = attempt.atMostOnce || attempt.stream ? undefined : member.silent.onSet(repeat);
    const exchange = { path, headers: {}, body, giveUp, timeoutMs: attempt.timeoutMs, stops };
    this.#attemptAt<T>(member, exchange, attempt).then(
      resolve,
      (error: unknown) => isRepeated || reject(error),
    );
    try {
      return await response;
    } finally {
      endWatch();
      ignoreSilence?.();
      settled.set();
    }
  }

  async #attemptAt<T>(member: Member, exchange: Exchange, attempt: Attempt): Promise<Timed<T>> {
    const timeline = this.timeline;
    let login = timeline.login;
    attempt.onAttempt?.();

    try {
      if (this.settings.credentials && !login) {
        const preparation = new Stopwatch();
        login = await this.#awaitLogin(member, timeline, exchange);
        exchange.giveUp += preparation.busyMs;
      }
      Object.assign(exchange.headers, login);
      const sent = new Stopwatch();
      const response = await this.#exchange(member, timeline, exchange, attempt);

      this.chooser.onSuccess(member, sent.idleMs, response.header?.raft_term);
      if (OPENINGS.has(exchange.path)) this.split.look();
      this.lastFailure = "no response";
      return Object.assign(response as T & Message, { sent });
    } catch (error) {
      if (!(error instanceof Fault)) throw error;

      if (error.kind === "login") {
        if (!login) throw new RefusedError(error.message, "", UNAUTHENTICATED);
        if (timeline.login === login) timeline.login = undefined;
      } else if (error.kind !== "here" && !timeline.ended.isSet) {
        this.members.leave(member);
      }

      const fault = new Fault(`${member.name}: ${error.message}`, error.mayBeDone, error.kind);
      attempt.faults?.set(member, fault);
      if (fault.kind === "foreign" && !timeline.warnings.has(fault.message)) {
        timeline.warnings.add(fault.message);
        this.settings.warn("skipping an endpoint", fault);
      }
      throw fault;
    }
  }

  /** Keeps a stream open until one of its stops is set. Never throws. */
  async follow<T>(path: string, request: object, stream: Stream<T & Message>): Promise<void> {
    const faults = new Map<Member, Fault>();

    for (let failures = 0; !isStopped(stream.stops); failures++) {
      const delayMs = stream.delayMs?.(this.timeline) ?? 0;
      if (delayMs > 0 && (await waitAny(stream.stops, delayMs))) return;

      const opened = now();
      const ended = this.timeline.ended;
      const limits = {
        giveUp: Infinity,
        timeoutMs: this.#attemptTimeout(failures),
        stops: [...stream.stops, ended],
      };
      const error: unknown = await this.attempt(path, request, { ...limits, stream, faults }).catch(
        (thrown: unknown) => thrown,
      );
      if (isStopped(stream.stops)) return;

      if (now() - opened > stream.silenceMs) failures = 0;
      if (ended.isSet) faults.clear();
      if (error instanceof Fault) this.lastFailure = error.message;
      const refusal = error instanceof Fault || ended.isSet ? this.#commonFailure(faults, false) : error;
      stream.onBreak?.(refusal);
      await waitAny(stream.stops, refusal ? ATTEMPT_MS : backoff(failures));
    }
  }

  async #retry<T>(
    path: string,
    request: object,
    options: AttemptOptions,
    stops: Stops,
    giveUp: number,
  ): Promise<Timed<T>> {
    const faults = new Map<Member, Fault>();
    let mayBeDone = false;
    let failure = "";
    let rounds = 0;

    for (let attempts = 1; now() < giveUp; attempts++) {
      // A full turn of the event loop notices closed connections, on which the outcome would be unknown.
      if (options.atMostOnce) {
        const turn = new Stopwatch();
        await setImmediate().then(() => setImmediate());
        giveUp += turn.busyMs;
      }
      throwIfStopped(stops);

      try {
        const timeoutMs = options.atMostOnce ? Infinity : this.#attemptTimeout(rounds);
        const { atMostOnce, onAttempt } = options;
        return await this.attempt<T>(path, request, {
          atMostOnce,
          onAttempt,
          giveUp,
          timeoutMs,
          stops,
          faults,
        });
      } catch (error) {
        if (!(error instanceof Fault)) throw error;
        throwIfStopped(stops);
        mayBeDone ||= error.mayBeDone;
        // An attempt that the time limit cuts short says less than the one before it.
        if (!failure || now() < giveUp) failure = this.lastFailure = error.message;

        const common = this.#commonFailure(faults, mayBeDone);
        if (common) throw common;
        if (mayBeDone && options.atMostOnce) break;
        if (error.kind === "here" || attempts % this.members.all.length === 0) {
          await waitAny(stops, Math.min(backoff(rounds++), giveUp - now()));
        }
        if (rounds > 0 && !mayBeDone && giveUp - now() < this.#reserveMs) break;
      }
    }

    const cause = [...faults.values()].find(({ kind }) => kind === "untrusted" || kind === "foreign");
    throw new (mayBeDone ? OutcomeUnknownError : UnavailableError)(
      cause?.message ?? (failure || "timed out"),
    );
  }

  /** The time that a late attempt needs, because a timeout would turn a refusal into an unknown outcome. */
  get #reserveMs(): number {
    return Math.min(RESERVE_MAX_MS, this.settings.timeoutMs / 20);
  }

  /** One frozen member must not use up a short timeout, and a slow cluster gets more time later. */
  #attemptTimeout(rounds: number): number {
    return Math.min(ATTEMPT_MS, this.settings.timeoutMs / 2) * (rounds > 1 ? 2 : 1);
  }

  /** Returns an error if all members have failed in a way that retries do not cure. */
  #commonFailure(faults: Map<Member, Fault>, mayBeDone: boolean): Error | undefined {
    const { all } = this.members;
    const find = (kind: Fault["kind"]): Fault | undefined => {
      // A name such as localhost may have addresses at which nothing listens.
      const failed = all.filter((member) => faults.get(member)?.kind === kind);
      const isHopeless = (member: Member): boolean =>
        failed.includes(member) ||
        (!this.timeline.clusterId &&
          faults.has(member) &&
          failed.some((one) => one.endpoint === member.endpoint));
      return all.every(isHopeless) ? faults.get(failed[0]!) : undefined;
    };

    if (this.timeline.stranded && faults.size > 0) return this.timeline.stranded;
    const foreign = find("foreign");
    if (foreign) return new ClusterChangedError(foreign.message);
    const untrusted = find("untrusted");
    return untrusted && new (mayBeDone ? OutcomeUnknownError : UntrustedError)(untrusted.message);
  }

  async #exchange(
    member: Member,
    timeline: Timeline,
    exchange: Exchange,
    attempt?: Attempt,
  ): Promise<Message> {
    Object.assign(exchange.headers, timeline.headers());
    try {
      if (attempt?.stream) {
        return await this.#readStream(member, timeline, exchange, attempt.stream, attempt.faults);
      }
      return this.#accept(timeline, await member.send(exchange));
    } catch (error) {
      if (!(error instanceof WrongCluster)) throw error;

      if (error.mayBeDone) timeline.ignorers.set(member, error);
      this.#follower.consider(member, timeline, error);
      throw timeline.ended.isSet ? error : timeline.rejection(error.clusterId, error.mayBeDone);
    }
  }

  async #readStream(
    member: Member,
    timeline: Timeline,
    exchange: Exchange,
    stream: Stream<Message>,
    faults: Attempt["faults"],
  ): Promise<never> {
    const { path, headers, stops } = exchange;
    // Makes a member without a Raft leader end the stream.
    headers["grpc-metadata-hasleader"] = "true";
    const onLine = (body: string): void => {
      stream.onMessage(this.#accept(timeline, { status: 200, headers: {}, body }));
      faults?.clear();
    };
    const reply = await member.send({
      ...exchange,
      stops: [...stops, member.left],
      stream: { silenceMs: stream.silenceMs, onLine },
    });
    // An older member serves all other calls, so the client must not leave it as in an outage.
    if (reply.status === 404 && path === SERVE_JOB && decode(reply).isPage) {
      throw new RefusedError("HTTP status 404; schedules need a version after 0.8.0 on all members");
    }
    if (reply.status !== 200 || reply.body.trim()) this.#accept(timeline, reply);
    throw new Fault("the stream has ended", true);
  }

  /** Returns a reply's message if it belongs to `timeline`, and throws its error otherwise. */
  #accept(timeline: Timeline, reply: Reply): Message {
    const decoded = decode(reply);
    timeline.observe(decoded);
    if (decoded.clusterId) this.#follower.inquire(timeline);

    if (decoded.result instanceof Error) {
      const mayLogIn = decoded.result instanceof Fault && this.settings.credentials;
      const isOutage = decoded.isPage && timeline.clusterId && !mayLogIn;
      throw isOutage ? new Fault(decoded.result.message, true) : decoded.result;
    }
    if (timeline.ended.isSet) throw new Fault("the cluster ID has changed", true);
    return decoded.result;
  }

  /** Concurrent calls share one login, which outlives their limits, as hashing a password is slow. */
  async #awaitLogin(member: Member, timeline: Timeline, limits: Limits): Promise<Record<string, string>> {
    let pending = timeline.pendingLogins.get(member);
    if (!pending) {
      pending = this.#logIn(member, timeline).finally(() => timeline.pendingLogins.delete(member));
      timeline.pendingLogins.set(member, pending);
    }

    const waitMs = Math.min(limits.giveUp - now(), limits.timeoutMs, ATTEMPT_MS);
    const login = (await join(pending, [...limits.stops, member.silent], waitMs)) ?? timeline.login;
    if (!login) throw new Fault("no response to the login", false);
    return login;
  }

  async #logIn(member: Member, timeline: Timeline): Promise<Record<string, string>> {
    const limits = { giveUp: Infinity, timeoutMs: 2 * ATTEMPT_MS, stops: [] };
    const body = JSON.stringify(this.settings.credentials);
    const exchange = { path: "/v3/auth/authenticate", headers: {}, body, ...limits };
    try {
      const response = await this.#exchange(member, timeline, exchange);
      timeline.login = { authorization: (response as { token?: string }).token ?? "" };
      this.hasLoggedIn = true;
    } catch (error) {
      // The calls that wait for this login were not sent.
      if (error instanceof Fault) throw new Fault(error.message, false, error.kind);
      if (!(error instanceof RefusedError && error.message.includes("authentication is not enabled"))) {
        throw error;
      }
      // Once it is enabled, the server then asks for a login instead of using the client's certificate.
      timeline.login = { "grpc-metadata-tenure-has-password": "true" };
    }
    return timeline.login;
  }
}
