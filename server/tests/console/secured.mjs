/** Drives the web console over TLS, as a user with few permissions. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { after, before, test } from "node:test";

import { launch, newPage } from "./browser.mjs";
import { startMember } from "./member.mjs";

const { TENURE = "tenure" } = process.env;

let address;
let server;
let browser;
let page;
const errors = [];

function tenure(...words) {
  const trust = ["--endpoints", address, "--cacert", `${server.home}/fixtures/client/cert.pem`];
  return execFileSync(TENURE, [...words, ...trust], { encoding: "utf8" });
}

before(async () => {
  server = await startMember({ scheme: "https", flags: ["--auto-tls"] });
  ({ address } = server);
  tenure("user", "add", "root:secret-of-root", "--role", "root");
  tenure("user", "add", "app:secret-of-app", "--role", "app:readwrite:/app/");
  tenure("grant", "app", "lock", "jobs/");
  tenure("grant", "app", "service", "web");
  tenure("grant", "app", "election", "db/");
  tenure("put", "once/jobs/nightly", '{"slot":60,"state":"failed"}');
  tenure("put", "/app/colour", "blue");
  tenure("put", "/other/colour", "red");

  browser = await launch();
  page = await newPage(browser, { ignoreHTTPSErrors: true });
  for (const service of ["web", "web-secret"]) {
    const registration = { service, id: `${service}-1`, incarnation: 1, ttl_s: 600, labels: { host: "shared" } };
    assert.ok((await page.request.post(`${address}/v1/registry/register`, { data: { registration } })).ok());
  }
  tenure("auth", "enable");
  page.on("dialog", (dialog) => void dialog.accept());
  page.on("pageerror", (error) => errors.push(String(error)));
});

after(async () => {
  await browser?.close();
  await server?.stop();
});

const open = (path) => page.evaluate(`location.hash = "#/${path}"`);
const appears = (text) => page.getByText(text).first().waitFor();

const button = (name) => page.getByRole("button", { name, exact: true });

async function login(password) {
  await page.getByLabel("User").fill("app");
  await page.getByLabel("Password").fill(password);
  await page.keyboard.press("Enter");
}

test("a restricted user sees and is offered only what is permitted, over TLS", async () => {
  await page.goto(`${address}/ui/`);
  await login("secret-of-app");
  await appears("Partial view: only what you may read is included.");
  await appears("web registered instance web-1");

  await open("services");
  await page.getByRole("link", { name: "web", exact: true }).waitFor();
  assert.equal(await page.getByText("web-secret").count(), 0);
  await open("services/web");
  await button("Drain").waitFor();
  await open("locks/jobs%2Fnightly");
  await appears("jobs/nightly is free.");
  assert.equal(await page.getByText("Last run").count(), 0);
  await open("search/colo");
  await appears("1 match.");

  await open("keys/%2F");
  await page.getByRole("link", { name: "app/" }).waitFor();
  assert.equal(await page.getByText("other/").count(), 0);
  await open("keys/%2Fother%2Fcolour");
  await appears("app does not have permission to view /other/colour.");
  await open("members");
  await appears("1 of 1 voting member up");
  assert.equal(await page.locator("main button").count(), 0);

  await open("sessions");
  await appears("app does not have permission to view this page.");
  await page.getByRole("link", { name: "Permissions of app" }).click();
  await appears("read and write locks jobs/*");
  await appears("read and write /app/*");
  assert.deepEqual(errors, []);
});

test("a restricted user finds and drains only their own part of a host", async () => {
  await page.getByRole("combobox").fill("shared");
  await page.getByRole("option").first().waitFor();
  assert.deepEqual(await page.getByRole("option").allTextContents(), ["shared host", "web-1 instance"]);

  await page.getByRole("option").first().click();
  await button("Drain host").click();
  await appears("Only services and elections that app may write are affected. No other host serves web.");
  await page.keyboard.press("Enter");
  await appears("Started the drain of 1 of 1 instance.");
});

test("a draft outlasts the end of a login", async () => {
  await open("keys/%2Fapp%2Fcolour");
  await button("Edit").click();
  await page.getByLabel("Value").fill("green");

  // A new password invalidates the token.
  const auth = async (path, data, headers) => (await page.request.post(`${address}/v3/auth/${path}`, { data, headers })).json();
  const { token } = await auth("authenticate", { name: "root", password: "secret-of-root" });
  await auth("user/changepw", { name: "app", password: "changed" }, { authorization: token });
  await login("changed");
  assert.equal(await page.getByLabel("Value").inputValue(), "green");
  await button("Save").click();
  await appears("/app/colour was saved.");
});

test("a login outlasts a reload, but not a logout", async () => {
  await page.reload();
  await appears("green");
  const revoked = page.waitForResponse((response) => response.url().endsWith("/ui/logout"));
  await button("Log out").click();
  assert.equal((await revoked).status(), 200);
  assert.ok(await (await revoked).request().headerValue("authorization"));
  await button("Log in").waitFor();
  assert.equal(await page.getByText("green").count(), 0);
  await page.reload();
  await button("Log in").waitFor();
  assert.deepEqual(errors, []);
});

test("the page reloads after a module fails to load", async () => {
  const other = await newPage(browser, { ignoreHTTPSErrors: true });
  let isLost = false;
  await other.route("**/lib/text.js", (route) => {
    if (isLost) return route.fallback();
    isLost = true;
    return route.abort("connectionreset");
  });
  await other.goto(`${address}/ui/#/locks`);
  await other.getByLabel("User").waitFor();
  assert.ok(isLost);
});
