// What keeps a move from a draining node free of swaps and duplicates: section 6.4.

import { matches } from "./flows.js";
import type { Link } from "./link.js";
import { encode } from "./values.js";

/** The receivers whose messages still wait at a former node. Newer messages must not overtake them. */
export class Barrier {
  readonly #link: Link;
  #receivers: string[] | undefined; // undefined stands for all receivers
  #advancedAt = performance.now();

  constructor(link: Link) {
    this.#link = link;
  }

  /** The last time at which the former node has taken or forwarded a message. */
  get progressAt(): number {
    return Math.max(this.#advancedAt, this.#link.progressAt);
  }

  blocks(target: string): boolean {
    const isEvent = this.#link.channel === "events";
    const blocks = (receiver: string) => (isEvent ? matches(receiver, target) : nameOf(receiver) === nameOf(target));
    return this.#link.hasPosts && (this.#receivers?.some(blocks) ?? true);
  }

  /** Resolves when no message waits any more, or when the connection has ended. */
  async follow(onChange: () => void): Promise<void> {
    for (let last = ""; this.#receivers?.length !== 0; onChange()) {
      const held = this.#link.heldTargets; // the ping overtakes their messages
      const waiting = await this.#link.ping(encode("waiting"));
      const report = JSON.stringify(waiting);
      if (report !== last) this.#advancedAt = performance.now();
      last = report;
      if (this.#link.isClosed) this.#receivers = [];
      else this.#receivers = waiting ? [...Object.keys(waiting), ...held] : undefined;
      if (held.length) await this.#link.heldHasMoved();
    }
  }
}

const nameOf = (target: string): string | undefined => target.split("@", 1)[0];
