// Durations, deadlines and waiting.

import { aborted, FdnError } from "./errors.js";
import { afterInput } from "./timers.js";

/** Milliseconds, or text such as `"30s"`. */
export type Duration = number | `${number}${"ms" | "s" | "m" | "h" | "d"}`;

/** Ends a request early. */
export interface Limits {
  timeout?: Duration;
  signal?: AbortSignal;
}

const UNITS_MS: Record<string, number> = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };
const TIMER_MS_MAX = 2 ** 31 - 1;

export function milliseconds(duration: Duration): number {
  if (typeof duration === "number" && duration >= 0) return duration;
  const [, count, unit = ""] = /^([\d.]+)([a-z]+)$/.exec(String(duration)) ?? [];
  const value = Number(count) * (UNITS_MS[unit] ?? Number.NaN);
  if (value >= 0) return value;
  throw new FdnError("bad_request", `${duration} is not a duration`, {
    hint: 'pass milliseconds, or text such as "30s"',
  });
}

export const seconds = (duration: Duration): number => milliseconds(duration) / 1000;
export const deadlineOf = (timeout: Duration): number => performance.now() + milliseconds(timeout);

const abortListeners = new WeakMap<AbortSignal, Set<() => void>>();

/** Calls `listener` at the abort. Returns the function that removes it. Node.js would warn of a signal's 11th listener. */
export function onAbort(signal: AbortSignal, listener: () => void): () => void {
  const listeners = abortListeners.get(signal) ?? new Set();
  if (!listeners.size) signal.addEventListener("abort", callListeners);
  abortListeners.set(signal, listeners.add(listener));
  if (signal.aborted) queueMicrotask(listener);
  return () => {
    if (listeners.delete(listener) && !listeners.size) signal.removeEventListener("abort", callListeners);
  };
}

function callListeners(this: AbortSignal): void {
  for (const listener of abortListeners.get(this) ?? []) listener();
}

/** Calls `end` at the deadline or at the abort, whichever is first. Returns the function that stops watching. */
export function watch(what: string, deadline: number, signal: AbortSignal | undefined, end: (error: FdnError) => void) {
  const leftMs = deadline - performance.now();
  const late = () => end(new FdnError("deadline_exceeded", `${what} has not ended in time`));
  const cancelTimer = leftMs < TIMER_MS_MAX ? afterInput(Math.max(leftMs, 0), late) : undefined;
  const stopListening = signal && onAbort(signal, () => end(aborted(signal)));
  return (): void => {
    cancelTimer?.();
    stopListening?.();
  };
}

/** Waits for a promise within limits. The promise's own work goes on. */
export function within<T>(what: string, promise: Promise<T>, deadline: number, signal?: AbortSignal): Promise<T> {
  return new Promise<T>((resolve, reject) => {
    const stop = watch(what, deadline, signal, (error) => {
      stop();
      reject(error);
    });
    promise.then(resolve, reject).finally(stop);
  });
}

/** Resolves to whether a promise has been fulfilled within `ms`. */
export function endsWithin(promise: Promise<unknown>, ms: number): Promise<boolean> {
  return within("a wait", promise, performance.now() + ms).then(
    () => true,
    () => false,
  );
}

/** Resolves after `ms`, and rejects at the abort. */
export async function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  let timer: NodeJS.Timeout | undefined;
  const slept = new Promise((resolve) => {
    timer = setTimeout(resolve, Math.min(ms, TIMER_MS_MAX));
  });
  await within("a pause", slept, Number.POSITIVE_INFINITY, signal).finally(() => clearTimeout(timer));
  if (signal?.aborted) throw aborted(signal);
}

/** Wakes the tasks that wait for some change. */
export class Changes {
  #waiters: (() => void)[] = [];

  async until(condition: () => unknown): Promise<void> {
    while (!condition()) await this.next();
  }

  /** Resolves at the next change. */
  next(): Promise<void> {
    return new Promise((resolve) => this.#waiters.push(resolve));
  }

  notify(): void {
    if (this.#waiters.length) for (const wake of this.#waiters.splice(0)) wake();
  }
}
