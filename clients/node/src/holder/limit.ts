// The limit on the holding time, which frees the lock of work that hangs.

import { backoff, now } from "../clock.js";
import { isStopped, waitAny } from "../latch.js";
import type { Acquisition, HoldLimit } from "./acquisition.js";

/** Time that work gets to stop after its limit. */
const STOP_MS = 2000;

/** Ends a grant at its limit, and releases it unless the application does so in time. Never rejects. */
export async function enforce(granted: Acquisition, { ms, delaySeconds }: HoldLimit): Promise<void> {
  const { cluster, loss } = granted.session;
  const stops = [granted.stopped, loss];
  granted.heldUntil = now() + ms;
  // Reading the remaining time ends the grant, unless a job has returned in time.
  if ((await waitAny(stops, ms)) || granted.remainingMs()) return;

  // The server takes the end for a release, so the lock delay has to pass here.
  for (let failures = 0; delaySeconds === undefined; failures++) {
    try {
      type Response = { policy?: { delay_s?: string } };
      const request = { name: granted.claim.name, limit: 1 };
      const { policy } = await cluster.call<Response>("/v1/locks/inspect", request, { stops });
      delaySeconds = Number(policy?.delay_s ?? 0);
    } catch (error) {
      if (isStopped(stops)) return;
      if (failures === 0) cluster.settings.warn(`cannot read the delay of ${granted.subject} yet`, error);
      await waitAny(stops, backoff(failures));
    }
  }
  if (await waitAny(stops, STOP_MS + delaySeconds * 1000)) return;

  cluster.settings.warn("releasing a lock whose work has not stopped", granted.loss.reason);
  await granted.finish();
}
