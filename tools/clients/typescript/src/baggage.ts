// The headers and the trace of the running handler, which its messages carry on.

import { AsyncLocalStorage } from "node:async_hooks";
import type { FdnError } from "./errors.js";
import { checkedHeaders, type MessageOptions } from "./options.js";

type Baggage = Required<Pick<MessageOptions, "headers" | "trace">>;

const SYSTEM_HEADER = /^fdn[.-]/;
const storage = new AsyncLocalStorage<Baggage | undefined>();

/** Runs a function with exactly this baggage. Without any, the storage stays off, because it slows every promise. */
export function runWith<T>(baggage: Baggage | undefined, run: () => T): T {
  const isEmpty = !baggage || (!baggage.trace && !Object.keys(baggage.headers).length);
  return isEmpty && !storage.getStore() ? run() : storage.run(isEmpty ? undefined : baggage, run);
}

/** Adds the running handler's baggage to a message's options. The options win. */
export function withBaggage<Options extends MessageOptions>(
  options: Options,
  warn: (error: FdnError) => void,
): Options {
  const baggage = storage.getStore();
  if (!baggage) return options;
  const inherited = Object.entries(baggage.headers).filter(([name]) => !SYSTEM_HEADER.test(name));
  let { headers } = options;
  try {
    if (inherited.length) headers = checkedHeaders({ ...Object.fromEntries(inherited), ...headers });
  } catch (error) {
    warn(error as FdnError); // the message leaves with its own headers
  }
  return { ...options, headers, trace: options.trace ?? baggage.trace };
}
