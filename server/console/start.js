/**
 * Loads the console. Browsers drop running requests when the network changes, and a member can stop at any time. If a part is
 * missing for such a reason, the page is loaded again as soon as the member answers.
 */

/** Time between two attempts, in milliseconds. */
const RETRY_PAUSE = 1_000;

try {
  await import("./main.js");
} catch (error) {
  const root = /** @type {HTMLElement} */ (document.getElementById("console"));
  root.textContent = `Cannot load the console: ${error instanceof Error ? error.message : error}. Retrying…`;
  const answers = () => fetch("index.html").then(
    (response) => response.ok,
    () => false,
  );
  do await new Promise((resolve) => setTimeout(resolve, RETRY_PAUSE));
  while (!(await answers()));
  location.reload();
}
