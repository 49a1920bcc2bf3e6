/** Gives each test of a file a tab of its own. An uncaught error in the page fails the test. */

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { launch, newPage } from "./browser.mjs";
import { members } from "./cluster.mjs";

let browser;
before(async () => {
  browser = await launch();
});
after(() => browser?.close());

/** Declares a test. `options` returns those of the browser's context. */
export function testInTab(name, body, options = () => ({})) {
  test(name, async (context) => {
    const page = await newPage(browser, options());
    const errors = [];
    page.on("pageerror", (error) => errors.push(String(error)));
    context.after(() => page.close());

    const button = (name, within = page) => within.getByRole("button", { name, exact: true });
    await body({
      context,
      page,
      button,
      open: (path, address = members[0]) => page.goto(`${address}/ui/#/${path}`),
      appears: (text) => page.getByText(text).first().waitFor(),
      disappears: (text) => page.getByText(text).first().waitFor({ state: "detached" }),
      press: (name, within) => button(name, within).first().click(),
      row: (text) => page.locator("tbody tr", { hasText: text }).first(),
      submit: () => page.locator("form.action button").first().click(),
      form: () => page.locator("form.action").innerText(),
      outcome: (options) => page.locator(".outcome span, form.action .failed").innerText(options),
    });
    assert.deepEqual(errors, []);
  });
}
