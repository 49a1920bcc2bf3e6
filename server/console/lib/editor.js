/** The form that edits a key or creates one. It writes only over the version that its user has seen. */

import { failureOfChange } from "./actions.js";
import { difference } from "./difference.js";
import { h } from "./dom.js";
import { editable, restored } from "./editable.js";
import { bytes, encode, legible, parsed } from "./keys.js";
import { link } from "./parts.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {import("./drafts.js").Draft} Draft */
/** @typedef {import("../main.js").Context} Context */

/** Unchanged lines that are shown around a change. */
const CONTEXT_LINES = 3;

/** @type {Record<string, import("./editable.js").Editable>} the formats that a new key can be given */
const FORMATS = {
  "Text with LF": { text: "", endings: ["\n"], hasBom: false, isEscaped: false },
  "Text with CRLF": { text: "", endings: ["\r\n"], hasBom: false, isEscaped: false },
  "Bytes as \\xNN": { text: "", endings: ["\n"], hasBom: false, isEscaped: true },
};

export class Editor {
  #context;
  #page;
  #isNew;
  #isBusy = false;
  #failure = "";
  /** @type {{revision: string, changes: Child} | undefined} the version that made the last save fail; "0": deleted */
  #conflict;
  /** @type {{original: string, result: import("./editable.js").Editable} | undefined} */
  #decoded;

  /**
   * @param {Context} context
   * @param {string} page the key, or the folder of a new key, as the address names it
   * @param {boolean} isNew
   */
  constructor(context, page, isNew) {
    this.#context = context;
    this.#page = page;
    this.#isNew = isNew;
  }

  get draft() {
    return this.#context.drafts.own.find(({ page, newKey }) => page === this.#page && (newKey !== undefined) === this.#isNew);
  }

