/** Opens the console in a real browser. */

import { createRequire } from "node:module";

const { CONSOLE_TOOLS, CONSOLE_FILES } = process.env;
const { chromium } = createRequire(`${CONSOLE_TOOLS}/`)("playwright-core");

/** Longest wait for anything that must appear, in milliseconds. */
const PATIENCE = 20_000;

export const launch = () => chromium.launch({ executablePath: "/usr/bin/chromium", args: ["--no-sandbox"] });

/** Returns a new page, which takes the console's files from the folder `CONSOLE_FILES`, if that is set, and not from the program. */
export async function newPage(browser, options) {
  const page = await browser.newPage(options);
  page.setDefaultTimeout(PATIENCE);
  if (CONSOLE_FILES) {
    await page.route(/\/ui\/[a-z/]+\.[a-z]+$/u, (route) =>
      route.fulfill({ path: `${CONSOLE_FILES}/${route.request().url().split("/ui/")[1]}` }),
    );
  }
  return page;
}
