// The options that requests share, and their form on the wire.

import { FdnError } from "./errors.js";
import type { Limits } from "./time.js";
import { Meta } from "./wire.js";

export interface MessageOptions extends Limits {
  /** Baggage for the handler, and for every message that it sends. */
  headers?: Readonly<Record<string, string>>;
  /** A W3C `traceparent` to continue. The default is the running handler's trace. */
  trace?: string;
}

export interface SendOptions extends MessageOptions {
  /** A partition key. Messages with one key keep their order. */
  key?: string | Uint8Array;
}

export const LIMITS = ["timeout", "signal"];
export const MESSAGE = [...LIMITS, "headers", "trace"];
export const SEND = [...MESSAGE, "key"];

/** Refuses an unknown option. In JavaScript, a misspelt `id` or `ifVersion` would otherwise drop its guarantee. */
export function checkOptions(options: object, known: readonly string[]): void {
  const unknown = Object.keys(options).find((it) => !known.includes(it));
  if (unknown === undefined) return;
  throw new FdnError("bad_request", `the option ${unknown} is unknown`, {
    hint: `the options are ${known.join(", ")}`,
  });
}

/** Returns the trace id, the span id and the flags of a `traceparent`. */
export function traceOf(traceparent: string | undefined): [Buffer, Buffer, number] | undefined {
  if (!traceparent) return undefined;
  const [, trace, span, flags] = /^00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})$/.exec(traceparent) ?? [];
  if (!trace || !span) throw new FdnError("bad_request", `${traceparent} is not a traceparent`);
  return [Buffer.from(trace, "hex"), Buffer.from(span, "hex"), Number(`0x${flags}`)];
}

export function metaOf({ headers, trace, key }: SendOptions): Map<number, unknown> {
  const meta = new Map<number, unknown>();
  if (headers) meta.set(Meta.HEADERS, checkedHeaders(headers));
  if (trace) meta.set(Meta.TRACE, traceOf(trace));
  if (key !== undefined) {
    const size = typeof key === "string" && !key.isWellFormed() ? 0 : Buffer.byteLength(key);
    if (size < 1 || size > 256) throw new FdnError("bad_request", "a key must have 1 to 256 bytes");
    meta.set(Meta.KEY, key);
  }
  return meta;
}

/** Refuses a name that would make the node drop the envelope without an answer. */
export function checkedTarget(to: string): string {
  if (typeof to === "string" && to.length <= 1024 && to.isWellFormed()) return to;
  throw new FdnError("bad_request", "a name must be text of at most 1024 characters");
}

/** Renames options such as `backoffMax` to `backoff_max`. The node refuses those that it does not know. */
export function snakeCase(options: object): Record<string, unknown> {
  const rename = (key: string) => key.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
  return Object.fromEntries(Object.entries(options).map(([key, value]) => [rename(key), value]));
}

export function checkedHeaders(headers: Readonly<Record<string, string>>): Record<string, string> {
  const texts = Object.entries(headers).flat();
  if (texts.every((it) => typeof it === "string" && it.isWellFormed()) && Buffer.byteLength(texts.join("")) <= 8192) {
    return { ...headers };
  }
  throw new FdnError("bad_request", "headers must be text, and at most 8192 bytes in all");
}