  /**
   * Returns the button that opens the form.
   *
   * @param {any} [record] the version to edit
   * @returns {Child}
   */
  button(record) {
    const { actions, drafts } = this.#context;
    const onclick = () => {
      const { mod_revision: revision = "0", value: original = "" } = record ?? {};
      const newKey = this.#isNew ? this.#page : undefined;
      drafts.begin({ page: this.#page, newKey, revision, original, text: editable(bytes(original)).text });
      actions.close();
      /** @type {HTMLElement | null} */ (document.querySelector(".editor :is(input, textarea)"))?.focus();
    };
    return actions.isAllowed && !this.draft && h("button", { type: "button", class: "primary", "data-opens-editor": true, onclick }, this.#isNew ? "New key" : "Edit");
  }

  /** @returns {Child} the form, if there is a draft */
  form() {
    const draft = this.draft;
    if (!draft) return undefined;

    const typed = (/** @type {"text" | "newKey"} */ field) => (/** @type {Event} */ event) =>
      this.#context.drafts.change(draft, { [field]: /** @type {HTMLInputElement} */ (event.currentTarget).value });
    const onsubmit = (/** @type {SubmitEvent} */ event) => {
      event.preventDefault();
      void this.#save(draft, draft.revision);
    };
    // A text area turns pasted line endings into `\n`.
    const onpaste = (/** @type {ClipboardEvent} */ event) => {
      const pasted = event.clipboardData?.getData("text/plain") ?? "";
      if (this.#isNew && pasted.includes("\r")) this.#reformat(draft, { format: { ...editable(new TextEncoder().encode(pasted)), isEscaped: this.#format(draft).isEscaped } });
    };
    const { isAllowed } = this.#context.actions;
    const overwrite = (/** @type {string} */ revision) =>
      h("button", { type: "button", class: "destructive", "aria-disabled": String(this.#isBusy), onclick: () => this.#save(draft, revision) }, revision === "0" ? "Create it again" : `Overwrite revision ${revision}`);
    const field = { spellcheck: "false", autocomplete: "off", autocapitalize: "off", readonly: this.#isBusy };
    return h(
      "form",
      { key: `editor ${this.#isNew}`, class: "action editor", onsubmit },
      this.#isNew && h("label", { key: "key" }, "Key", h("input", { ...field, name: "name", required: true, value: draft.newKey, oninput: typed("newKey") })),
      h("label", { key: "value" }, "Value", h("textarea", { ...field, name: "value", rows: this.#isNew ? 8 : 16, value: draft.text, oninput: typed("text"), onpaste })),
      this.#isNew && this.#formatFields(draft),
      h("p", { class: "quiet" }, this.#hint(draft)),
      this.#failure && h("p", { key: "failure", role: "alert", class: "failed" }, this.#failure),
      this.#conflict?.changes,
      isAllowed && h("button", { key: "save", class: "primary", "aria-disabled": String(this.#isBusy) }, this.#isBusy ? "Saving…" : "Save"),
      isAllowed && this.#conflict && overwrite(this.#conflict.revision),
      h("button", { key: "discard", type: "button", "data-cancels": true, onclick: () => this.#discard(draft) }, "Discard"),
    );
  }

  /**
   * Returns the fields that choose a new key's format, or load its value from a file.
   *
   * @param {Draft} draft
   * @returns {Child}
   */
  #formatFields(draft) {
    const { endings, isEscaped } = this.#format(draft);
    const [chosen] = Object.entries(FORMATS).find(([, one]) => (isEscaped ? one.isEscaped : !one.isEscaped && endings.every((ending) => ending === one.endings[0]))) ?? [];
    const options = [chosen ? [] : "Text with its own line endings", Object.keys(FORMATS)].flat().map((name, index) => h("option", { selected: chosen ? name === chosen : index === 0 }, name));
    const choose = (/** @type {Event} */ event) => this.#reformat(draft, { format: FORMATS[/** @type {HTMLSelectElement} */ (event.currentTarget).value] });
    const load = async (/** @type {Event} */ event) => {
      const file = /** @type {HTMLInputElement} */ (event.currentTarget).files?.[0];
      const format = file && editable(new Uint8Array(await file.arrayBuffer()));
      if (format) this.#reformat(draft, { format, text: format.text });
    };
    return h(
      "div",
      { key: "format", class: "formats" },
      h("label", {}, "Format", h("select", { value: chosen, onchange: choose }, options)),
      h("label", {}, "Load from a file", h("input", { type: "file", onchange: load })),
    );
  }

  /**
   * @param {Draft} draft
   * @param {Partial<Draft>} change
   */
  #reformat(draft, change) {
    this.#context.drafts.change(draft, change);
    this.#context.redraw();
  }

  /** @param {Draft} draft */
  #format(draft) {
    return draft.format ?? this.#original(draft);
  }

  /** @param {Draft} draft */
  #original({ original }) {
    if (this.#decoded?.original !== original) this.#decoded = { original, result: editable(bytes(original)) };
    return this.#decoded.result;
  }

  /**
   * @param {Draft} draft
   * @returns {string}
   */
  #hint(draft) {
    const { endings, hasBom, isEscaped } = this.#format(draft);
    const escapes = isEscaped ? " In the value, \\xNN stands for one byte, and \\\\ for a backslash." : "";
    if (this.#isNew) return `Creates the key unless it exists. In its name, %XX stands for one byte.${escapes}`;

    const kept = ["lease", endings.some((ending) => ending !== "\n") && "line endings", hasBom && "byte order mark"].filter(Boolean);
    return `Saves unless the key has changed since revision ${draft.revision}. It keeps its ${new Intl.ListFormat("en").format(kept.map(String))}.${escapes}`;
  }

  /** @param {Draft} draft */
  #discard(draft) {
    if (draft.isDirty && !confirm("Discard your unsaved changes?")) return;
    this.#close(draft);
    this.#context.redraw();
  }

  /** @param {Draft} draft */
  #close(draft) {
    this.#context.drafts.discard((other) => other === draft);
    this.#failure = "";
    this.#conflict = undefined;
  }

  /**
   * Writes the draft if the key's last change is `revision`. Any failure keeps the draft.
   *
   * @param {Draft} draft
   * @param {string} revision
   */
  async #save(draft, revision) {
    const { cluster, actions, redraw, refresh } = this.#context;
    if (this.#isBusy || !actions.isAllowed) return;

    const name = parsed(draft.newKey ?? draft.page);
    const key = encode(name);
    this.#isBusy = true;
    redraw();

    try {
      const value = encode(restored(this.#format(draft), draft.text));
      const { succeeded, responses } = await cluster.call("/v3/kv/txn", {
        compare: [{ key, target: "MOD", mod_revision: revision }],
        success: [{ request_put: { key, value, ignore_lease: revision !== "0" } }],
        failure: [{ request_range: { key } }],
      });

      // The same value can be there from an attempt whose response was lost. A key that was to be new may have a lease.
      const current = responses[0].response_range?.kvs?.[0];
      if (succeeded || (revision !== "0" && current && (current.value ?? "") === value)) {
        this.#close(draft);
        actions.report(`${legible(name)} was ${this.#isNew ? "created" : "saved"}.`);
        refresh();
      } else {
        this.#explainConflict(draft, name, current);
      }
    } catch (error) {
      this.#failure = `${failureOfChange(error)} Your draft is kept.`;
    }
    this.#isBusy = false;
    redraw();
  }

  /**
   * @param {Draft} draft
   * @param {Uint8Array} key
   * @param {any} current undefined if the key does not exist
   */
  #explainConflict(draft, key, current) {
    if (!current) {
      this.#failure = `Not saved: ${legible(key)} was deleted, or its lease ended. Your draft is kept. A new key would have no lease.`;
      this.#conflict = { revision: "0", changes: undefined };
    } else if (this.#isNew) {
      this.#failure = `Not created: ${legible(key)} already exists. Your draft is kept; choose another name.`;
    } else {
      this.#failure = `Not saved: ${legible(key)} has changed since you began to edit it. Your draft is kept. Overwriting discards this change:`;
      this.#conflict = { revision: current.mod_revision, changes: changes(this.#original(draft).text, editable(bytes(current.value)).text) };
    }
  }
}

/**
 * Returns the changed lines between two texts, with some lines around them.
 *
 * @param {string} before
 * @param {string} now
 * @returns {Child}
 */
export function changes(before, now) {
  if (before === now) return h("p", { class: "quiet" }, "The text is the same. At most its lease, line endings or formatting differ.");

  const lines = difference(before, now);
  const marks = { same: "  ", old: "− ", new: "+ " };
  const isNear = (/** @type {number} */ index) =>
    lines.slice(Math.max(0, index - CONTEXT_LINES), index + CONTEXT_LINES + 1).some(({ kind }) => kind !== "same");
  const spans = lines.map(({ kind, text }, index) => {
    if (isNear(index)) return h("span", { class: kind }, `${marks[kind]}${text}\n`);
    return (index === 0 || isNear(index - 1)) && h("span", { class: "quiet" }, "  …\n");
  });
  return h("pre", { class: "changes", tabindex: 0 }, spans);
}

/**
 * Returns links to the unsaved drafts that the current page does not show.
 *
 * @param {import("./drafts.js").Drafts} drafts
 * @param {string | undefined} page the key or folder that is shown
 * @returns {Child}
 */
export function draftReminder(drafts, page) {
  const others = drafts.own.filter((draft) => draft.isDirty && draft.page !== page);
  const links = others.map((draft) => [" ", link("keys", draft.page, legible(parsed(draft.newKey ?? draft.page)) || "a new key")]);
  return others.length > 0 && h("p", { key: "drafts", class: "banner" }, "Unsaved changes:", links);
}
