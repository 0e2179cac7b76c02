// One connection: a DEALER for one attempt, with its handshake and its credit. Sections 3, 5, 6 and 9.2.

import { Dealer } from "zeromq";
import { FdnError } from "./errors.js";
import { Allowances } from "./flows.js";
import type { Curve } from "./keys.js";
import { Changes } from "./time.js";
import { encode } from "./values.js";
import {
  BODY_BYTES_ASSUMED,
  type Channel,
  decodeBatch,
  encodeBatch,
  encodeEnvelope,
  type Incoming,
  Kind,
  Meta,
  needsCredit,
  type Outgoing,
} from "./wire.js";

const HANDSHAKE_MS = 5000;
const LINGER_MS = 1000;
const LAST_WORDS_MS = 20; // for the messages that came before the end of a connection
const BATCH_MAX = 512;
const BATCH_BYTES = 64 * 1024; // a larger body travels as an attachment
const BACKLOG_MAX = 4096; // envelopes that wait for credit, from which senders wait
const BACKLOG_BYTES_MAX = 8 * 2 ** 20;
const FEATURES = ["attachments", "begun", "dtypes", "flows", "marks"];
const ATTACHED_BODY = Uint8Array.of(0xd5, 3, 0, 0);
// libzmq may abort its process if a socket with heartbeats has a limit on its receive queue.
const HEARTBEATS = { heartbeatInterval: 1000, heartbeatTimeout: 5000, receiveHighWaterMark: 0 };

let lastEpoch = 0;

// zeromq.js aborts the whole process if a worker thread ends with an open socket or observer.
const observed = new Set<Dealer>();
process.once("exit", () => {
  for (const socket of observed) {
    const { events } = socket;
    socket.close();
    events.close();
  }
});

export interface Greeting {
  cluster: string;
  id: string;
  curve: Curve | undefined;
  /** The node id and the epoch of each channel's lost connection, whose casts or events may still wait at that node. */
  former: Map<Channel, [node: string, epoch: number]>;
}

export interface NodeIdentity {
  node: string;
  name: string;
  endpoints: Record<string, string>;
}

export interface LinkEvents {
  onEnvelope(link: Link, envelope: Incoming): void;
  onLost(error: FdnError): void;
}

/** An envelope that has not left yet. */
export interface Queued extends Outgoing {
  deadline?: number;
  /** Set it to drop the envelope. */
  isDropped?: boolean;
  /** Whether it waits for the allowance of a full receiver. */
  isHeld?: boolean;
  isSent?: boolean;
}

type Welcome = {
  epoch: number;
  identity: NodeIdentity;
  credit?: [number, number];
  features?: string[];
  frame_bytes_max?: number;
};

export class Link {
  /** Resolves at WELCOME. Envelopes may be queued before. */
  readonly welcomed: Promise<NodeIdentity>;
  readonly changes = new Changes();
  readonly epoch = ++lastEpoch;
  /** Whether a cast or an event was queued. */
  hasPosts = false;
  readonly #endpoint: string;
  readonly #events: LinkEvents;
  readonly #socket: Dealer;
  readonly #free: Queued[] = [];
  readonly #waiting: Queued[] = []; // for credit
  readonly #allowances: Allowances<Queued>;
  readonly #channel: Channel;
  readonly #timer = setTimeout(() => this.#lose("has not answered HELLO"), HANDSHAKE_MS);
  #settle!: { resolve(identity: NodeIdentity): void; reject(error: FdnError): void };
  #welcome: Welcome | undefined;
  #granted = { messages: 0, bytes: 0 };
  #sent = { messages: 0, bytes: 0 };
  #waitingBytes = 0;
  #sentAt = 0;
  #isSending = false;
  #isClosed = false;

