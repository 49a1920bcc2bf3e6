// Decides when a client moves to another cluster. "Cluster IDs" in docs/internals/holder-protocol.md is the rule.

import { inBackground } from "../background.js";
import { now } from "../clock.js";
import { ClusterChangedError } from "../errors.js";
import { type Latch, waitAny } from "../latch.js";
import type { Member } from "./member.js";
import type { Members } from "./members.js";
import { probe, type Probed } from "./probe.js";
import type { WrongCluster } from "./response.js";
import type { Settings } from "./settings.js";
import type { Pin, Timeline } from "./timeline.js";

/** The time between two rounds of probes while endpoints lead to another cluster. */
const ROUND_INTERVAL_MS = 1000;
/** Loops end after this time, if every endpoint leads to a cluster that the client does not follow. */
const STRANDED_AFTER_MS = 60_000;
/** Delays the probe that asks a new cluster which ones it replaces. Short programs need none. */
const INQUIRY_DELAY_MS = 250;
const INQUIRY_INTERVAL_MS = 10_000;
/** The HTTP statuses of etcd, which lacks the method of probes. */
const STATUSES_OF_ETCD = [404, 501];

export class Follower {
  #isWatching = false;
  #inquired: Timeline | undefined;

  constructor(
    private readonly members: Members,
    private readonly pin: Pin,
    private readonly settings: Settings,
    private readonly closed: Latch,
  ) {}

  /** Learns in the background which clusters that of `timeline` replaces. */
  inquire(timeline: Timeline): void {
    if (timeline === this.#inquired || timeline.ended.isSet) return;
    this.#inquired = timeline;
    void inBackground(() => this.#inquire(timeline));
  }

  /** Judges the cluster of a member that has refused a call or a probe of `timeline`. */
  consider(member: Member, timeline: Timeline, { clusterId, isSuccessor }: WrongCluster): void {
    member.isSuspect = true;
    if (isSuccessor) this.pin.follow(timeline, clusterId, true);
    if (this.#isWatching || timeline.ended.isSet) return;

    this.#isWatching = true;
    void inBackground(() => this.#watch(timeline, [clusterId])).finally(() => (this.#isWatching = false));
  }

  async #inquire(timeline: Timeline): Promise<void> {
    const stops = [timeline.ended, this.closed];
    for (let pauseMs = INQUIRY_DELAY_MS; !(await waitAny(stops, pauseMs)); pauseMs = INQUIRY_INTERVAL_MS) {
      const { status = 0 } = await probe(this.members.current, timeline, stops);
      if (status === 200 || STATUSES_OF_ETCD.includes(status)) return;
    }
  }

  /** Makes rounds of probes until the client has moved, or no other cluster is left to judge. */
  async #watch(timeline: Timeline, refusers: bigint[]): Promise<void> {
    let previous = "";
    let since = 0;

    for (;;) {
      const began = now();
      const elsewhere = await this.#findClusters(timeline, refusers.splice(0));
      const finding = `${elsewhere?.join() ?? ""} ${timeline.responses}`;
      if (finding !== previous) {
        previous = finding;
        since = now();
        timeline.stranded = undefined;
      }
      if (elsewhere?.length) this.#conclude(timeline, elsewhere, began - since);

      if ((await waitAny([timeline.ended, this.closed], ROUND_INTERVAL_MS)) || !elsewhere) return;
    }
  }

  /** Returns the other clusters if all endpoints lead to those, and nothing if none needs watching. */
  async #findClusters(timeline: Timeline, refusers: bigint[]): Promise<bigint[] | undefined> {
    const refusing = new Set<Member>();
    const probeOne = async (member: Member): Promise<Probed> => {
      const probed = await probe(member, timeline, [this.closed]);
      // Only a call shows the cluster of etcd.
      const ignorer = STATUSES_OF_ETCD.includes(probed.status ?? 0) && timeline.ignorers.get(member);
      if (ignorer) probed.refusal = ignorer;

      if (probed.refusal) {
        refusing.add(member);
        // Behind a load balancer, only a new connection reaches another member.
        member.closeIdle();
        this.consider(member, timeline, probed.refusal);
      }
      return probed;
    };
    const results = await Promise.all(this.members.all.filter(({ address }) => address).map(probeOne));
    const others = [...new Set(results.flatMap(({ refusal }) => refusal?.clusterId ?? []))].sort((a, b) =>
      Number(BigInt(a) - BigInt(b)),
    );

    if (results.some(({ isReady }) => isReady)) {
      for (const id of [...others, ...refusers]) timeline.bystanders.add(id);
      return undefined;
    }
    if (others.length === 0) return undefined;
    const hasOwn = results.some(({ isReady }) => isReady !== undefined);
    return !hasOwn && this.members.isCoveredBy(refusing) ? others : [];
  }

  /** Acts on endpoints that have led only to `others` for some time. */
  #conclude(timeline: Timeline, others: bigint[], lastedMs: number): void {
    const objection = others.length > 1 ? "which differ" : timeline.objectionTo(others[0]!);
    if (!objection && lastedMs >= timeline.stopMs && this.pin.follow(timeline, others[0]!, false)) {
      this.settings.warn("all sessions are lost, although there was no recovery", timeline.ended.reason);
    } else if (objection && lastedMs >= STRANDED_AFTER_MS) {
      const names = others.map((id) => id.toString(16)).join(" and ");
      timeline.stranded ??= new ClusterChangedError(
        `expected cluster ${timeline.clusterId.toString(16)}, but for a minute all endpoints have led to ` +
          `${names}, ${objection}; check the endpoints, and restart the application`,
      );
    }
  }
}
