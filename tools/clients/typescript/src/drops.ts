// The log of casts and events that the client has accepted and then drops, for which no caller waits.

import { FdnError } from "./errors.js";

const INTERVAL_MS = 10_000;
const TARGETS_MAX = 32; // targets that get lines of their own in one interval

type Noun = "cast" | "event";

/** The functions that count what is left if the process exits before the client has closed. */
export const atExit = new Set<() => void>();
export let isExiting = false;

process.once("exit", () => {
  isExiting = true;
  for (const count of atExit) count(); // a function that is added meanwhile runs too
});

/** Reports the first drop for each target at once. Further drops for that target share one line in each interval. */
export class DropLog {
  readonly #warn: (error: FdnError) => void;
  readonly #unlogged = new Map<string, { count: number; reason: string }>();
  #timer: NodeJS.Timeout | undefined;

  constructor(warn: (error: FdnError) => void) {
    this.#warn = warn;
  }

  report(noun: Noun, target: string, reason: string, count = 1): void {
    if (!count) return;
    this.#timer ??= setTimeout(this.flush, INTERVAL_MS).unref();
    atExit.add(this.flush);
    let what = `${noun}(s) for '${target}'`;
    if (!this.#unlogged.has(what) && this.#unlogged.size >= TARGETS_MAX) what = `${noun}(s) for further targets`;
    const earlier = this.#unlogged.get(what);
    this.#unlogged.set(what, { count: earlier ? earlier.count + count : 0, reason });
    if (!earlier) this.#log(what, count, reason);
  }

  /** Ends the interval, and reports the drops that it has held back. */
  readonly flush = (): void => {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    atExit.delete(this.flush);
    const unlogged = [...this.#unlogged];
    this.#unlogged.clear();
    for (const [what, { count, reason }] of unlogged) {
      if (count) this.#log(what, count, reason);
    }
  };

  #log(what: string, count: number, reason: string): void {
    this.#warn(new FdnError("unreachable", `dropped ${count} ${what}: ${reason}`));
  }
}
