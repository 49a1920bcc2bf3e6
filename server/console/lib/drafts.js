/** Unsaved edits of keys. They outlast other pages, an expired login and a reload. */

import { recall, remember } from "./storage.js";

/**
 * @typedef {object} Draft
 * @property {string} user
 * @property {string} page the key, or the folder of a new key, as the address names it
 * @property {string} [newKey] the name that was typed for a new key
 * @property {string} revision of the version that is being edited; "0" for a new key
 * @property {string} original that version's value in base64
 * @property {string} exact the edited value, as in `Editable`
 * @property {boolean} isEscaped
 * @property {string} [ending] of the first line that is added to a value without any
 * @property {boolean} isDirty whether anything was typed
 */

export class Drafts {
  /** @type {Draft[]} */
  #all = recall("edits") ?? [];
  #cluster;

  /** @param {Cluster} cluster */
  constructor(cluster) {
    this.#cluster = cluster;
  }

  /** The current user's drafts, and those from before authentication was enabled. */
  get own() {
    return this.#all.filter(({ user }) => user === this.#cluster.user || user === "");
  }

  /** Whether closing the tab would lose anything that was typed. */
  get hasUnsaved() {
    return this.#all.some(({ isDirty }) => isDirty);
  }

  /** @param {Omit<Draft, "user" | "isDirty">} draft */
  begin(draft) {
    this.#all.push({ ...draft, user: this.#cluster.user, isDirty: false });
  }

  /**
   * @param {Draft} draft
   * @param {Partial<Draft>} change
   */
  change(draft, change) {
    Object.assign(draft, change, { isDirty: true });
    remember("edits", this.#all);
  }

  /** @param {(draft: Draft) => boolean} isDiscarded */
  discard(isDiscarded) {
    this.#all = this.#all.filter((draft) => !isDiscarded(draft));
    remember("edits", this.#all);
  }
}
