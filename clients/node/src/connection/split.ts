// Endpoints that lead to another cluster, where other processes can get the same locks.
// "Cluster IDs" in docs/internals/holder-protocol.md is the rule.

import { now } from "../clock.js";
import { Latch, waitAny } from "../latch.js";
import type { Member } from "./member.js";
import type { Members } from "./members.js";
import { sendProbe } from "./probe.js";
import { decode, type Reply, WrongCluster } from "./response.js";
import type { Settings } from "./settings.js";
import type { Pin, Timeline } from "./timeline.js";

/** Time that the pinned cluster gets to become ready, as in an election. */
const READY_WAIT_MS = 5000;
const READY_POLL_MS = 250;

export class Split {
  constructor(
    private readonly members: Members,
    private readonly pin: Pin,
    private readonly settings: Settings,
    private readonly closed: Latch,
  ) {}

  /** Probes all other addresses in the background, once for each cluster ID. That cluster has just served. */
  lookFor(timeline: Timeline): void {
    if (timeline.isCompared) return;
    timeline.isCompared = true;

    const compare = async (other: Member): Promise<void> => {
      const reply = await sendProbe(other, timeline, [this.closed]).catch(() => undefined);
      if (other !== this.members.current) other.closeIdle();

      const result = reply && decode(reply).result;
      if (result instanceof WrongCluster) this.#report(other, timeline, result);
    };
    for (const other of this.members.except(this.members.current)) void compare(other);
  }

  /** Returns whether the pinned cluster serves although `member` has refused its ID, and reports that. */
  async confirm(member: Member, timeline: Timeline, refusal: WrongCluster): Promise<boolean> {
    if (this.pin.unrelated.has(refusal.clusterId)) return false;

    timeline.serves ??= this.#serves(timeline, member).finally(() => (timeline.serves = undefined));
    const serves = await timeline.serves;
    if (serves) this.#report(member, timeline, refusal);
    return serves;
  }

  async #serves(timeline: Timeline, refusing: Member): Promise<boolean> {
    const giveUp = now() + READY_WAIT_MS;
    const ready = new Latch();
    const stops = [ready, this.closed];

    const responds = async (other: Member): Promise<boolean> => {
      const reply = await sendProbe(other, timeline, stops).catch(() => undefined);
      const isReady = reply && readinessOf(reply);
      if (isReady) ready.set();
      return isReady !== undefined;
    };
    for (;;) {
      const responses = await Promise.all(this.members.except(refusing).map(responds));
      if (!responses.includes(true) || now() >= giveUp) return ready.isSet;
      if (await waitAny(stops, READY_POLL_MS)) return ready.isSet;
    }
  }

  #report(member: Member, timeline: Timeline, { clusterId, isSuccessor }: WrongCluster): void {
    if (timeline.ended.isSet) return;
    if (!isSuccessor) this.pin.unrelated.add(clusterId);

    const text =
      `${member.name} is in cluster ${clusterId.toString(16)}, but this client uses cluster ` +
      `${timeline.clusterId.toString(16)}; run \`tenure doctor\` with these endpoints`;
    if (timeline.warnings.has(text)) return;
    timeline.warnings.add(text);
    this.settings.warn("the endpoints lead to two clusters, which can grant the same lock", new Error(text));
  }
}

/** Returns whether a probed member is ready, or nothing if the reply is not that of a member. */
function readinessOf({ status, body }: Reply): boolean | undefined {
  try {
    return status === 200 ? (JSON.parse(body) as { ready?: boolean }).ready === true : undefined;
  } catch {
    return undefined;
  }
}
