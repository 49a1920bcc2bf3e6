// Probes: calls that a member answers from memory. They affect no login or pin.

import { now } from "../clock.js";
import type { Stops } from "../latch.js";
import type { Member } from "./member.js";
import type { Reply } from "./response.js";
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
