/** The form that edits a key or creates one. It writes only over the version that its user has seen. */

import { difference } from "./difference.js";
import { h } from "./dom.js";
import { around, displayed, editable, edited, restored } from "./editable.js";
import { bytes, encode, legible, parsed } from "./keys.js";
import { link } from "./parts.js";
import { Task, failureOfChange } from "./task.js";
import { messageOf } from "./text.js";

/** Unchanged lines that are shown around a change. */
const CONTEXT_LINES = 3;

const FORMATS = { "\n": "Text with LF", "\r\n": "Text with CRLF", bytes: "Bytes as \\xNN", mixed: "Text with mixed line endings" };

export class Editor {
  #context;
  #page;
  #isNew;
  #task;
  /** @type {{revision: string, changes: Child} | undefined} the version that made the last save fail; "0": deleted */
  #conflict;
  /** Where the selection started before the latest input. */
  #inputStart = 0;

  /**
   * @param {Context} context
   * @param {string} page the key, or the folder of a new key, as the address names it
   * @param {boolean} isNew
   */
  constructor(context, page, isNew) {
    this.#context = context;
    this.#page = page;
    this.#isNew = isNew;
    this.#task = new Task(context);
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
      drafts.begin({ page: this.#page, newKey: this.#isNew ? this.#page : undefined, revision, original, ...editable(bytes(original)) });
      actions.close();
      /** @type {HTMLElement | null} */ (document.querySelector(".editor :is(input, textarea)"))?.focus();
    };
    return actions.isAllowed && !this.draft && h("button", { type: "button", class: "primary", "data-opens-editor": true, onclick }, this.#isNew ? "New key" : "Edit");
  }

  /** @returns {Child} the form, if there is a draft */
  form() {
    const draft = this.draft;
    if (!draft) return undefined;

    const { actions, permissions } = this.#context;
    const isPermitted = draft.newKey === this.#page || permissions.allow("WRITE", { key: encode(parsed(draft.newKey ?? draft.page)) });
    const canSave = actions.isAllowed && isPermitted;
    const onsubmit = (/** @type {SubmitEvent} */ event) => {
      event.preventDefault();
      if (canSave) this.#save(draft, draft.revision);
    };
    const rename = (/** @type {Event} */ event) => this.#change(draft, { newKey: /** @type {HTMLInputElement} */ (event.currentTarget).value });
    const overwrite = (/** @type {string} */ revision) =>
      h("button", { type: "button", class: "destructive", onclick: () => this.#save(draft, revision) }, revision === "0" ? "Create it again" : `Overwrite revision ${revision}`);
    const discard = h("button", { key: "cancel", type: "button", "data-cancels": true, onclick: () => this.#discard(draft) }, "Discard");

    const field = { spellcheck: "false", autocomplete: "off", autocapitalize: "off", readonly: this.#task.isBusy };
    const handlers = {
      onbeforeinput: (/** @type {Event} */ event) => void (this.#inputStart = /** @type {HTMLTextAreaElement} */ (event.currentTarget).selectionStart),
      oninput: (/** @type {InputEvent} */ event) => this.#type(draft, event),
      onpaste: (/** @type {ClipboardEvent} */ event) => this.#paste(draft, event, event.clipboardData),
      ondrop: (/** @type {DragEvent} */ event) => this.#paste(draft, event, event.dataTransfer),
    };
    return h(
      "form",
      { key: `editor ${this.#isNew}`, class: "action editor", onsubmit },
      this.#isNew && h("label", { key: "key" }, "Key", h("input", { ...field, name: "name", required: true, value: draft.newKey, oninput: rename })),
      h("label", { key: "value" }, "Value", h("textarea", { ...field, ...handlers, name: "value", rows: this.#isNew ? 8 : 16, value: displayed(draft.exact) })),
      this.#formatFields(draft),
      h("p", { class: "quiet" }, this.#hint(draft)),
      !isPermitted && h("p", { key: "denied", class: "banner" }, "You do not have permission to write this key."),
      this.#conflict?.changes,
      this.#task.view(canSave && "Save", { class: "primary" }, [canSave && this.#conflict && overwrite(this.#conflict.revision), discard]),
    );
  }

  /**
   * Returns the fields that convert the value to a format, or load it from a file.
   *
   * @param {Draft} draft
   * @returns {Child}
   */
  #formatFields(draft) {
    const [ending = draft.ending ?? "\n", other] = new Set(draft.exact.match(/\r?\n/gu));
    const format = draft.isEscaped ? "bytes" : other ? "mixed" : ending;
    const options = Object.entries(FORMATS).map(([value, name]) => h("option", { value, selected: value === format, hidden: value === "mixed" }, name));

    const convert = (/** @type {Event} */ event) => {
      const { value: chosen } = /** @type {HTMLSelectElement} */ (event.currentTarget);
      try {
        const { exact, isEscaped } = editable(restored(draft), chosen === "bytes");
        if (isEscaped && chosen !== "bytes") throw new Error("The value has bytes that a text cannot hold.");
        this.#task.failure = "";
        this.#change(draft, isEscaped ? { exact, isEscaped } : { exact: exact.replace(/\r?\n/gu, chosen), isEscaped, ending: chosen });
      } catch (error) {
        this.#task.failure = messageOf(error);
        /** @type {HTMLSelectElement} */ (event.currentTarget).value = format;
        this.#context.redraw();
      }
    };
    const load = async (/** @type {Event} */ event) => {
      const file = /** @type {HTMLInputElement} */ (event.currentTarget).files?.[0];
      if (file) this.#change(draft, editable(new Uint8Array(await file.arrayBuffer())));
    };
    return h(
      "div",
      { key: "format", class: "formats" },
      h("label", {}, "Format", h("select", { value: format, onchange: convert }, options)),
      h("label", {}, "Load from a file", h("input", { type: "file", onchange: load })),
    );
  }

  /**
   * @param {Draft} draft
   * @param {InputEvent} event
   */
  #type(draft, { currentTarget, inputType }) {
    const { value, selectionEnd } = /** @type {HTMLTextAreaElement} */ (currentTarget);
    // The selection says nothing about the extent of an undone or dragged change.
    const range = /^history|Dr[ao][gp]$/u.test(inputType) ? { start: value.length, end: 0 } : { start: this.#inputStart, end: selectionEnd };
    this.#change(draft, { exact: edited(draft.exact, value, { ...range, ending: draft.ending ?? "\n" }) });
  }

  /**
   * Inserts pasted text with its own bytes. Asks if a text area cannot hold them, or if they may be escapes.
   *
   * @param {Draft} draft
   * @param {Event} event
   * @param {DataTransfer | null} source
   */
  #paste(draft, event, source) {
    const area = /** @type {HTMLTextAreaElement} */ (event.currentTarget);
    const pasted = source?.getData("text/plain") ?? "";
    const value = new TextEncoder().encode(pasted);
    let inserted = editable(value, draft.isEscaped);
    // The browser's own insertion can be undone, and changes no byte of such a text.
    const isPlain = inserted.exact === pasted && !/[\r\ufeff]/u.test(pasted) && !(pasted.includes("\n") && (draft.ending === "\r\n" || draft.exact.includes("\r")));
    if (isPlain || area.readOnly) return;
    event.preventDefault();

    let [before, after] = around(draft.exact, area.selectionStart, area.selectionEnd);
    if (draft.isEscaped && pasted.includes("\\") && confirm("Read \\xNN in the pasted text as one byte? Otherwise its backslashes are kept.")) {
      inserted = { exact: inserted.exact.replaceAll("\\\\", "\\"), isEscaped: true };
    } else if (inserted.isEscaped && !draft.isEscaped) {
      if (!confirm("The pasted text has control characters that this field cannot hold. Keep them, and show them as \\xNN?")) return;
      [before, after] = [before.replaceAll("\\", "\\\\"), after.replaceAll("\\", "\\\\")];
    }
    this.#change(draft, { ...inserted, exact: before + inserted.exact + after });
    area.selectionStart = area.selectionEnd = displayed(before + inserted.exact).length;
  }

  /**
   * @param {Draft} draft
   * @param {Partial<Draft>} change
   */
  #change(draft, change) {
    this.#context.drafts.change(draft, change);
    this.#context.redraw();
  }

  /** @param {Draft} draft */
  #hint({ exact, isEscaped, revision }) {
    return [
      this.#isNew ? "Creates the key unless it exists. In its name, %XX stands for one byte." : `Saves unless the key has changed since revision ${revision}. It keeps its lease.`,
      exact.startsWith("\ufeff") && " The value starts with a byte order mark.",
      isEscaped && " In the value, \\xNN stands for one byte, and \\\\ for a backslash.",
    ];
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
    this.#task = new Task(this.#context);
    this.#conflict = undefined;
  }

  /**
   * Writes the draft if the key's last change is `revision`. Any failure keeps the draft.
   *
   * @param {Draft} draft
   * @param {string} revision
   */
  #save(draft, revision) {
    const name = parsed(draft.newKey ?? draft.page);
    const key = encode(name);

    /** @param {Requests} requests */
    const write = async ({ call }) => {
      const value = encode(restored(draft));
      const { succeeded, responses } = await call("/v3/kv/txn", {
        compare: [{ key, target: "MOD", mod_revision: revision }],
        success: [{ request_put: { key, value, ignore_lease: revision !== "0" } }],
        failure: [{ request_range: { key } }],
      });

      // The same value can be there from an attempt whose response was lost. That gives a new key no lease.
      const current = responses[0].response_range?.kvs?.[0];
      const isThere = current && (current.value ?? "") === value && (revision !== "0" || (this.#task.mayHaveRun && !current.lease));
      if (!succeeded && !isThere) throw new Error(this.#noteConflict(draft, legible(name), current));

      this.#close(draft);
      this.#context.actions.report(`${legible(name)} was ${this.#isNew ? "created" : "saved"}.`);
      this.#context.refresh();
    };
    void this.#task.run(write, (error) => `${failureOfChange(error)} Your draft is kept.`);
  }

  /**
   * Offers to overwrite the version that made a save fail, and returns the explanation.
   *
   * @param {Draft} draft
   * @param {string} name
   * @param {any} current undefined if the key does not exist
   */
  #noteConflict(draft, name, current) {
    if (current && this.#isNew) return `Not created: ${name} already exists. Choose another name.`;

    const [before = "", now = ""] = [draft.original, current?.value].map((value) => displayed(editable(bytes(value)).exact));
    this.#conflict = { revision: current?.mod_revision ?? "0", changes: current && changes(before, now) };
    if (!current) return `Not saved: ${name} was deleted, or its lease ended. A new key would have no lease.`;
    return `Not saved: ${name} has changed since you began to edit it. Overwriting discards the change above.`;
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
