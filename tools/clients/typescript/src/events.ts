// Subscriptions and durable consumers: sections 4.5 and 4.24.

import type { Connection } from "./connection.js";
import { SeenIds } from "./deliveries.js";
import type { FdnError } from "./errors.js";
import { Fifo } from "./fifo.js";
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
  /** The number of events that were lost before this one, or -1 if it is unknown, as after the loss of a node. */
  missed: number;
}

export interface SubscribeOptions extends Limits {
  /** The queue group. Each event reaches one of its members. */
  queue?: string;
  /** The number of unread events above which the oldest is dropped, unless it is at-least-once. The default is 4096. */
  queueMax?: number;
}

/**
 * Iterate over it with `for await`. Leaving the loop stops the subscription.
 * A group's at-least-once event is handled when the loop asks for the next event. Otherwise another member gets it.
 */
export interface Subscription<T = unknown> extends AsyncIterable<Event<T>>, AsyncDisposable {
  /** The names of the members that had not learnt of the subscription when `subscribe` resolved. */
  readonly unconfirmed: readonly string[];
  /** Reports an event as handled at once. Call it before you leave a group's loop. */
  ack(event: Event<T>): void;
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

/** An event in the queue. */
interface Unread {
  envelope: Incoming;
  from: Registration;
  missed: number;
  /** The number to report, 0 for an at-least-once event outside a group, and undefined for an at-most-once event. */
  sequence: number | undefined;
}

const sumOfMissed = (one: number, other: number): number => (one < 0 || other < 0 ? -1 : one + other);

export class Inbox<T> extends Offer implements Subscription<T> {
  unconfirmed: readonly string[] = [];
  readonly #events = new Fifo<Unread>();
  /** The events that loops are handling, and whose nodes await a report. */
  readonly #taken = new Map<Event<T>, Unread>();
  /** The stamps of the events that have arrived, or in a group the ids of the effectively-once events that were read. */
  readonly #seen = new SeenIds(() => this.#isEnded || (!this.#events.length && !this.#taken.size && !this.isQuiet));
  readonly #isInGroup: boolean;
  readonly #queueMax: number;
  #excess = 0; // events beyond `queueMax`, which a move has delivered at once
  #dropped = 0; // before the first unread event
  #readers = 0;
  #hasNumbered = false; // whether an event has come whose node awaits a report
  #isDraining = false;
  #isEnded = false;
  #isCounted = false; // whether the unread events have been reported

