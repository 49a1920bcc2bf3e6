/** Drives the web console over TLS, as a user with few permissions. */

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { after, before, test } from "node:test";

import { launch, newPage } from "./browser.mjs";

const { TENURE = "tenure", TENURED = "tenured" } = process.env;

const home = mkdtempSync(`${tmpdir()}/tenure-console-`);
let address;
let server;
let browser;
let page;
const errors = [];

/** Returns a port that is free now. */
async function freePort() {
  const listener = createServer().listen(0, "127.0.0.1");
  await new Promise((resolve) => listener.once("listening", resolve));
  const { port } = listener.address();
  await new Promise((resolve) => listener.close(resolve));
  return port;
}

function tenure(...words) {
  const trust = ["--endpoints", address, "--cacert", `${home}/fixtures/client/cert.pem`];
  return execFileSync(TENURE, [...words, ...trust], { encoding: "utf8" });
}

before(async () => {
  const [client, peer] = [await freePort(), await freePort()];
  address = `https://127.0.0.1:${client}`;
  const peers = `http://127.0.0.1:${peer}`;
  const flags = [`--data-dir=${home}`, "--auto-tls", `--listen-client-urls=${address}`, `--advertise-client-urls=${address}`];
  flags.push(`--listen-peer-urls=${peers}`, `--initial-advertise-peer-urls=${peers}`, `--initial-cluster=default=${peers}`);
  server = spawn(TENURED, flags, { stdio: ["ignore", "ignore", "pipe"] });
  await new Promise((resolve, reject) => {
    let log = "";
    server.stderr.on("data", (text) => {
      log += text;
      if (log.includes("ready to serve")) resolve();
    });
    server.once("exit", () => reject(new Error(log)));
  });
  tenure("user", "add", "root:secret-of-root", "--role", "root");
  tenure("user", "add", "app:secret-of-app", "--role", "app:readwrite:/app/");
  tenure("grant", "app", "lock", "jobs/");
  tenure("put", "/app/colour", "blue");
  tenure("put", "/other/colour", "red");
  tenure("auth", "enable");
  browser = await launch();
  page = await newPage(browser, { ignoreHTTPSErrors: true });
  page.on("pageerror", (error) => errors.push(String(error)));
});

after(async () => {
  await browser?.close();
  server?.kill("SIGKILL");
  rmSync(home, { recursive: true, force: true });
});

const open = (path) => page.evaluate(`location.hash = "#/${path}"`);
const appears = (text) => page.getByText(text).first().waitFor();

test("a restricted user can access only permitted resources over TLS", async () => {
  await page.goto(`${address}/ui/#/locks`);
  await page.getByLabel("User").fill("app");
  await page.getByLabel("Password").fill("secret-of-app");
  await page.keyboard.press("Enter");
  await appears("app does not have permission to view this page.");
  await page.getByLabel("Name").fill("jobs/nightly");
  await page.keyboard.press("Enter");
  await appears("jobs/nightly is free.");

  await open("keys/%2Fapp%2Fcolour");
  await appears("blue");
  await page.getByRole("button", { name: "Edit" }).click();
  await page.getByLabel("Value").fill("green");
  await page.locator("form").getByRole("button", { name: "Edit" }).click();
  await appears("/app/colour was changed.");
  await open("keys/%2Fother%2Fcolour");
  await appears("app does not have permission to view /other/colour.");
  assert.equal(await page.getByText("red").count(), 0);

  for (const path of ["", "elections", "services", "sessions", "keys"]) {
    await open(path);
    await appears("app does not have permission to view this page.");
  }
  await page.getByRole("link", { name: "Permissions of app" }).click();
  await appears("read and write locks jobs/*");
  await appears("read and write /app/");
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
