// Keeps lasting work out of the asynchronous context of the request that happens to start it. Tracing
// would otherwise count every later renewal as a part of that request.

import { AsyncLocalStorage } from "node:async_hooks";

/** Calls a function in the context in which the library was loaded. */
export const inBackground: <T>(work: () => T) => T = AsyncLocalStorage.snapshot();
