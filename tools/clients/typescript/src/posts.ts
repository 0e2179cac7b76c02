// Accounts for casts and plain events, together called posts. Section 9.4.
// A post has no answer. A later ping confirms it, or the end of its connection reports it.

import { DropLog } from "./drops.js";
import { FdnError } from "./errors.js";
import type { Leftovers } from "./link.js";
import { Kind } from "./wire.js";

const QUIET_MS = 10_000; // for which an equal refusal causes no further warning
const REFUSALS_MAX = 32; // warnings in that time

export class Posts {
  readonly drops: DropLog;
  readonly #warn: (error: FdnError) => void;
  readonly #pending = new Set<Promise<unknown>>();
  readonly #refusals = new Set<string>(); // the messages of the recent warnings
  #loss: FdnError | undefined; // since the last flush

  constructor(warn: (error: FdnError) => void) {
    this.#warn = warn;
    this.drops = new DropLog(warn);
  }

  /** Notes a post that waits for a node, or for room. */
  track(accepted: Promise<void>): Promise<void> {
    const settled: Promise<unknown> = accepted.catch(() => {}).finally(() => this.#pending.delete(settled));
    this.#pending.add(settled);
    return accepted;
  }

  /** Resolves when each waiting post is accepted, or has failed. */
  async settled(): Promise<void> {
    await Promise.all(this.#pending);
  }

  /** Counts what a connection leaves behind, however it has ended. */
  onLeftovers({ unsent, unconfirmed }: Leftovers, reason: string): void {
    const lost = (count: number) =>
      new FdnError("unreachable", `${count} casts or events may not have arrived: ${reason}`, {
        hint: "send them again, if duplicates do no harm",
      });
    for (const { kind, to = "" } of unsent) this.drops.report(kind === Kind.CAST ? "cast" : "event", to, reason);
    if (unsent.length) this.drops.flush();
    if (unconfirmed) this.#warn(lost(unconfirmed));
    if (unsent.length || unconfirmed) this.#loss = lost(unsent.length + unconfirmed);
  }

  /** Notes that the node has refused a post, or has found no instance for a cast. */
  onRefused(error: FdnError): void {
    this.#loss ??= error;
    if (this.#refusals.has(error.message) || this.#refusals.size >= REFUSALS_MAX) return;
    this.#refusals.add(error.message);
    setTimeout(() => this.#refusals.delete(error.message), QUIET_MS).unref();
    this.#warn(error);
  }

  /** Throws if a post was refused, or may have been lost, since the last call. */
  throwLoss(): void {
    const loss = this.#loss;
    this.#loss = undefined;
    if (loss) throw loss;
  }
}
