// Decides when the client leaves a node whose event loop is wedged: section 5, "Wedged nodes".
// Such a node still answers on `coordination`, and lists itself as `wedged`.

import type { Session } from "./session.js";
import type { Id } from "./wire.js";

// The bounds of the wait for a recovery, which loses nothing.
const RECOVERY_MS_MIN = 5000;
const RECOVERY_MS_MAX = 15_000;
// Requests about the node itself. An operator sends them to a wedged node on purpose.
const ABOUT_NODE = /^fdn\.(node|debug|upgrade)\./;

/** One wedge of the client's node. */
export class Wedge {
  readonly #session: Session;
  readonly #abandonsAt: number;
  /** One of these calls may be the work that blocks the node, and its caller has chosen how long to wait. */
  readonly #awaited: Set<Id>;
  #requests = new Set<Id>(); // the system requests that were open at the previous decision

  /** @param lagMs The time for which the node has been blocked. The client waits as long again. */
  constructor(session: Session, lagMs: number) {
    this.#session = session;
    this.#abandonsAt = performance.now() + Math.min(Math.max(lagMs, RECOVERY_MS_MIN), RECOVERY_MS_MAX);
    this.#awaited = idsExcept(session.openCalls("data"), /^fdn\./);
  }

  /** With `move`, the open calls stay at the node. With `abandon`, the node counts as lost. */
  decide(): "stay" | "move" | "abandon" {
    const session = this.#session;
    const earlier = this.#requests;
    this.#requests = idsExcept(session.openCalls("coordination"), ABOUT_NODE);
    const isHeldUp = session.links.length > 1 || !earlier.isDisjointFrom(this.#requests);
    if (!isHeldUp) return "stay";
    if (!session.hasBacklogs) return "move";
    const waits = performance.now() < this.#abandonsAt || !this.#awaited.isDisjointFrom(session.openCalls("data"));
    return waits ? "stay" : "abandon";
  }
}

function idsExcept(calls: Map<Id, string>, targets: RegExp): Set<Id> {
  return new Set(calls.entries().flatMap(([id, to]) => (targets.test(to) ? [] : [id])));
}
