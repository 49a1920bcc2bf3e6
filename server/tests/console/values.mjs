/** Tests that keys, values and backups keep their bytes, and that lists show only what they have loaded. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { dirname } from "node:path";

import { base64, call, put } from "./cluster.mjs";
import { testInTab } from "./tab.mjs";

const stored = async (key) => (await call("/v3/kv/range", { key: base64(key) })).kvs[0];

async function putAll(keys) {
  for (let at = 0; at < keys.length; at += 100) {
    await call("/v3/kv/txn", { success: keys.slice(at, at + 100).map((key) => ({ request_put: { key: base64(key), value: base64(`value of ${key}`) } })) });
  }
}

/** Creates a key whose value `enter` enters, and returns the outcome. */
async function create({ page, open, press, outcome }, name, enter) {
  await open("keys");
  await press("New key");
  await page.getByLabel("Key", { exact: true }).fill(name);
  await enter(page.locator("textarea"));
  await press("Save");
  return outcome();
}

testInTab("a new key keeps pasted line endings", async (tab) => {
  for (const [name, text] of Object.entries({ windows: "one\r\ntwo\r\n", mixed: "one\r\ntwo\nthree\r\n" })) {
    await create(tab, name, async (field) => {
      await tab.page.evaluate((text) => navigator.clipboard.writeText(text), text);
      await field.press("Control+V");
    });
    assert.equal(atob((await stored(name)).value), text);
  }
}, () => ({ permissions: ["clipboard-read", "clipboard-write"] }));

testInTab("a new key takes any bytes, typed or from a file", async (tab) => {
  await create(tab, "typed", async (field) => {
    await tab.page.getByLabel("Format").selectOption("Bytes as \\xNN");
    await field.fill("\\xff\\x00a");
  });
  assert.equal(atob((await stored("typed")).value), "\xff\x00a");

  const buffer = Buffer.from([...Array(256).keys(), 13, 10, 13]);
  await create(tab, "loaded", async (field) => {
    await tab.page.getByLabel("Load from a file").setInputFiles({ name: "all", mimeType: "application/octet-stream", buffer });
    await field.evaluate((element) => new Promise(function poll(resolve) {
      return element.value ? resolve() : setTimeout(poll, 10, resolve);
    }));
  });
  assert.equal((await stored("loaded")).value, base64(buffer));
});

testInTab("an existing key with the same value is not reported as created", async (tab) => {
  const { ID: lease } = await call("/v3/lease/grant", { TTL: 600 });
  await put("leased", "same", lease);
  assert.match(await create(tab, "leased", (field) => field.fill("same")), /leased already exists/u);
});

testInTab("a backup that ends before its checksum is not saved", async ({ page, open, press }) => {
  await page.route("**/v3/maintenance/snapshot", async (route) => {
    const response = await route.fetch();
    await route.fulfill({ response, body: (await response.text()).replace(/[^\n]*\n$/u, "") });
  });
  await open("members");
  await press("Download a backup");
  assert.match(await page.getByText(/saved/u).innerText(), /not saved: the download ended before its checksum/u);
});

testInTab("a double click saves one backup", async ({ page, open, button }) => {
  const requests = [];
  page.on("request", (request) => request.url().endsWith("/snapshot") && requests.push(request));
  await open("members");
  await button("Download a backup").dblclick();
  assert.match(await page.getByText(/saved/u).innerText(), /saved as tenure-[\dT-]+\.db/u);
  assert.equal(requests.length, 1);
});

testInTab("every row of a large folder has its value, or says that it is not loaded", async ({ page, open }) => {
  await putAll(Array.from({ length: 900 }, (_, at) => `large/${at}`));
  await open("keys/large%2F");
  await page.getByRole("button", { name: /Show more/u }).click();
  assert.equal((await page.locator('td[data-title="Value"]').allTextContents()).filter((text) => text === "").length, 0);
  await page.getByText("value of large/899").waitFor({ timeout: 120_000 });
});

testInTab("a folder whose keys end with a response is not said to have more", async ({ open, row }) => {
  await putAll([..."abcdef"].flatMap((folder) => Array.from({ length: 100 }, (_, at) => `even/${folder}/${at}`)));
  await open("keys/even%2F");
  assert.match(await row("e/").innerText(), /at least 100 keys/u);
});

testInTab("a deleted key has its history", async ({ open, appears, press, submit }) => {
  await put("gone", "last words");
  await open("keys/gone");
  await press("Delete");
  await submit();
  await appears("Key not found.");
  await press("Show an earlier version");
  await appears("− last words");
});

testInTab("the equivalent commands work for a binary name and for one that starts with a dash", async ({ page, open, appears }) => {
  for (const [key, path] of [[Buffer.from([0xff, 0x00]), "%25FF%2500"], ["-n", "-n"]]) {
    await put(key, `value ${path}`);
    await open(`keys/${path}`);
    await appears(`value ${path}`);
    const [command] = (await page.locator(".command pre").textContent()).split("\n");
    const env = { ...process.env, PATH: `${dirname(process.env.TENURE)}:${process.env.PATH}` };
    assert.equal(execFileSync("sh", ["-c", command], { env, encoding: "utf8" }).trim(), `value ${path}`);
  }
});
