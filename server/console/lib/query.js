/** Reads the address, and keeps a page's filters in it, so that they survive a reload and can be shared. */

/** Returns the parts of the address: a kind of page, a name, the `path` with both, and a query. */
export function place() {
  const [, path, kind = "", text = "", query = ""] = /^(#?\/?([^/?]*)\/?([^?]*))\??(.*)$/su.exec(location.hash) ?? [];
  let name = text;
  try {
    name = decodeURIComponent(text);
  } catch {
    // Somebody has typed a `%` into the address.
  }
  return { kind, name, path: path || "#/", query: new URLSearchParams(query) };
}

/**
 * @param {string} name
 * @returns {string} empty if the address has no such parameter
 */
export function parameter(name) {
  return place().query.get(name) ?? "";
}

/**
 * Changes the address without reopening the page or adding to the history.
 *
 * @param {Record<string, string>} values an empty value removes the parameter
 */
export function setParameters(values) {
  const { path, query } = place();
  for (const [name, value] of Object.entries(values)) {
    if (value) query.set(name, value);
    else query.delete(name);
  }
  history.replaceState(null, "", query.size > 0 ? `${path}?${query}` : path);
}
