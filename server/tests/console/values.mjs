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

const withClipboard = () => ({ permissions: ["clipboard-read", "clipboard-write"] });
const paste = (text) => async (page) => {
  await page.evaluate((text) => navigator.clipboard.writeText(text), text);
  await page.locator("textarea").press("Control+V");
};
const keys = (...presses) => async (page) => {
  for (const key of presses) await page.locator("textarea").press(key);
};
const load = (text) => async (page) => {
  await page.getByLabel("Load from a file").setInputFiles({ name: "value", mimeType: "text/plain", buffer: Buffer.from(text) });
  await page.waitForFunction(() => document.querySelector("textarea").value.startsWith("loaded"));
};
const ALL = keys("Control+A");
const END = keys("Control+End");

/** The value before, if the key exists; the steps; the value afterwards; and the answers to the editor's questions. */
const EDITS = {
  "CRLF over LF": ["x\ny\n", [ALL, paste("a\r\nb\r\n")], "a\r\nb\r\n"],
  "LF over CRLF": ["x\r\ny\r\n", [ALL, paste("a\nb\n")], "a\nb\n"],
  "the same text with LF": ["\ufeffx\r\ny\r\n", [ALL, paste("x\ny\n")], "x\ny\n"],
  "a file over a value": ["old", [load("loaded\r\n")], "loaded\r\n"],
  "mixed endings": [undefined, [paste("one\r\ntwo\nthree\r\n")], "one\r\ntwo\nthree\r\n"],
  "a byte order mark": [undefined, [paste("\ufeffa\r\nb\r\n")], "\ufeffa\r\nb\r\n"],
  "CRLF after a file with LF": [undefined, [load("\ufeffloaded\nb\n"), END, paste("c\r\n"), keys("d")], "\ufeffloaded\nb\nc\r\nd"],
  "LF after cleared CRLF": [undefined, [paste("a\r\nb"), ALL, keys("Delete"), paste("a\nb")], "a\nb"],
  "a lone CR": ["\\ ", [END, paste("a\rb\r\nc")], "\\ a\rb\r\nc", [true]],
  "a declined lone CR": ["kept", [END, paste("a\rb"), keys("!")], "kept!", [false]],
  "escapes among bytes": ["\0", [END, paste("\\x41"), paste("\\x41")], "\0A\\x41", [true, false]],
  "typed lines": ["\ufeffa\r\nb\nc", [keys("Control+Home", "x", "Enter", "ArrowDown", "End", "Enter")], "\ufeffx\r\na\r\nb\n\nc"],
  "a line removed backwards": ["a\r\n\nb", [keys("Control+Home", "ArrowDown", "Backspace")], "a\nb"],
  "a line removed forwards": ["a\r\n\nb", [keys("Control+Home", "ArrowDown", "Delete")], "a\r\nb"],
  "an undone edit": ["a\r\nb\nc\r\nd", [END, keys("x", "Control+Home", "Control+Z")], "a\r\nb\nc\r\nd"],
  "a conversion": ["a\r\nb\n", [(page) => page.getByLabel("Format").selectOption("Text with CRLF")], "a\r\nb\r\n"],
};

for (const [name, [before, steps, expected, answers = []]] of Object.entries(EDITS)) {
  testInTab(`the editor stores the exact bytes of ${name}`, async (tab) => {
    const { page, open, press, outcome } = tab;
    const unasked = [...answers];
    page.on("dialog", (dialog) => void (unasked.shift() ? dialog.accept() : dialog.dismiss()));
    const edit = async () => {
      for (const step of steps) await step(page);
    };

    if (before === undefined) {
      await create(tab, name, edit);
    } else {
      await put(name, before);
      await open(`keys/${name}`);
      await press("Edit");
      await edit();
      await press("Save");
      await outcome();
    }
    assert.deepEqual([Buffer.from((await stored(name)).value, "base64").toString(), unasked], [expected, []]);
  }, withClipboard);
}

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

testInTab("a key's history reaches beyond its deletion, and has whole values", async ({ page, open, appears, press }) => {
  const long = Array.from({ length: 50 }, (_, line) => `line ${line}`).join("\n");
  for (const value of [`${long}\nfirst`, `${long}\nsecond`]) await put("reborn", value);
  const { header } = await call("/v3/kv/deleterange", { key: base64("reborn") });
  await put("reborn", "third");

  await open("keys/reborn");
  for (const text of [`Deleted at revision ${header.revision}`, "− second", "− first", "The key did not exist before this version."]) {
    await press("Show an earlier version");
    await appears(text);
  }
  assert.equal(await page.locator("section details pre").last().textContent(), `${long}\nfirst`);
});

testInTab("a filter does not deny the keys that are not loaded", async ({ page, open, appears, press, row }) => {
  await putAll(Array.from({ length: 2_500 }, (_, at) => `wide/${1_000 + at}`));
  await open("keys/wide%2F?filter=3499");
  await appears("Nothing was found in the part that is loaded. Only the first 2,000 entries are loaded.");
  assert.equal(await page.getByText("Nothing matches").count(), 0);
  await press("Load more");
  await row("3499").waitFor();
});

testInTab("different keys have different names, which lead to them", async ({ page, open, appears, press }) => {
  const names = { " ": "%20", "%FF": "%25FF", "\xff": "%FF", trail: "trail", "trail ": "trail%20", "50% off": "50% off" };
  for (const [key, name] of Object.entries(names)) await put(Buffer.from(`n/${key}`, "latin1"), `value of [${name}]`);
  for (const name of Object.values(names)) {
    await open("keys/n%2F");
    await page.getByRole("link", { name, exact: true }).click();
    await page.locator("pre.value", { hasText: `value of [${name}]` }).waitFor();
  }

  await put("n/日本 x/a", "");
  await open("keys/n%2F");
  await page.getByRole("link", { name: "日本 x/" }).click();
  await appears("(empty)");
  await press("New key");
  assert.equal(await page.getByLabel("Key", { exact: true }).inputValue(), "n/日本 x/");
});
