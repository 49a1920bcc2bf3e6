/** Tests that the pages follow the server's statement of the user, for passwords and client certificates. */

import assert from "node:assert/strict";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { after, before } from "node:test";

import { run, until } from "./cluster.mjs";
import { startMember } from "./member.mjs";
import { testInTab } from "./tab.mjs";

const out = mkdtempSync(`${tmpdir()}/tenure-certificates-`);
/** The member for passwords, and the one that requires a client certificate. */
let member;
let secured;

const asRoot = (line) => run(...line.split(" "), "--endpoints", member.address, "--user", "root:secret");

before(async () => {
  run("secure", "--out", out, "--hosts", "m=127.0.0.1", "--users", "app");
  const flags = ["--bcrypt-cost=4", "--client-cert-auth", `--trusted-ca-file=${out}/ca.crt`, `--cert-file=${out}/m/server.crt`, `--key-file=${out}/m/server.key`];
  secured = await startMember({ scheme: "https", flags });
  member = await startMember({ flags: ["--bcrypt-cost=4"] });

  const certificate = ["--cacert", `${out}/ca.crt`, "--cert", `${out}/root.crt`, "--key", `${out}/root.key`];
  for (const line of ["user add root:secret --role root", "user add app:secret --role app:readwrite:app/", "put app/colour blue", "put hidden/colour red", "auth enable"]) {
    run(...line.split(" "), "--endpoints", member.address);
    run(...line.split(" "), "--endpoints", secured.address, ...certificate);
  }
});

after(async () => {
  await member?.stop();
  await secured?.stop();
  rmSync(out, { recursive: true, force: true });
});

/** Declares a test that can log in with a password. */
function testWithLogin(name, body) {
  testInTab(name, async (tab) => {
    const open = (path) => tab.open(path, member.address);
    const login = async (user, path) => {
      await open(path);
      await tab.page.getByLabel("User").fill(user);
      await tab.page.getByLabel("Password").fill("secret");
      await tab.press("Log in");
    };
    await body({ ...tab, open, login });
  });
}

for (const [path, text, change] of [["search/colo", "hidden/colour", "user password searcher --new-password other"], ["members", "Download a backup", "user remove admin"]]) {
  testWithLogin(`an ended login clears the page ${path}, and says why`, async ({ page, login, appears }) => {
    const user = change.split(" ")[2];
    asRoot(`user add ${user}:secret --role root`);
    await login(user, path);
    await appears(text);
    asRoot(change);
    await appears("Your login has ended");
    assert.equal(await page.getByText(text).count(), 0);
  });
}

testInTab("a limited user's certificate gives that user's view", async ({ page, open, appears }) => {
  await open("keys", secured.address);
  await page.getByRole("link", { name: "app/" }).waitFor();
  await appears("Partial view: only what you may read is included.");
  await open("search/colo", secured.address);
  await appears("1 match.");
  await open("members", secured.address);
  await appears("1 of 1 voting member up");
  assert.equal(await page.getByRole("button").count(), 0);
}, () => ({ ignoreHTTPSErrors: true, clientCertificates: [{ origin: secured.address, certPath: `${out}/app.crt`, keyPath: `${out}/app.key` }] }));

testWithLogin("a new key is offered only where the user may read and write", async ({ login, appears, button, press }) => {
  for (const line of ["user add writer:secret --role writer:write:drop/", "user add locker:secret", "grant locker lock jobs/"]) asRoot(line);
  for (const user of ["writer", "locker"]) {
    await login(user, "keys");
    await appears("Nothing was found in the part that is loaded.");
    assert.equal(await button("New key").count(), 0, user);
    await press("Log out");
  }
});

testWithLogin("an operator is offered Break only for the locks that it may write", async ({ login, appears, button, press }) => {
  asRoot("user add oncall:secret --role tenure:operator");
  for (const line of ["grant oncall lock mine", "grant oncall lock theirs --read"]) asRoot(line);
  const post = async (path, request) => {
    const headers = { Authorization: `Basic ${btoa("root:secret")}` };
    return (await fetch(`${member.address}${path}`, { method: "POST", headers, body: JSON.stringify(request) })).json();
  };
  const { session } = await post("/v1/sessions/open", { ttl: 600 });

  for (const [name, buttons] of [["mine", 1], ["theirs", 0]]) {
    await post("/v1/locks/acquire", { locks: [{ name }], session_id: session.id, owner_id: "holder" });
    await login("oncall", `locks/${name}`);
    await appears("Token");
    assert.equal(await button("Break").count(), buttons, name);
    await press("Log out");
  }
});

testWithLogin("an open page follows a granted and a withdrawn permission", async ({ login, appears, disappears }) => {
  asRoot("user add reader:secret --role reader:read:app/");
  await login("reader", "keys");
  await appears("app/");
  asRoot("role grant reader read  --prefix");
  await appears("hidden/");
  asRoot("role revoke reader  --prefix");
  await disappears("hidden/");
  await appears("app/");
});

testWithLogin("a limited user's check of a key speaks only of that user", async ({ login, appears }) => {
  await login("app", "access?key=hidden/colour");
  await appears("You cannot read this key.");
});

testWithLogin("a double click logs in once, and shows its progress", async ({ page, open, appears, button }) => {
  const held = [];
  await page.route("**/v3/auth/authenticate", (route) => held.push(route));
  await open("keys");
  await page.getByLabel("User").fill("app");
  await page.getByLabel("Password").fill("secret");
  await button("Log in").dblclick();
  await appears("Working…");
  await page.getByLabel("Password").press("Enter");

  await (await until(() => held[0])).continue();
  await appears("app/");
  assert.equal(held.length, 1);
});

testWithLogin("a limited user gets no link to a lease, and no Save without the permission", async ({ page, login, appears, button, press }) => {
  asRoot("user add editor:secret --role editor:readwrite:draft/");
  const [lease] = /\b[\da-f]{8,}\b/u.exec(asRoot("lease grant 600"));
  asRoot(`put draft/one value --lease ${lease}`);
  await login("editor", "keys/draft%2Fone");
  await press("Edit");
  assert.equal(await page.locator("dd a").count(), 0);

  await button("Save").waitFor();
  asRoot("role grant editor read draft/ --prefix");
  await appears("You do not have permission to write this key.");
  assert.equal(await button("Save").count(), 0);
});

testWithLogin("the login form gives way when authentication is disabled", async ({ open, appears, button }) => {
  await open("keys");
  await button("Log in").waitFor();
  asRoot("auth disable");
  await appears("hidden/");
});
