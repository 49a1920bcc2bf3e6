// The addresses of all endpoints, and the one that receives calls.

import dns from "node:dns/promises";
import { isIP } from "node:net";

import { now } from "../clock.js";
import { join } from "../latch.js";
import { describe } from "../text.js";
import type { Endpoint } from "./endpoint.js";
import { type Limits, Member } from "./member.js";
import { Fault } from "./response.js";
import type { Settings } from "./settings.js";

const LOOKUP_INTERVAL_MS = 1000;
const LOOKUP_WAIT_MS = 3000;
/** While a hung leader is replaced, the errors of the others must not lead back to it. */
const SKIP_SILENT_MS = 2000;

export class Members {
  all: Member[];
  current: Member;
  readonly #settings: Settings;
  /** The latest lookup of each name, which yields its failure, and the earliest time for the next. */
  readonly #lookups = new Map<Endpoint, { failure: Promise<string>; next: number }>();
  #isClosed = false;

  constructor(settings: Settings) {
    this.#settings = settings;
    this.all = settings.endpoints.map((one) => new Member(one, isIP(one.host) ? one.host : "", settings));
    this.current = this.all[0]!;
  }

  /** Returns the current member, unless it needs `awaitFirstLookup`. */
  pick(): Member | undefined {
    if (this.#lookups.size === 0) this.#resolveAll();
    return this.current.address ? this.current : undefined;
  }

  /** Returns the current member, after waiting for the first lookup of its name. */
  async awaitFirstLookup({ giveUp, timeoutMs, stops }: Limits): Promise<Member> {
    const member = this.current;
    const waitMs = Math.min(giveUp - now(), timeoutMs, LOOKUP_WAIT_MS);
    const failure = await join(this.#lookups.get(member.endpoint)!.failure, stops, waitMs);
    if (this.current.address) return this.current;

    this.leave(member);
    throw new Fault(`cannot resolve ${member.endpoint.host}: ${failure ?? "no response"}`, false);
  }

  /** Returns the other members whose addresses are known. */
  except(member: Member): Member[] {
    return this.all.filter((other) => other !== member && other.address);
  }

  /** Waits for the running lookup of an endpoint that has no address yet. */
  async awaitAddresses(endpoint: Endpoint): Promise<void> {
    const isUnresolved = this.all.some((member) => member.endpoint === endpoint && !member.address);
    if (isUnresolved) await this.#lookups.get(endpoint)?.failure;
  }

  /** Returns the number of addresses. Of a name with both IP versions, only one version counts. */
  countServers(): number {
    return this.#settings.endpoints.reduce((count, endpoint) => count + this.#countServersOf(endpoint), 0);
  }

  /** Returns whether `members` has all addresses of each endpoint, in one IP version at least. */
  isCoveredBy(members: Set<Member>): boolean {
    return this.#settings.endpoints.every((endpoint) => {
      const covered = this.all.filter((member) => member.endpoint === endpoint && members.has(member));
      return covered.length >= this.#countServersOf(endpoint);
    });
  }

  #countServersOf(endpoint: Endpoint): number {
    const members = this.all.filter((member) => member.endpoint === endpoint);
    const ipv6 = members.filter((member) => isIP(member.address) === 6).length;
    return Math.max(ipv6, members.length - ipv6);
  }

  /** Moves on from a member that has failed, unless another call has done so. */
  leave(member: Member, next = this.#successorOf(member)): void {
    // Behind a load balancer, only a new connection reaches another member.
    member.closeIdle();
    if (member !== this.current) return;

    member.failedAt = now();
    this.move(member, next);
    this.#resolveAll();
  }

  /** Sends later calls and the streams to `to`, unless the client has already left `from`. */
  move(from: Member, to: Member): void {
    if (from !== this.current || from === to || !this.all.includes(to)) return;

    this.current = to;
    to.successes = 0;
    from.endStreams();
  }

  close(): void {
    this.#isClosed = true;
    for (const member of this.all) member.retire();
  }

  #successorOf(member: Member): Member {
    const start = this.all.indexOf(member) + 1;
    const rotated = [...this.all.slice(start), ...this.all.slice(0, start)];
    return rotated.find((one) => one !== member && now() - one.silentAt >= SKIP_SILENT_MS) ?? rotated[0]!;
  }

  #resolveAll(): void {
    for (const endpoint of this.#settings.endpoints) {
      if (now() < (this.#lookups.get(endpoint)?.next ?? 0)) continue;

      const lookup = { failure: Promise.resolve(""), next: Infinity };
      this.#lookups.set(endpoint, lookup);
      if (isIP(endpoint.host)) continue;

      lookup.failure = this.#resolve(endpoint)
        .then(() => "", describe)
        .finally(() => (lookup.next = now() + LOOKUP_INTERVAL_MS));
    }
  }

  async #resolve(endpoint: Endpoint): Promise<void> {
    const found = await dns.lookup(endpoint.host, { all: true });
    if (found.length === 0 || this.#isClosed) return;

    // Known addresses keep their order, so that a rotating answer makes no round skip one.
    const addresses = new Set(found.map((one) => one.address));
    const before = this.all.filter((member) => member.endpoint === endpoint);
    const members = before.filter((member) => addresses.delete(member.address));
    for (const address of addresses) members.push(new Member(endpoint, address, this.#settings));

    this.all.splice(this.all.indexOf(before[0]!), before.length, ...members);
    if (!this.all.includes(this.current)) this.current = members[0]!;
    for (const removed of before.filter((member) => !members.includes(member))) {
      removed.retire();
      removed.endStreams();
    }
  }
}
