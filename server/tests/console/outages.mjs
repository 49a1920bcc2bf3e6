/** Tests that old state looks old, and that a page follows changes of the members. */

import assert from "node:assert/strict";

import { call, fault, members, openSession, run, stand, until } from "./cluster.mjs";
import { startMember } from "./member.mjs";
import { testInTab } from "./tab.mjs";

/** Asserts that a text stays the same while the page's clock advances. */
async function assertFrozen(page, locator) {
  const before = await locator.innerText();
  await page.clock.runFor(5_000);
  assert.equal(await locator.innerText(), before);
}

/** Kills all members but the first, until a test has ended. */
function loseQuorum(context) {
  for (const number of ["1", "2"]) fault("kill", number);
  context.after(() => fault("start", "all"));
}

testInTab("the members' page shows the time of the last response, and no green leader", async ({ context, page, open, appears, button }) => {
  const member = await startMember();
  context.after(member.stop);
  await page.clock.install();
  await open("members", member.address);
  await appears("1 of 1 voting member up");
  await member.stop();
  await appears("It shows the state of");

  await assertFrozen(page, page.locator(".banner time"));
  assert.equal(await page.locator(".frozen .state", { hasText: "leader" }).count(), 1);
  assert.equal(await button("Remove").count(), 0);
});

for (const [path, action] of [["locks/report", "Break"], ["elections/primary", "Depose"]]) {
  testInTab(`without a quorum, the timers of ${path} stop and no action is offered`, async ({ context, page, open, appears, button, press }) => {
    if (action === "Break") await call("/v1/locks/acquire", { locks: [{ name: "report" }], session_id: await openSession(), owner_id: "main" });
    else await stand("primary", "only");
    await page.clock.install();
    await open(path);
    await press(action);
    loseQuorum(context);
    await appears("No quorum:");
    await appears("This page cannot be updated without a leader.");

    await assertFrozen(page, page.locator("main > div").last());
    assert.equal(await button(action).count(), 0);
    fault("start", "all");
    await button(action, page.locator("form.action")).waitFor();
  });
}

testInTab("a backup without a quorum is called unconfirmed", async ({ context, page, open, appears, press }) => {
  loseQuorum(context);
  await open("members");
  await appears("No quorum:");
  await press("Download a backup");
  assert.match(await page.getByText(/saved/u).innerText(), /-unconfirmed\.db\. It is unconfirmed/u);
});

testInTab("a member that joins and leads has its version and the buttons", async ({ context, page, open, appears, button, row }) => {
  await open("members");
  await appears("3 of 3 voting members up");
  let id;
  const join = async (peer) => {
    const added = await until(() => call("/v3/cluster/member/add", { peerURLs: [peer] }).catch(() => undefined));
    id = added.member.ID;
    // It has no vote before its start.
    await row("unstarted").waitFor();
    await appears("3 of 3 voting members up");
    return added.members.filter(({ name }) => name).map(({ name, peerURLs }) => `${name}=${peerURLs[0]}`);
  };
  const member = await startMember({ name: "new", join });
  context.after(async () => {
    await until(() => call("/v3/cluster/member/remove", { ID: id }).catch(() => undefined));
    await member.stop();
  });

  await appears("4 of 4 voting members up");
  await until(() => Promise.resolve().then(() => run("move-leader", "new")).catch(() => undefined));
  await row(/^new/u).getByText("leader").first().waitFor();
  await page.locator("tr", { hasText: /^new/u }).locator('[data-title="Version"]').getByText(/^\d+\.\d+/u).waitFor();
  await button("Make leader", row("m1")).waitFor();
});

testInTab("the page of a removed member links to the others", async ({ page, open, appears }) => {
  await open("members", members[2]);
  await appears("3 of 3 voting members up");
  const { ID } = (await call("/v3/cluster/member/list", {})).members.find(({ name }) => name === "m2");
  await until(() => call("/v3/cluster/member/remove", { ID }).catch(() => undefined));

  await page.getByRole("alert").getByRole("link", { name: members[0] }).click();
  await appears("2 of 2 voting members up");
});
