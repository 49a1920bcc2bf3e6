// Endpoints that lead to another cluster, where other processes can get the same locks.
// "Cluster IDs" in docs/internals/holder-protocol.md is the rule.

import { after, now } from "../clock.js";
import { RefusedError } from "../errors.js";
import { join, Latch, type Stops, waitAny } from "../latch.js";
import { type Endpoint, parseEndpoints } from "./endpoint.js";
import type { Follower } from "./following.js";
import type { Member } from "./member.js";
import type { Members } from "./members.js";
import { probe } from "./probe.js";
import { type Pin, Timeline } from "./timeline.js";

export const TWO_CLUSTERS = "TWO_CLUSTERS";
const FAILED_PRECONDITION = 9;
/** Time that the pinned cluster gets to become ready, as in an election. */
const READY_WAIT_MS = 5000;
const READY_POLL_MS = 250;
/** The least time between two rounds of probes for another cluster. */
const ROUND_INTERVAL_MS = 30_000;
/** The longest wait of the first request for such a round. */
const FIRST_WAIT_MS = 1000;

export interface MemberList {
  members?: { clientURLs?: string[] }[];
}

export class Split {
  /** The outstanding probes of the latest round. */
  #probes = new Map<Endpoint, Promise<unknown>>();
  /** Created by the first request for a grant, and set when that may be sent. */
  #firstWait: Latch | undefined;

  constructor(
    private readonly members: Members,
    private readonly pin: Pin,
    private readonly follower: Follower,
    private readonly closed: Latch,
    private readonly listMembers: (stops: Stops) => Promise<MemberList>,
  ) {}

  /** Probes all other addresses in the background, if a round is due. */
  look(): void {
    const { timeline } = this.pin;
    if (now() < timeline.nextRound) return;
    timeline.nextRound = now() + ROUND_INTERVAL_MS;

    const probes = (this.#probes = new Map<Endpoint, Promise<unknown>>());
    for (const { endpoint } of this.members.all) {
      if (probes.has(endpoint)) continue;
      const comparison = this.#compare(endpoint, timeline).finally(() => probes.delete(endpoint));
      probes.set(endpoint, comparison);
    }
  }

  /** Throws if another cluster serves beside the pinned one, or at a stop. */
  async ruleOut(stops: Stops): Promise<void> {
    if (this.members.all.length === 1) return;

    this.look();
    this.#firstWait ??= this.#awaitStrangers();
    await waitAny([this.#firstWait, ...stops]);

    const suspects = this.members.all.filter((member) => member.isSuspect);
    if (suspects.length > 0) await join(Promise.all(suspects.map((one) => this.#verify(one))), stops);
  }

  async #compare(endpoint: Endpoint, timeline: Timeline): Promise<void> {
    const compare = async (other: Member): Promise<void> => {
      const { refusal } = await probe(other, timeline, [this.closed]);
      if (other !== this.members.current) other.closeIdle();
      if (refusal) this.follower.consider(other, timeline, refusal);
    };

    await this.members.awaitAddresses(endpoint);
    const others = this.members.except(this.members.current);
    await Promise.all(others.filter((other) => other.endpoint === endpoint).map(compare));
  }

  /** Returns a latch that is set when the probes have ended, or their addresses may all be members. */
  #awaitStrangers(): Latch {
    const over = new Latch();
    if (this.#probes.size === 0 || this.members.countServers() === 1) {
      over.set();
      return over;
    }

    over.onSet(after(FIRST_WAIT_MS, () => over.set()));
    void Promise.all(this.#probes.values()).then(() => over.set());
    void this.#hasStranger([over])
      .catch(() => false)
      .then((hasStranger) => hasStranger || over.set());
    return over;
  }

  /** Returns whether the member list shows that the addresses cannot all be members. */
  async #hasStranger(stops: Stops): Promise<boolean> {
    const { members = [] } = await this.listMembers(stops);
    if (this.members.countServers() > members.length) return true;

    const urls = parseEndpoints(members.flatMap(({ clientURLs = [] }) => clientURLs).join(), false);
    const isListed = ({ host, port }: Endpoint): boolean =>
      urls.some((url) => url.host === host && url.port === port);
    return isListed(this.members.current.endpoint) && ![...this.#probes.keys()].every(isListed);
  }

  /** Throws if a suspect is a ready member of another cluster while the pinned one serves. */
  async #verify(suspect: Member): Promise<void> {
    const { timeline } = this.pin;
    const { refusal: other } = await probe(suspect, timeline, [this.closed]);
    const foreign = other && Object.assign(new Timeline(), { clusterId: other.clusterId });
    const isReady = foreign && (await probe(suspect, foreign, [this.closed])).isReady;
    const own = isReady && (await this.#sharedReady(timeline, suspect));
    if (!own) {
      suspect.isSuspect = false;
      return;
    }

    timeline.bystanders.add(foreign.clusterId);
    const text =
      `the endpoints lead to two clusters, which can grant the same lock: ${own.label} is in cluster ` +
      `${timeline.clusterId.toString(16)}, and ${suspect.label} is in cluster ` +
      `${foreign.clusterId.toString(16)}; stop one of them, or remove it from the endpoints`;
    throw new RefusedError(text, TWO_CLUSTERS, FAILED_PRECONDITION);
  }

  #sharedReady(timeline: Timeline, refusing: Member): Promise<Member | undefined> {
    timeline.ready ??= this.#findReady(timeline, refusing).finally(() => (timeline.ready = undefined));
    return timeline.ready;
  }

  /** Returns a ready member of the cluster of `timeline`. Waits for the end of an election. */
  async #findReady(timeline: Timeline, refusing: Member): Promise<Member | undefined> {
    const giveUp = now() + READY_WAIT_MS;
    const found = new Latch();
    const stops = [found, this.closed];
    let ready: Member | undefined;

    const responds = async (other: Member): Promise<boolean> => {
      const { isReady } = await probe(other, timeline, stops);
      if (isReady) {
        ready = other;
        found.set();
      }
      return isReady !== undefined;
    };
    for (;;) {
      const responses = await Promise.all(this.members.except(refusing).map(responds));
      if (!responses.includes(true) || now() >= giveUp) return ready;
      if (await waitAny(stops, READY_POLL_MS)) return ready;
    }
  }
}
