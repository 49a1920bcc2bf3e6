// Probes: calls that a member answers from memory. They affect no login.

import { now } from "../clock.js";
import type { Stops } from "../latch.js";
import type { Member } from "./member.js";
import { decode, type Reply, WrongCluster } from "./response.js";
import type { Timeline } from "./timeline.js";

const PROBE_MS = 2000;

export function sendProbe(member: Member, timeline: Timeline, stops: Stops): Promise<Reply> {
  return member.send({
    path: "/v1/members/probe",
    headers: timeline.headers(),
    body: "{}",
    giveUp: now() + PROBE_MS,
    timeoutMs: PROBE_MS,
    stops,
  });
}

export interface Probed {
  /** Set only if a member of the probed cluster has responded. */
  isReady?: boolean;
  refusal?: WrongCluster;
  /** The HTTP status, if there was a response. */
  status?: number;
}

/** Probes a member, and records the clusters that its own replaces. Never rejects. */
export async function probe(member: Member, timeline: Timeline, stops: Stops): Promise<Probed> {
  try {
    const reply = await sendProbe(member, timeline, stops);
    const { status, body } = reply;
    if (status !== 200) {
      const { result } = decode(reply);
      return result instanceof WrongCluster ? { status, refusal: result } : { status };
    }

    const { ready, replaces = [] } = JSON.parse(body) as { ready?: boolean; replaces?: string[] };
    for (const id of replaces) timeline.replaced.add(BigInt(id));
    return { status, isReady: ready === true };
  } catch {
    return {};
  }
}
