// Reports endpoints that lead to another cluster, where other processes can get the same locks.
// "Cluster IDs" in docs/internals/holder-protocol.md is the rule.

import type { Stops } from "../latch.js";
import type { Member } from "./member.js";
import type { Members } from "./members.js";
import { sendProbe } from "./probe.js";
import { decode } from "./response.js";
import type { Settings } from "./settings.js";
import type { Timeline } from "./timeline.js";

/** Probes all other addresses in the background, once for each cluster ID. */
export function lookForSplit(members: Members, timeline: Timeline, settings: Settings, stops: Stops): void {
  if (timeline.isCompared) return;
  timeline.isCompared = true;

  const reportIfForeign = async (other: Member): Promise<void> => {
    const reply = await sendProbe(other, timeline, stops).catch(() => undefined);
    if (other !== members.current) other.closeIdle();

    const id = reply && decode(reply).clusterId;
    if (!id || id === timeline.clusterId) return;

    const text =
      `${other.name} is in cluster ${id.toString(16)}, but this client uses cluster ` +
      `${timeline.clusterId.toString(16)}; run \`tenure doctor\` with these endpoints`;
    settings.warn("the endpoints lead to two clusters, which can grant the same lock", new Error(text));
  };
  for (const other of members.except(members.current)) void reportIfForeign(other);
}