  constructor(connection: Connection, pattern: string, { queue, queueMax = 4096 }: SubscribeOptions) {
    super(connection, "events", pattern, { queue });
    this.#queueMax = queueMax;
    this.#isInGroup = Boolean(queue);
    const end = () => {
      this.#isEnded = true;
      this.changes.notify();
      setImmediate(() => this.#countUnread()); // a loop may begin right after `stop`
    };
    this.closed.then(end, end);
  }

  override onPost(envelope: Incoming, from: Registration, wasKept: boolean): void {
    // A node that the client has left abruptly may send a copy of what the next node sends. `missed` reports that move.
    if (from.isEnded && !wasKept) return;
    const { meta } = envelope;
    const missed = from.hasGap ? -1 : Number(meta.get(Meta.MISSED) ?? 0);
    const sequence = meta.get(Meta.SEQUENCE) as number | undefined;
    const stamp = this.#isInGroup ? undefined : meta.get(Meta.STAMP);
    const isCopy = stamp !== undefined && this.#seen.isDuplicate(`${stamp} ${meta.get(Meta.ORIGIN)}`);
    if (isCopy || (!this.#isInGroup && this.#seen.isRepeated(meta.get(Meta.TERM)))) {
      from.hasGap = missed !== 0; // the other node may have sent the events that this one has lost
      return;
    }
    if (sequence && (this.#isEnded || !from.unreported.add(sequence))) {
      from.hasGap = missed !== 0;
      return; // the node gives it to another member
    }
    if (this.#isEnded) {
      this.connection.posts.drops.report("event", this.to, "its subscription has stopped");
      return;
    }
    from.hasGap = false;
    if (sequence) this.#hasNumbered = true;
    this.#events.push({ envelope, from, missed, sequence });
    this.backlog.onQueued();
    if (wasKept || this.#isDraining) this.#excess += 1;
    // The node's window bounds the queue from an at-least-once event on.
    while (this.#events.length > this.#queueMax + this.#excess && this.#events.oldest?.sequence === undefined) {
      const oldest = this.#events.shift();
      if (!oldest) break;
      this.#skip(oldest, 1);
      this.backlog.onTaken(true);
    }
    this.changes.notify();
  }

  ack(event: Event<T>): void {
    const taken = this.#taken.get(event);
    this.#taken.delete(event);
    if (taken?.sequence) taken.from.unreported.onHandled(taken.sequence);
  }

  /** While a group's loop may still report events, the nodes keep the subscription, and `abandon` ends it. */
  override async stop(): Promise<void> {
    if (this.#hasNumbered && (this.#taken.size || this.#events.length)) this.stopReceiving();
    else await super.stop();
  }

  override giveBack(from?: Registration): void {
    const isReturned = (it: Unread) => Boolean(it.sequence) && it.from === (from ?? it.from);
    for (const unread of this.#events.remove(isReturned)) {
      unread.from.unreported.giveBack(unread.sequence);
      this.#dropped = sumOfMissed(this.#dropped, unread.missed);
      this.backlog.onTaken();
    }
    from?.unreported.giveBack();
  }

  [Symbol.asyncIterator](): AsyncIterator<Event<T>> {
    return interruptible(this.#read(), () => void this.stop());
  }

  async *#read(): AsyncGenerator<Event<T>> {
    this.#readers += 1;
    let event: Event<T> | undefined;
    try {
      while (true) {
        await this.changes.until(() => this.#events.length || this.#isEnded);
        const next = this.#events.shift();
        if (!next && this.#isEnded) return await this.closed;
        if (next) this.backlog.onTaken();
        if (!this.#events.length) this.#excess = 0;
        event = next && this.#open(next);
        if (!event) continue;
        yield event;
        if (this.#taken.size) this.ack(event);
      }
    } finally {
      // A generator cannot tell `break` from an exception, so the event counts as unhandled.
      const unhandled = event && this.#taken.get(event);
      if (event) this.#taken.delete(event);
      unhandled?.from.unreported.giveBack(unhandled.sequence);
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
    this.giveBack();
    void this.withdraw();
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

  #open(unread: Unread): Event<T> | undefined {
    const { envelope, sequence } = unread;
    const { meta } = envelope;
    const id = sequence ? (meta.get(Meta.DEDUP_ID) as Uint8Array | undefined) : undefined;
    if (id && this.#seen.isDuplicate(Buffer.from(id).toString("latin1"))) {
      this.#skip(unread, 0);
      return undefined;
    }
    try {
      const event = {
        subject: envelope.to,
        payload: envelope.value() as T,
        headers: (meta.get(Meta.HEADERS) ?? {}) as Record<string, string>,
        origin: String(meta.get(Meta.ORIGIN) ?? ""),
        missed: sumOfMissed(this.#dropped, unread.missed),
      };
      this.#dropped = 0;
      if (sequence) this.#taken.set(event, unread);
      return event;
    } catch (error) {
      this.#skip(unread, 1);
      this.connection.events.onWarning(error as FdnError);
      return undefined;
    }
  }

  /** Ends an event that no loop gets. The next event's `missed` grows by `lost`. */
  #skip({ from, missed, sequence }: Unread, lost: number): void {
    this.#dropped = sumOfMissed(sumOfMissed(this.#dropped, missed), lost);
    if (sequence) from.unreported.onHandled(sequence);
  }
}
