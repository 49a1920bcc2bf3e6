/** Keyboard shortcuts, and the focus across redraws. */

/**
 * Runs a redraw and restores the focus if it was lost: to the same element if that has only moved, from a closed form
 * to the button that opened it, and otherwise to the nearest remaining ancestor.
 *
 * @param {() => void} redraw
 */
export function keepingFocus(redraw) {
  const focused = document.activeElement;
  const form = focused?.closest(".action");
  const actionButton = form && document.querySelector('button[aria-expanded="true"]');
  const ancestors = [];
  for (let parent = focused?.parentElement; parent; parent = parent.parentElement) ancestors.push(parent);

  redraw();
  if (document.activeElement === focused) return;

  const opener = form?.matches(".editor") ? document.querySelector("[data-opens-editor]") : actionButton;
  const target = [focused, opener, ...ancestors].find((element) => element?.isConnected);
  if (!(target instanceof HTMLElement)) return;

  // A container can have the focus only with an explicit index.
  if (target.tabIndex < 0) target.setAttribute("tabindex", "-1");
  target.focus({ preventScroll: true });
}

/**
 * `/` moves to the search, and Escape cancels the open form.
 *
 * @param {KeyboardEvent} event
 */
export function handleShortcut(event) {
  const { key, target } = event;
  if (!(target instanceof Element) || event.isComposing || event.ctrlKey || event.altKey || event.metaKey) return;

  if (key === "/" && !target.matches("input, textarea")) {
    event.preventDefault();
    /** @type {HTMLElement | null} */ (document.querySelector(".jump input"))?.focus();
  } else if (key === "Escape" && !target.matches('[type="search"]')) {
    /** @type {HTMLElement | null} */ ((target.closest("form") ?? document).querySelector("[data-cancels]"))?.click();
  }
}
