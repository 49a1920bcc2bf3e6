/** Tests that a request that fails or hangs leaves a way on. */

import assert from "node:assert/strict";

import { call, fault, members, put, run } from "./cluster.mjs";
import { testInTab } from "./tab.mjs";

const followers = async () => {
  const { leader } = await call("/v3/maintenance/status", {});
  return (await call("/v3/cluster/member/list", {})).members.filter(({ ID }) => ID !== leader);
};

testInTab("a backup from a paused member can be cancelled, ends by itself, and can be retried", async ({ page, open, appears, press }) => {
  await page.clock.install();
  await open("members");
  await appears("3 of 3 voting members up");
  // The member answers everything else, so that the page does not move to another one.
  await page.route("**/v3/maintenance/snapshot", () => {}, { times: 2 });

  await press("Download a backup");
  await press("Cancel");
  await appears("The backup was not saved: the request was cancelled.");
  await Promise.all([page.waitForRequest("**/snapshot"), press("Download a backup")]);
  await page.clock.fastForward("01:00");
  await appears("The backup was not saved: no response.");
  await press("Download a backup");
  await appears("saved as tenure-");
});

testInTab("an earlier version can be requested again after a failure", async ({ page, open, appears, press }) => {
  for (const value of ["old", "new"]) await put("flaky", value);
  await open("keys/flaky");
  await appears("Modified at revision");
  await page.route("**/v3/kv/range", (route) => (route.request().postDataJSON().revision ? route.abort() : route.fallback()));
  await press("Show an earlier version");
  await appears("no response");
  await page.unroute("**/v3/kv/range");
  await press("Show an earlier version");
  await appears("− old");
});

testInTab("a new key whose response was lost is created by the retry", async ({ page, open, appears, press }) => {
  await open("keys/unanswered%2F");
  await press("New key");
  await page.getByLabel("Key", { exact: true }).fill("unanswered/one");
  await page.locator("textarea").fill("value");
  await page.route("**/v3/kv/txn", (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await press("Save");
  await appears("The outcome is unknown");
  await press("Save");
  await appears("unanswered/one was created.");
});

testInTab("an action whose response was lost does not claim that nothing was changed", async ({ page, open, appears, press, submit }) => {
  await put("doomed", "value");
  await open("keys/doomed");
  await press("Delete");
  await page.route("**/v3/kv/txn", (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await submit();
  await appears("The outcome is unknown");
  await submit();
  await appears("possibly through your earlier attempt");
});

testInTab("Make leader follows a change of the leader", async ({ open, press, row, submit, outcome }) => {
  const [target, other] = await followers();
  await open("members");
  await press("Make leader", row(new RegExp(`^${target.name}`, "u")));
  run("move-leader", other.name);
  await submit();
  assert.equal(await outcome(), `${target.name} is now the leader.`);
});

testInTab("a tunnel to a follower says why it has no versions and no Make leader", async ({ open, appears, button }) => {
  const [{ clientURLs: [address] }] = await followers();
  await open("members", address.replace("127.0.0.1", "localhost"));
  await appears(/does not reach all members.*tenure endpoint status --cluster.*tenure move-leader/u);
  assert.equal(await button("Make leader").count(), 0);
});

testInTab("an open page moves to a restarted member that has no quorum", async ({ context, open, appears }) => {
  await open("members", members[1]);
  await appears("3 of 3 voting members up");
  fault("kill", "all");
  fault.begin("start", "0");
  context.after(() => fault("start", "all"));
  await appears("Unreachable: m1, m2.");
});
