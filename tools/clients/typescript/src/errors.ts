// Errors, and their form on the wire: section 4.3 of the specification.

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
const TRACEBACK_MAX = 16_384;
const TRANSIENT = new Set(["unreachable", "no_quorum", "not_leader", "deadline_exceeded"]);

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

/** Returns the body of the ERROR for whatever a handler has thrown. */
export function toWire(thrown: unknown): Record<string, unknown> {
  const error =
    thrown instanceof Error ? thrown : new Error(typeof thrown === "string" ? thrown : "a value was thrown");
  const message = clipped(String(error.message), MESSAGE_MAX);
  const traceback = clipped(error.stack ?? "", TRACEBACK_MAX);
  if (!(error instanceof FdnError)) {
    const code = error.name === "AbortError" ? "cancelled" : "remote";
    return { code, message, traceback, details: { type: error.name } };
  }
  return {
    code: error.code,
    message,
    traceback,
    hint: clipped(error.hint, MESSAGE_MAX),
    // The failure of a nested request says nothing about what the handler did before it.
    retryable: error.retryable && !error.node && !TRANSIENT.has(error.code),
    details: Object.fromEntries(Object.entries(error.details).filter(([, value]) => isScalar(value))),
  };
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