  constructor(endpoint: string, channel: Channel, { cluster, id, curve, former }: Greeting, events: LinkEvents) {
    this.#endpoint = endpoint;
    this.#events = events;
    this.#channel = channel;
    this.#allowances = new Allowances(channel === "events", (envelope) => this.#queue(envelope));
    this.welcomed = new Promise((resolve, reject) => {
      this.#settle = { resolve, reject };
    });
    this.welcomed.then(
      () => former.delete(channel),
      () => {}, // `onLost` tells it too
    );
    this.#socket = new Dealer({
      reconnectInterval: 2 ** 31 - 1,
      sendHighWaterMark: 0,
      linger: 0,
      tcpMaxRetransmitTimeout: HEARTBEATS.heartbeatTimeout, // or the kernel delivers old posts after a cut
      ipv6: endpoint.includes("["),
      ...(channel === "coordination" && HEARTBEATS),
      ...curve,
    });
    observed.add(this.#socket);
    this.#socket.events.on("end", () => observed.delete(this.#socket));
    this.#socket.events.on("handshake:error:auth", () => this.#lose("does not admit this key", "denied"));
    const closed = new FdnError("unreachable", `the connection to ${endpoint} has ended`, {
      retryable: true,
      details: { is_closed: true },
    });
    for (const type of ["disconnect", "close", "handshake:error:protocol", "handshake:error:other"] as const) {
      this.#socket.events.on(type, () => setTimeout(() => this.#fail(closed), LAST_WORDS_MS));
    }
    const identity = { node: id };
    const hello = { versions: [1, 1], cluster, identity, channel, epoch: this.epoch, role: "client" };
    const body = encode({ ...hello, features: FEATURES, ...(former.has(channel) && { former: former.get(channel) }) });
    void this.#run(encodeEnvelope({ kind: Kind.HELLO, body }, 0));
  }

  /** Whether senders may go on. The envelopes for full receivers do not count. */
  get hasRoom(): boolean {
    return this.#backlog < BACKLOG_MAX && this.#waitingBytes < BACKLOG_BYTES_MAX;
  }

  get #backlog(): number {
    return this.#free.length + this.#waiting.length;
  }

  /** The largest body that the node takes. */
  get bodyBytesMax(): number {
    return this.#welcome?.frame_bytes_max || BODY_BYTES_ASSUMED;
  }

  has(feature: string): boolean {
    return this.#welcome?.features?.includes(feature) === true;
  }

  /** Returns the last time at which the queue of an unsent envelope has moved. */
  progressAt(envelope: Queued): number {
    return envelope.isHeld ? this.#allowances.progressAt(envelope) : this.#sentAt;
  }

  get isClosed(): boolean {
    return this.#isClosed;
  }

  send(envelope: Queued): void {
    if (this.#isClosed) return;
    const { kind } = envelope;
    const isPost = kind === Kind.EVENT || kind === Kind.CAST;
    this.hasPosts ||= isPost;
    if (isPost || (kind === Kind.CALL && this.#channel === "data")) this.#allowances.admit(envelope);
    else this.#queue(envelope);
  }

  /** Sends an envelope ahead of those that wait for credit, and resolves when the socket has it. */
  async sendNow(envelope: Queued): Promise<void> {
    this.send(envelope);
    await this.changes.until(() => this.#isClosed || (envelope.isSent && !this.#isSending));
  }

  /** Says BYE behind the queued envelopes, and closes. With `hasMoved`, the node drops what it has not passed on. */
  async leave(hasMoved: boolean): Promise<void> {
    const timer = setTimeout(() => this.close(), LINGER_MS);
    const isIdle = () => this.#isClosed || (!this.#backlog && !this.#isSending);
    await this.changes.until(isIdle);
    this.send({ kind: Kind.BYE, body: encode({ reason: "the client closes", code: hasMoved ? "moved" : undefined }) });
    await this.changes.until(isIdle);
    clearTimeout(timer);
    if (!this.#isClosed) this.#socket.linger = LINGER_MS;
    this.close();
  }

  close(): void {
    if (this.#isClosed) return;
    this.#isClosed = true;
    clearTimeout(this.#timer);
    this.#socket.close();
    this.#free.length = 0;
    this.#waiting.length = 0;
    this.#waitingBytes = 0;
    this.#allowances.close();
    this.changes.notify();
  }

  #queue(envelope: Queued): void {
    if (needsCredit(envelope.kind)) {
      this.#waiting.push(envelope);
      this.#waitingBytes += envelope.body?.length ?? 0;
    } else {
      this.#free.push(envelope);
    }
    this.#wake();
  }

  #lose(reason: string, code = "unreachable"): void {
    this.#fail(new FdnError(code, `${this.#endpoint} ${reason}`, { retryable: code === "unreachable" }));
  }

  #fail(error: FdnError): void {
    if (this.#isClosed) return;
    this.close();
    this.#settle.reject(error);
    this.#events.onLost(error);
  }

  async #run(hello: Uint8Array[]): Promise<void> {
    try {
      await undefined; // the owner learns of a bad address after the constructor has returned
      this.#socket.connect(this.#endpoint);
      await this.#socket.send(encodeBatch(1, hello));
      for await (const [frame, ...attachments] of this.#socket) {
        for (const envelope of frame ? decodeBatch(frame, attachments) : []) {
          try {
            if (!this.#isClosed) this.#take(envelope);
          } catch {
            // A body of the wrong shape is dropped without an answer.
          }
        }
      }
    } catch (error) {
      this.#lose(`cannot be used: ${(error as Error).message}`);
    }
  }

  #take(envelope: Incoming): void {
    const { kind } = envelope;
    if (kind === Kind.REFUSED) {
      const { code, reason, retry } = envelope.value() as { code: string; reason: string; retry?: boolean };
      this.#fail(new FdnError(code, reason, { retryable: retry === true }));
    } else if (!this.#welcome) {
      if (kind === Kind.WELCOME) this.#onWelcome(envelope.value() as Welcome);
    } else if (kind === Kind.BYE) {
      this.#lose(`has said goodbye: ${(envelope.value() as { reason?: string } | null)?.reason}`);
    } else if (kind === Kind.CREDIT && envelope.to === "") {
      const [epoch, messages, bytes] = envelope.value() as [number, number, number];
      if (epoch === this.epoch) this.#grant(messages, bytes);
    } else if (kind === Kind.CORE && envelope.to === "fdn.flows") {
      this.#allowances.onNotice(envelope.value());
    } else {
      this.#events.onEnvelope(this, envelope);
    }
  }

  #onWelcome(welcome: Welcome): void {
    if (welcome.epoch !== this.epoch) return;
    const [messages, bytes] = welcome.credit ?? [0, 0];
    clearTimeout(this.#timer);
    this.#welcome = welcome;
    this.#grant(messages || Number.POSITIVE_INFINITY, bytes || Number.POSITIVE_INFINITY);
    this.#settle.resolve(welcome.identity);
  }

  #grant(messages: number, bytes: number): void {
    this.#granted.messages = Math.max(this.#granted.messages, messages);
    this.#granted.bytes = Math.max(this.#granted.bytes, bytes);
    this.#wake();
  }

  #wake(): void {
    if (this.#isSending || !this.#welcome) return;
    this.#isSending = true;
    // A tick follows the pending promise callbacks, so their envelopes share a batch.
    process.nextTick(() => this.#pump());
  }

  async #pump(): Promise<void> {
    try {
      for (let queue = this.#nextQueue(); queue; queue = this.#nextQueue()) {
        const frames = this.#nextMessage(queue);
        if (frames) await this.#socket.send(frames);
      }
    } catch (error) {
      this.#lose(`takes no message: ${(error as Error).message}`);
    }
    this.#isSending = false;
    this.changes.notify();
  }

  #nextQueue(): Queued[] | undefined {
    if (this.#free.length) return this.#free;
    const hasCredit = this.#sent.messages < this.#granted.messages && this.#sent.bytes < this.#granted.bytes;
    return hasCredit && this.#waiting.length ? this.#waiting : undefined;
  }

  /** Takes one batch from the queue. Returns its frames, unless all its envelopes were dropped or have expired. */
  #nextMessage(queue: Queued[]): Uint8Array[] | undefined {
    const parts: Uint8Array[] = [];
    const attachments: Uint8Array[] = [];
    let count = 0;
    let bytes = 0;
    let taken = 0;
    for (; taken < queue.length && count < BATCH_MAX && bytes < BATCH_BYTES; taken++) {
      const envelope = queue[taken] as Queued;
      const { body, deadline } = envelope;
      if (queue === this.#waiting) this.#waitingBytes -= body?.length ?? 0;
      const leftMs = deadline === undefined ? undefined : Math.ceil(deadline - performance.now());
      if (envelope.isDropped || (leftMs !== undefined && leftMs <= 0)) continue;
      let written: Outgoing = envelope;
      if (body && this.#attaches(envelope.kind, body)) {
        written = { ...envelope, meta: new Map(envelope.meta).set(Meta.ATTACHMENTS, [0]), body: ATTACHED_BODY };
        attachments.push(body);
      }
      parts.push(...encodeEnvelope(written, leftMs ?? 0));
      envelope.isSent = true;
      count += 1;
      bytes += body?.length ?? 0;
    }
    queue.splice(0, taken);
    if (!count) return undefined;
    const frames = [encodeBatch(count, parts), ...attachments];
    if (queue === this.#waiting) {
      this.#sentAt = performance.now();
      this.#sent.messages += count;
      this.#sent.bytes += frames.reduce((sum, frame) => sum + frame.length, 0);
    }
    return frames;
  }

  #attaches(kind: number, body: Uint8Array): boolean {
    const isPayload = kind === Kind.CALL || kind === Kind.REPLY || kind === Kind.CAST || kind === Kind.EVENT;
    return isPayload && body.length >= BATCH_BYTES && this.has("attachments");
  }
}
