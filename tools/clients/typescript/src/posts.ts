// Accounts for casts and plain events, together called posts. Section 9.4.
// A post has no answer. A later ping confirms it, or the end of its connection reports it.

import { DropLog } from "./drops.js";
import { FdnError } from "./errors.js";
import type { Leftovers } from "./link.js";
import { Kind } from "./wire.js";

export class Posts {
  readonly drops: DropLog;
  readonly #warn: (error: FdnError) => void;
  readonly #pending = new Set<Promise<unknown>>();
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

  /** Throws if a post may have been lost since the last call. */
  throwLoss(): void {
    const loss = this.#loss;
    this.#loss = undefined;
    if (loss) throw loss;
  }
}
