// Tells by the asynchronous context under which grants the current code runs.

import { AsyncLocalStorage, executionAsyncId } from "node:async_hooks";

import type { Acquisition } from "./acquisition.js";

/** The code under one grant: a callback, or the code that follows the request for a handle. */
interface Scope {
  readonly kind: "callback" | "handle";
  /** Absent until a handle is granted. */
  granted?: Acquisition | null;
  /** The timer, socket or promise whose callback has requested the handle; 0 if it is unknown. */
  readonly origin?: number;
}

/** All clients share it: with --no-async-context-frame, each instance slows down every promise. */
const storage = new AsyncLocalStorage<readonly Scope[]>();

/** Returns the unreleased grants around the current code, optionally of one kind of scope. */
export function currentGrants(kind?: Scope["kind"]): Acquisition[] {
  return currentScopes()
    .filter((scope) => !kind || scope.kind === kind)
    .map((scope) => scope.granted!);
}

export function runInScope<T>(granted: Acquisition, work: () => T): T {
  return storage.run([...currentScopes(), { kind: "callback", granted }], work);
}

/** Starts the scope of a handle. It reaches the application's code only if no `await` precedes this call. */
export function enterScope(): Scope {
  const scope: Scope = { kind: "handle", origin: executionAsyncId() };
  storage.enterWith([...currentScopes(), scope]);
  return scope;
}

function currentScopes(): Scope[] {
  const current = executionAsyncId();
  return (storage.getStore() ?? []).filter(({ granted, origin }) => {
    // With --no-async-context-frame, a handle's scope also reaches the later callbacks of its timer or socket.
    const isLaterCallback = current !== 0 && origin === current;
    return granted && !granted.stopped.isSet && !isLaterCallback;
  });
}
