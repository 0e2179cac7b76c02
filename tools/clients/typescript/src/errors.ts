// Errors, and their form on the wire: section 4.3 of the specification.

import { inspect, types } from "node:util";
import { redacted } from "./redaction.js";

/** The codes that fdn uses. A handler may use others. */
export type ErrorCode =
  | "bad_request"
  | "cancelled"
  | "config"
  | "conflict"
  | "corrupt"
  | "deadline_exceeded"
  | "denied"
  | "error"
  | "no_quorum"
  | "not_found"
  | "not_leader"
  | "overloaded"
  | "remote"
  | "unreachable"
  | "version_mismatch"
  | "worker_died"
  | "worker_timeout"
  | (string & {});

export interface FdnErrorOptions {
  /** The suggested remedy. */
  hint?: string;
  /** Whether the same request may succeed later, and was surely not carried out. */
  retryable?: boolean;
  details?: Record<string, unknown>;
  /** The stack at the far side. */
  traceback?: string;
  /** The id of the node that reported the error. */
  node?: string;
  cause?: unknown;
}

/** Every failure of a request. Throw one in a handler to give its caller a `code`. */
export class FdnError extends Error {
  override name = "FdnError";
  readonly code: ErrorCode;
  readonly hint: string;
  readonly retryable: boolean;
  readonly details: Record<string, unknown>;
  readonly traceback: string;
  readonly node: string;

  constructor(code: ErrorCode, message: string, options: FdnErrorOptions = {}) {
    super(message, "cause" in options ? { cause: options.cause } : undefined);
    this.code = code;
    this.hint = options.hint ?? "";
    this.retryable = options.retryable ?? false;
    this.details = options.details ?? {};
    this.traceback = options.traceback ?? "";
    this.node = options.node ?? "";
  }
}

/** Fails a task at once, whatever its `retries`. */
export class NoRetryError extends FdnError {
  override name = "NoRetryError";

  constructor(message: string, { code = "error", ...options }: FdnErrorOptions & { code?: ErrorCode } = {}) {
    super(code, message, { ...options, details: { ...options.details, no_retry: true } });
  }
}

const MESSAGE_MAX = 4096;
const CAUSES_MAX = 8;
const TRACEBACK_MAX = 16_384;
const TRANSIENT = new Set(["unreachable", "no_quorum", "not_leader", "deadline_exceeded"]);
// These details tell a node what has become of one call, so a handler must not pass on those of a nested call.
const VERDICTS = new Set(["unfit", "unhandled"]);

const text = (value: unknown): string => (typeof value === "string" ? value : "");
const clipped = (value: string, length: number): string => value.slice(0, length).toWellFormed();
const isScalar = (value: unknown): boolean => value === null || ["string", "number", "boolean"].includes(typeof value);

export function fromWire(body: unknown): FdnError {
  const fields = (body ?? {}) as Record<string, unknown>;
  return new FdnError(text(fields.code) || "error", text(fields.message), {
    hint: text(fields.hint),
    retryable: fields.retryable === true,
    details: typeof fields.details === "object" ? { ...fields.details } : {},
    traceback: text(fields.traceback),
    node: text(fields.node),
  });
}

/** Returns the body of the ERROR for whatever a handler has thrown. It never throws, and `encode` takes its result. */
export function toWire(thrown: unknown): Record<string, unknown> {
  try {
    return describe(thrown);
  } catch {
    return { code: "remote", message: "a value was thrown that cannot be read" }; // such as by a getter that throws
  }
}

function describe(thrown: unknown): Record<string, unknown> {
  const chain = chainOf(thrown);
  const message = redacted(chain.map(messageOf).join(": "), MESSAGE_MAX);
  const stacks = chain.map((it) => text(Object(it).stack) || inspect(it, { depth: 1 }));
  const traceback = redacted(stacks.join("\nCaused by: "), TRACEBACK_MAX);
  if (!(thrown instanceof FdnError)) {
    const type = clipped(text(Object(thrown).name) || "Error", MESSAGE_MAX);
    return { code: type === "AbortError" ? "cancelled" : "remote", message, traceback, details: { type } };
  }
  const details = Object.entries(thrown.details).filter(([key, value]) => isScalar(value) && !VERDICTS.has(key));
  const wellFormed = (value: unknown) => (typeof value === "string" ? clipped(value, MESSAGE_MAX) : value);
  return {
    code: clipped(String(thrown.code), MESSAGE_MAX),
    message: clipped(messageOf(thrown), MESSAGE_MAX),
    traceback,
    hint: clipped(text(thrown.hint), MESSAGE_MAX),
    // The failure of a nested request says nothing about what the handler did before it.
    retryable: thrown.retryable === true && !thrown.node && !TRANSIENT.has(thrown.code),
    details: Object.fromEntries(details.map((entry) => entry.map(wellFormed))),
  };
}

/** Returns what was thrown, followed by its causes and by the errors that it aggregates. */
function chainOf(thrown: unknown): unknown[] {
  const chain = [thrown];
  for (const error of chain) {
    const { cause, errors } = Object(error);
    for (const inner of [cause, ...(Array.isArray(errors) ? errors.slice(0, CAUSES_MAX) : [])]) {
      if (inner !== undefined && !chain.includes(inner) && chain.length <= CAUSES_MAX) chain.push(inner);
    }
  }
  return chain;
}

function messageOf(thrown: unknown): string {
  if (typeof thrown === "string") return thrown;
  if (types.isNativeError(thrown)) return String(thrown.message) || String(thrown.name);
  return text(Object(thrown).message) || inspect(thrown, { depth: 1, breakLength: Number.POSITIVE_INFINITY });
}

/** Whether an idempotent request should be repeated. */
export const isTransient = (error: unknown): boolean => error instanceof FdnError && TRANSIENT.has(error.code);

/** Returns the error of an aborted request. Its `cause` is the signal's reason. */
export function aborted(signal: AbortSignal): FdnError {
  const { reason } = signal;
  if (reason instanceof FdnError) return reason;
  const code = reason?.name === "TimeoutError" ? "deadline_exceeded" : "cancelled";
  return new FdnError(code, "the request was aborted", { cause: reason });
}
