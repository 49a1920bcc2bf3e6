/** Keeps a page's filters in its address, so that they survive a reload and can be shared. */

/** Splits the address into the page and its query. */
function split() {
  const [path, ...query] = location.hash.split("?");
  return { path: path || "#/", query: new URLSearchParams(query.join("?")) };
}

/**
 * @param {string} name
 * @returns {string} empty if the address has no such parameter
 */
export function parameter(name) {
  return split().query.get(name) ?? "";
}

/**
 * Changes the address without reopening the page or adding to the history.
 *
 * @param {Record<string, string>} values an empty value removes the parameter
 */
export function setParameters(values) {
  const { path, query } = split();
  for (const [name, value] of Object.entries(values)) {
    if (value) query.set(name, value);
    else query.delete(name);
  }
  history.replaceState(null, "", query.size > 0 ? `${path}?${query}` : path);
}
