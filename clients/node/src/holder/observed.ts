// Finds out whether code has noticed an abort. If it has not, it cannot have returned early.

import { getEventListeners } from "node:events";

import type { Latch } from "../latch.js";

let seesDerivedSignals: boolean | undefined;

/** Returns a signal that aborts with `latch`. Calls `onNoticed` whenever code may have learned of that. */
export function observedSignal(latch: Latch, onNoticed: () => void): AbortSignal {
  const { signal, abort } = observedController(onNoticed);
  latch.onSet((reason) => {
    seesDerivedSignals ??= isDerivedUseNoticed(true) && isDerivedUseNoticed(false);
    if (!seesDerivedSignals) onNoticed();
    abort(reason);
  });
  return signal;
}

function observedController(onNoticed: () => void): {
  signal: AbortSignal;
  abort: (reason?: unknown) => void;
} {
  const controller = new AbortController();
  const { signal } = controller;
  const properties = Reflect.ownKeys(signal).length;

  const abort = (reason?: unknown): void => {
    // `AbortSignal.any` adds no listener to its source. It adds a property, or reads `aborted` later.
    const mayHaveDependents = Reflect.ownKeys(signal).length > properties;
    if (mayHaveDependents || getEventListeners(signal, "abort").length > 0) onNoticed();
    controller.abort(reason);

    for (const name of ["aborted", "reason", "throwIfAborted"]) {
      const get = (): unknown => {
        onNoticed();
        return Reflect.get(AbortSignal.prototype, name, signal);
      };
      Object.defineProperty(signal, name, { get, configurable: true });
    }
  };
  return { signal, abort };
}

/** Tests this runtime's `AbortSignal.any`. If it leaves no trace, every abort must count as noticed. */
function isDerivedUseNoticed(listens: boolean): boolean {
  if (!AbortSignal.any) return false;
  let isNoticed = false;
  const { signal, abort } = observedController(() => (isNoticed = true));
  const derived = AbortSignal.any([signal]);

  if (listens) derived.addEventListener("abort", () => {}, { once: true });
  abort();
  return (listens || derived.aborted) && isNoticed;
}
