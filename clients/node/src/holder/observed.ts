// Finds out whether code has noticed an abort. If it has not, it cannot have returned early.

import { getEventListeners } from "node:events";

import type { Latch } from "../latch.js";

/** Returns a signal that aborts with `latch`. Calls `onNoticed` whenever code may have learned of that. */
export function observedSignal(latch: Latch, onNoticed: () => void): AbortSignal {
  const controller = new AbortController();
  const { signal } = controller;

  latch.onSet((reason) => {
    if (getEventListeners(signal, "abort").length > 0 || mayHaveDependents(signal)) onNoticed();
    controller.abort(reason);

    for (const name of ["aborted", "reason", "throwIfAborted"]) {
      const get = (): unknown => {
        onNoticed();
        return Reflect.get(AbortSignal.prototype, name, signal);
      };
      Object.defineProperty(signal, name, { get, configurable: true });
    }
  });
  return signal;
}

let dependencyMarks: (string | symbol)[] | undefined;

/**
 * `AbortSignal.any` adds no listener to its sources, but Node adds a property. In a runtime that
 * leaves no such mark, every signal may have dependents.
 */
function mayHaveDependents(signal: AbortSignal): boolean {
  if (!dependencyMarks) {
    const probe = new AbortController().signal;
    const before = Reflect.ownKeys(probe);
    AbortSignal.any?.([probe]);
    dependencyMarks = Reflect.ownKeys(probe).filter((key) => !before.includes(key));
  }
  return dependencyMarks.length === 0 || dependencyMarks.some((key) => key in signal);
}
