// What a node has confirmed of one connection's messages: sections 6.1 and 9.4.

import type { Queued } from "./link.js";
import { encode } from "./values.js";
import { type Id, type Incoming, isPost, Kind, needsCredit, newId } from "./wire.js";

const BYTES_PER_MS_MIN = 125; // 1 Mbit/s, the slowest network that is told from a stalled node
const PROBE_STEPS = 2; // the default, so that a probe changes nothing
const PING = "fdn.node.ping";
// No answer to these kinds tells that they have arrived.
const UNANSWERED: ReadonlySet<number> = new Set([Kind.REPLY, Kind.ERROR, Kind.ITEM, Kind.END, Kind.UNSUBSCRIBE]);

/** A cast or a plain event. An event with an id gets an ACK. */
const isUnanswered = (envelope: Queued): boolean => isPost(envelope) && !envelope.id;

export class Receipts {
  /** The last time at which the node has given credit, taken a message, or confirmed one. */
  progressAt = 0;
  readonly #send: (envelope: Queued) => void;
  readonly #pings = new Map<Id, (reply: Incoming | undefined) => void>();
  readonly #messages = { queued: 0, confirmed: 0 };
  readonly #posts = { sent: 0, confirmed: 0 };
  readonly #bytes = { sent: 0, probed: 0, arrived: 0 };

  constructor(send: (envelope: Queued) => void) {
    this.#send = send;
  }

  get isComplete(): boolean {
    return this.#messages.confirmed === this.#messages.queued;
  }

  get hasUnconfirmedPosts(): boolean {
    return this.#posts.confirmed < this.#posts.sent;
  }

  onQueued(envelope: Queued): void {
    if (isUnanswered(envelope) || UNANSWERED.has(envelope.kind)) this.#messages.queued += 1;
  }

  onSent(envelope: Queued): void {
    if (isUnanswered(envelope)) this.#posts.sent += 1;
    if (envelope.kind !== Kind.CORE) this.#bytes.sent += envelope.body?.length ?? 0;
    if (needsCredit(envelope.kind) && envelope.to !== PING) this.progressAt = performance.now();
    envelope.onSent?.();
  }

  /** Resolves to the node's reply, or to undefined after `close`. */
  ping(body: Uint8Array | undefined): Promise<unknown> {
    const id = newId();
    const messages = this.#messages.queued;
    let posts = 0;
    const onSent = () => {
      posts = this.#posts.sent;
    };
    this.#send({ kind: Kind.CALL, to: PING, id, body, onSent });
    return new Promise<Incoming | undefined>((resolve) => {
      this.#pings.set(id, (reply) => {
        if (reply) {
          if (messages > this.#messages.confirmed) this.progressAt = performance.now();
          this.#messages.confirmed = Math.max(this.#messages.confirmed, messages);
          this.#posts.confirmed = Math.max(this.#posts.confirmed, posts);
        }
        resolve(reply);
      });
    }).then((reply) => (reply?.kind === Kind.REPLY ? reply.value() : undefined));
  }

  /** Returns whether a slow network may still carry sent bytes. A probe behind them reports their arrival. */
  isInTransit(epoch: number): boolean {
    const bytes = this.#bytes;
    if (bytes.probed < bytes.sent) {
      bytes.probed = bytes.sent;
      this.#send({ kind: Kind.CORE, to: "fdn.probe", body: encode([epoch, bytes.sent, PROBE_STEPS]) });
    }
    return performance.now() < this.progressAt + (bytes.sent - bytes.arrived) / BYTES_PER_MS_MIN;
  }

  /** Takes the answer to a ping or a probe. Returns false for any other envelope. */
  take(envelope: Incoming): boolean {
    const { kind, to, id } = envelope;
    if (kind === Kind.CORE && to === "fdn.probe") {
      this.#bytes.arrived = (envelope.value() as number[])[1] ?? 0;
      return true;
    }
    const settle = kind === Kind.REPLY || kind === Kind.ERROR ? this.#pings.get(id) : undefined;
    settle?.(envelope);
    return settle !== undefined && this.#pings.delete(id);
  }

  /** Ends the open pings. Returns the number of sent posts that no ping has confirmed, once. */
  close(): number {
    for (const settle of this.#pings.values()) settle(undefined);
    this.#pings.clear();
    const unconfirmed = this.#posts.sent - this.#posts.confirmed;
    this.#posts.confirmed = this.#posts.sent;
    return unconfirmed;
  }
}
