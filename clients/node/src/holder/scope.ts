// Tells by the asynchronous context under which grants the current code runs.

import { AsyncLocalStorage } from "node:async_hooks";

import type { Acquisition } from "./acquisition.js";

/** The code under one grant: a callback, or the code that follows the request for a handle. */
export interface Scope {
  readonly kind: "callback" | "handle";
  /** Absent while a handle is awaited, and `null` if it was not granted. */
  granted?: Acquisition | null;
  outer: Scope | undefined;
}

/** All clients share it, because each instance slows down every promise of the process. */
const storage = new AsyncLocalStorage<Scope>();

/** Returns the innermost scope. Unlinks those that have ended, so that a loop builds no endless chain. */
export function currentScope(): Scope | undefined {
  const innermost = skipEnded(storage.getStore());
  for (let scope = innermost; scope; scope = scope.outer) scope.outer = skipEnded(scope.outer);
  return innermost;
}

export function runInScope<T>(granted: Acquisition, work: () => T): T {
  return storage.run({ kind: "callback", granted, outer: currentScope() }, work);
}

/** Starts the scope of a handle. It reaches the application's code only if no `await` precedes this call. */
export function enterScope(): Scope {
  const scope: Scope = { kind: "handle", outer: currentScope() };
  storage.enterWith(scope);
  return scope;
}

/** Returns the unreleased grants of a scope and those around it, optionally of one kind of scope. */
export function grantsOf(innermost: Scope | undefined, kind?: Scope["kind"]): Acquisition[] {
  const grants: Acquisition[] = [];
  for (let scope = skipEnded(innermost); scope; scope = skipEnded(scope.outer)) {
    if (scope.granted && (!kind || scope.kind === kind)) grants.push(scope.granted);
  }
  return grants;
}

function skipEnded(innermost: Scope | undefined): Scope | undefined {
  let scope = innermost;
  while (scope && (scope.granted === null || scope.granted?.stopped.isSet)) scope = scope.outer;
  return scope;
}
