// Subscriptions and durable consumers: sections 4.5 and 4.24.

import type { Connection } from "./connection.js";
import type { FdnError } from "./errors.js";
import { Fifo } from "./fifo.js";
import { Stamps } from "./handover.js";
import { interruptible } from "./iterators.js";
import { Offer, type Registration } from "./offer.js";
import type { Context } from "./serving.js";
import { type Duration, endsWithin, type Limits } from "./time.js";
import { type Incoming, Meta } from "./wire.js";

const CLOSING_PATIENCE_MS = 1000; // short, because the loop's body may itself await `close`

export interface Event<T = unknown> {
  subject: string;
  payload: T;
  headers: Readonly<Record<string, string>>;
  /** The id of the publishing node. */
  origin: string;
  /** The number of events that were dropped before this one; -1 after a change of node, when it is unknown. */
  missed: number;
}

export interface SubscribeOptions extends Limits {
  /** The queue group. Each event reaches one of its members. */
  queue?: string;
  /** The number of unread events above which the oldest is dropped. The default is 4096. */
  queueMax?: number;
}

/** Iterate over it with `for await`. Leaving the loop stops the subscription. */
export interface Subscription<T = unknown> extends AsyncIterable<Event<T>>, AsyncDisposable {
  /** The names of the members that had not learnt of the subscription when `subscribe` resolved. */
  readonly unconfirmed: readonly string[];
  /** Stops at once. A running loop still gets the queued events. Events that no loop gets cause a `warning`. */
  stop(): Promise<void>;
  /**
   * Stops without losing an event. Resolves when a running loop has handled the last event.
   * If no loop takes an event for the client's `timeout`, it resolves earlier, and the events stay readable.
   */
  drain(): Promise<void>;
}

export interface DurableEvent<T = unknown> extends Context {
  subject: string;
  payload: T;
  stream: string;
  /** The event's number in its stream. Use it to recognise a redelivery. */
  sequence: number;
  /** The number of this delivery, from 1. */
  attempt: number;
  /** When the stream stored the event. */
  at: Date;
  /** The publisher's `id`, or empty. */
  id: string;
  key: string | Uint8Array | null;
}

export interface ConsumeOptions extends Limits {
  /** The time limit for joining the group. It does not limit a handler. */
  timeout?: Duration;
  /** The durable group, which keeps its position. Its members share the events. */
  group: string;
  /** The number of handlers at once. The default is 1. */
  concurrency?: number;
  /** The payload field whose equal values keep their order. The default is the publisher's `key`. */
  orderedBy?: string;
  /** The number of further deliveries after an error, before the event becomes a dead letter. */
  retries?: number;
  /** The first pause before a retry. */
  backoff?: Duration;
  /** Where a new group starts. The default is the oldest event. */
  since?: Date | "now";
}

export class Inbox<T> extends Offer implements Subscription<T> {
  unconfirmed: readonly string[] = [];
  readonly #events = new Fifo<Incoming>();
  readonly #missed = new WeakMap<Incoming, number>();
  readonly #stamps: Stamps | undefined; // each event reaches one member of a group, so a group has no duplicates
  readonly #queueMax: number;
  #excess = 0; // events beyond `queueMax`, which a move has delivered at once
  #dropped = 0; // before the first unread event
  #readers = 0;
  #isDraining = false;
  #isEnded = false;
  #isCounted = false; // whether the unread events have been reported

  constructor(connection: Connection, pattern: string, { queue, queueMax = 4096 }: SubscribeOptions) {
    super(connection, "events", pattern, { queue });
    this.#queueMax = queueMax;
    this.#stamps = queue ? undefined : new Stamps();
    const end = () => {
      this.#isEnded = true;
      this.changes.notify();
      setImmediate(() => this.#countUnread()); // a loop may begin right after `stop`
    };
    this.closed.then(end, end);
  }

  override onPost(event: Incoming, from: Registration, wasKept: boolean): void {
    // A node that the client has left abruptly may send a copy of what the next node sends. `missed` reports that move.
    if ((from.isEnded && !wasKept) || this.#stamps?.isDuplicate(event)) return;
    if (this.#isEnded) {
      this.connection.posts.drops.report("event", this.to, "its subscription has stopped");
      return;
    }
    this.#missed.set(event, from.hasGap ? -1 : Number(event.meta.get(Meta.MISSED) ?? 0));
    from.hasGap = false;
    this.#events.push(event);
    this.backlog.onQueued();
    if (wasKept || this.#isDraining) this.#excess += 1;
    if (this.#events.length > this.#queueMax + this.#excess) {
      this.#drop(this.#events.shift() as Incoming);
      this.backlog.onTaken(true);
    }
    this.changes.notify();
  }

  [Symbol.asyncIterator](): AsyncIterator<Event<T>> {
    return interruptible(this.#read(), () => void this.stop());
  }

  async *#read(): AsyncGenerator<Event<T>> {
    this.#readers += 1;
    try {
      while (true) {
        await this.changes.until(() => this.#events.length || this.#isEnded);
        const next = this.#events.shift();
        if (!next && this.#isEnded) return await this.closed;
        if (next) this.backlog.onTaken();
        if (!this.#events.length) this.#excess = 0;
        const event = next && this.#open(next);
        if (event) yield event;
      }
    } finally {
      this.#readers -= 1;
      this.changes.notify();
      await this.stop();
      if (!this.#readers) this.abandon("its loop has ended");
    }
  }

  async drain(): Promise<void> {
    this.#isDraining = true;
    this.backlog.openWindow(); // END must come although no loop reads
    await this.drainNodes();
    await this.stop();
    await this.#untilRead(this.connection.timeoutMs);
  }

  override async finish(): Promise<void> {
    await this.stop();
    await this.#untilRead(CLOSING_PATIENCE_MS);
  }

  /** Resolves when the loops have ended, or have taken no event for `patienceMs`. */
  async #untilRead(patienceMs: number): Promise<void> {
    const read = this.changes.until(() => !this.#readers);
    for (let before = Number.POSITIVE_INFINITY; this.#events.length < before;) {
      before = this.#events.length;
      if (await endsWithin(read, patienceMs)) return;
    }
  }

  override abandon(reason: string): void {
    if (!this.#isCounted) this.connection.posts.drops.report("event", this.to, reason, this.#events.length);
    this.#isCounted = true;
    this.connection.backlogs.delete(this);
  }

  #countUnread(): void {
    if (this.#readers || (this.#isDraining && this.#events.length)) return;
    this.abandon("its subscription has stopped");
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  #open(event: Incoming): Event<T> | undefined {
    try {
      const payload = event.value() as T;
      const headers = (event.meta.get(Meta.HEADERS) ?? {}) as Record<string, string>;
      const missed = this.#missedBefore(event);
      this.#dropped = 0;
      return { subject: event.to, payload, headers, origin: String(event.meta.get(Meta.ORIGIN) ?? ""), missed };
    } catch (error) {
      this.#drop(event);
      this.connection.events.onWarning(error as FdnError);
      return undefined;
    }
  }

  #missedBefore(event: Incoming): number {
    const missed = this.#missed.get(event) ?? 0;
    return missed < 0 || this.#dropped < 0 ? -1 : missed + this.#dropped;
  }

  #drop(event: Incoming): void {
    const before = this.#missedBefore(event);
    this.#dropped = before < 0 ? -1 : before + 1;
  }
}
