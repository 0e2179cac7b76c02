// One connection: a DEALER for one attempt, with its handshake and its credit. Sections 3, 5, 6 and 9.2.

import { atExit, isExiting } from "./drops.js";
import { FdnError } from "./errors.js";
import { SendTimes, SILENCE_MS } from "./fence.js";
import { Allowances } from "./flows.js";
import type { Barrier } from "./handover.js";
import type { Curve } from "./keys.js";
import { Receipts } from "./receipts.js";
import type { OpenSocket, Socket } from "./socket.js";
import { Changes, endsWithin } from "./time.js";
import { afterInput, afterSilence, noteInput } from "./timers.js";
import { encode } from "./values.js";
import {
  BODY_BYTES_ASSUMED,
  type Channel,
  decodeBatch,
  encodeBatch,
  type Incoming,
  isPost,
  Kind,
  Meta,
  needsCredit,
  type Outgoing,
} from "./wire.js";

const HANDSHAKE_MS = 5000;
const LINGER_MS = 1000;
const LAST_WORDS_MS = 20; // for the messages that came before the end of a connection
const HELD_MS = 1000; // the node repeats its allowances at this interval
const YEAR_MS = 365 * 86_400_000;
const BATCH_MAX = 512;
const BATCH_BYTES = 64 * 1024; // a larger body travels as an attachment
const BACKLOG_MAX = 4096; // envelopes that wait for credit, from which senders wait
const BACKLOG_BYTES_MAX = 8 * 2 ** 20;
const FEATURES = [
  "attachments",
  "begun",
  "delivery_reports",
  "dtypes",
  "flows",
  "handled",
  "handover",
  "marks",
  "progress",
  "reports",
];
const ATTACHED_BODY = Uint8Array.of(0xd5, 3, 0, 0);
// libzmq may abort its process if a socket with heartbeats has a limit on its receive queue.
const HEARTBEATS = { heartbeatInterval: 1000, heartbeatTimeout: SILENCE_MS, receiveHighWaterMark: 0 };

let lastEpoch = 0;

export interface Greeting {
  cluster: string;
  id: string;
  name: string;
  curve: Curve | undefined;
  /** The node id and the epoch of each channel's lost connection, whose casts or events may still wait at that node. */
  former: Map<Channel, [node: string, epoch: number]>;
  /** The time until which the kernel may deliver the posts of each channel's lost connection. */
  fencedUntil: Map<Channel, number>;
  /** The first store id that a node has announced. A new cluster refuses this client's requests for stored state. */
  store: { id: string };
  /** The client's connections whose native sockets still exist. */
  links: Set<Link>;
  /** Whether the node's reports of progress extend the wait for a full receiver. */
  followsProgress: boolean;
  openSocket: OpenSocket;
}

export interface NodeIdentity {
  node: string;
  name: string;
  endpoints: Record<string, string>;
}

export interface LinkEvents {
  onEnvelope(link: Link, envelope: Incoming): void;
  onLost(error: FdnError): void;
  onLeftovers(leftovers: Leftovers, reason: string): void;
  onWarning(error: FdnError): void;
  /** Returns the barrier of a former node behind which a new message must wait. */
  barrierFor(target: string): Barrier | undefined;
}

/** The accepted posts that a connection has not delivered for certain. */
export interface Leftovers {
  unsent: Outgoing[];
  unconfirmed: number;
}

/** An envelope that has not left yet. */
export interface Queued extends Outgoing {
  deadline?: () => number;
  /** Set it to drop the envelope. */
  isDropped?: boolean;
  /** Whether it waits for the allowance of a full receiver, or behind a barrier. */
  isHeld?: boolean;
  /** Whether it is a post whose sender has gone on. */
  isAccepted?: boolean;
  onSent?(): void;
  isSent?: boolean;
}

type Welcome = {
  epoch: number;
  identity: NodeIdentity;
  credit?: [number, number];
  features?: string[];
  frame_bytes_max?: number;
  store?: string;
};

export class Link {
  /** Resolves at WELCOME. Envelopes may be queued before. */
  readonly welcomed: Promise<NodeIdentity>;
  readonly changes = new Changes();
  readonly epoch = ++lastEpoch;
  readonly #store: Greeting["store"];
  /** Whether a cast or an event was queued. */
  hasPosts = false;
  readonly channel: Channel;
  readonly #endpoint: string;
  readonly #events: LinkEvents;
  readonly #socket: Socket;
  readonly #free: Queued[] = [];
  readonly #waiting: Queued[] = []; // for credit
  readonly #allowances: Allowances<Queued>;
  readonly #receipts = new Receipts((envelope) => this.#queue(envelope));
  readonly #former: Greeting["former"];
  readonly #followsProgress: boolean;
  readonly #atWelcome: (() => void)[] = [];
  readonly #sendTimes = new SendTimes();
  readonly #cancelHandshake = afterSilence(HANDSHAKE_MS, () => this.#lose("has not answered HELLO"));
  #fence: NodeJS.Timeout | undefined;
  #settle!: { resolve(identity: NodeIdentity): void; reject(error: FdnError): void };
  #welcome: Welcome | undefined;
  #granted = { messages: 0, bytes: 0 };
  #sent = { messages: 0, bytes: 0 };
  #waitingBytes = 0;
  #lastItem: Queued | undefined; // of any stream
  /** How far the node knows of the lost connection in `#former`. */
  #naming: "due" | "asked" | undefined;
  #isDisconnected = false;
  #isSending = false;
  #isClosed = false;
  #isFreed = false;
  #lingerMs = 0;

  /** With `namesFormerLater`, a lost connection's messages are delivered until a newer message would overtake them. */
  constructor(endpoint: string, channel: Channel, greeting: Greeting, namesFormerLater: boolean, events: LinkEvents) {
    const { cluster, id, name, curve } = greeting;
    const former = namesFormerLater ? undefined : greeting.former.get(channel);
    this.#endpoint = endpoint;
    this.#events = events;
    this.#former = greeting.former;
    this.#followsProgress = greeting.followsProgress;
    this.#naming = namesFormerLater ? "due" : undefined;
    this.channel = channel;
    this.#allowances = new Allowances(
      channel === "events",
      (envelope) => this.#pass(envelope),
      (target) => events.barrierFor(target) !== undefined,
    );
    this.welcomed = new Promise((resolve, reject) => {
      this.#settle = { resolve, reject };
    });
    this.welcomed.then(
      () => former && this.#former.delete(channel),
      () => {}, // `onLost` tells it too
    );
    const options = {
      reconnectInterval: 2 ** 31 - 1,
      sendHighWaterMark: 0,
      linger: 0,
      tcpMaxRetransmitTimeout: SILENCE_MS, // or the kernel delivers old posts after a cut
      ipv6: endpoint.includes("["),
      ...(channel === "coordination" && HEARTBEATS),
      ...curve,
    };
    const onExit = () => {
      this.close("the process has exited without close()");
      this.#socket.close(this.#lingerMs); // also if it is closed, and not yet freed
    };
    this.#socket = greeting.openSocket(endpoint, options, {
      onFrames: (frames) => void this.#onFrames(frames),
      onDenied: () => this.#lose("does not admit this key", "denied"),
      onDisconnect: () => this.#onDisconnect(),
      onError: (message) => this.#lose(`cannot be used: ${message}`),
      onFreed: () => {
        atExit.delete(onExit);
        greeting.links.delete(this);
        this.#isFreed = true;
        this.changes.notify();
      },
    });
    atExit.add(onExit);
    greeting.links.add(this);
    const identity = { node: id, name, tags: { language: "typescript" } };
    const store = greeting.store.id;
    this.#store = greeting.store;
    const hello = { versions: [1, 1], cluster, identity, channel, epoch: this.epoch, role: "client" };
    const body = encode({ ...hello, features: FEATURES, ...(former && { former }), ...(store && { store }) });
    this.#socket
      .send([encodeBatch([[{ kind: Kind.HELLO, body }, 0]])])
      .catch((error) => this.#lose(`takes no message: ${error.message}`));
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

  /** The last time at which the node has given credit, taken a message, or confirmed one. */
  get progressAt(): number {
    return this.#fence ? performance.now() : this.#receipts.progressAt;
  }

  /** Returns the last time at which the queue of an unsent envelope has moved. */
  progressOf(envelope: Queued): number {
    if (!envelope.isHeld) return this.progressAt;
    return this.#events.barrierFor(envelope.to ?? "")?.progressAt ?? this.#allowances.progressAt(envelope);
  }

  get heldTargets(): string[] {
    return [...new Set(this.#allowances.held.map((it) => it.to ?? ""))];
  }

  /** Whether the node has every post, answer and UNSUBSCRIBE, or can get none any more. */
  get isConfirmed(): boolean {
    return this.#isClosed || this.#receipts.isComplete;
  }

  get isClosed(): boolean {
    return this.#isClosed;
  }

  /** The time until which the kernel may deliver posts, if the node is given up for its silence now. */
  get retransmitsUntil(): number {
    return this.#isDisconnected || !this.#receipts.hasUnconfirmedPosts
      ? 0
      : this.#sendTimes.givenUpAt(performance.now());
  }

  /** Calls `onMissing` if the node lacks a feature, before a queued envelope can leave. */
  require(feature: string, onMissing: () => void): void {
    if (!this.#welcome) this.#atWelcome.push(() => this.require(feature, onMissing));
    else if (!this.#welcome.features?.includes(feature)) onMissing();
  }

  /** Keeps calls, casts and events in their queue until a time. */
  fenceUntil(time: number): void {
    if (time <= performance.now()) return;
    this.#fence = setTimeout(() => {
      this.#fence = undefined;
      this.#wake();
    }, time - performance.now());
  }

  send(envelope: Queued): void {
    if (this.#isClosed) return;
    const { kind } = envelope;
    this.hasPosts ||= isPost(envelope);
    if (kind === Kind.ITEM || kind === Kind.END) this.#lastItem = envelope;
    if (isPost(envelope) || (kind === Kind.CALL && this.channel === "data")) this.#allowances.admit(envelope);
    else this.#queue(envelope);
  }

  /** Pings behind the queued envelopes. Resolves to the reply, or to undefined if the connection ends. */
  async ping(body?: Uint8Array): Promise<unknown> {
    return this.#isClosed ? undefined : this.#receipts.ping(body);
  }

  /** Returns whether a slow network may still carry sent bytes, and asks the node to report their arrival. */
  isInTransit(): boolean {
    return !this.#isClosed && this.#receipts.isInTransit(this.epoch);
  }

  /** Notes that the node has sent a message that precedes the reply to a ping. */
  onProgress(): void {
    this.#receipts.progressAt = performance.now();
  }

  readmit(): void {
    this.#allowances.readmit();
  }

  /** Resolves when no message is held any more, or after one interval of the node's allowances. */
  async heldHasMoved(): Promise<void> {
    const endsAt = performance.now() + HELD_MS;
    await endsWithin(
      this.changes.until(() => !this.heldTargets.length || performance.now() > endsAt),
      HELD_MS,
    );
  }

  /** Calls `send` when no envelope can overtake the items that wait for credit now. */
  async afterItems(send: () => void): Promise<void> {
    const last = this.#lastItem;
    if (last && !last.isSent) await this.changes.until(() => last.isSent || this.#isClosed);
    send();
  }

  /** Sends an envelope ahead of those that wait for credit, and resolves when the socket has it. */
  async sendNow(envelope: Queued): Promise<void> {
    this.send(envelope);
    await this.changes.until(() => this.#isClosed || (envelope.isSent && !this.#isSending));
  }

  /** Says BYE, and closes. With `hasMoved`, the node drops what it has not passed on. */
  async leave(hasMoved: boolean): Promise<void> {
    const reason = `${this.#endpoint} has made no progress before the client left`;
    const cancelTimer = afterSilence(LINGER_MS, () => this.close(reason));
    this.#reportLeftovers(reason);
    const body = encode({ reason: "the client closes", code: hasMoved ? "moved" : undefined });
    await this.sendNow({ kind: Kind.BYE, body });
    cancelTimer();
    this.#lingerMs = LINGER_MS;
    this.close(reason);
  }

  close(reason = `the connection to ${this.#endpoint} ended`): void {
    if (this.#isClosed) return;
    this.#isClosed = true;
    this.#cancelHandshake();
    clearTimeout(this.#fence);
    this.#socket.close(this.#lingerMs);
    this.#free.length = 0;
    this.#reportLeftovers(reason);
    this.changes.notify();
  }

  /** Closes, and resolves when the native sockets are gone. */
  async destroy(error: FdnError): Promise<void> {
    this.#fail(error);
    const freed = this.changes.until(() => this.#isFreed);
    await endsWithin(freed, 2 * LINGER_MS);
  }

  /** Empties the queues. Every end of a connection passes here. */
  #reportLeftovers(reason: string): void {
    const queued = [...this.#waiting.splice(0), ...this.#allowances.held];
    const unsent = queued.filter((it) => isPost(it) && !it.isDropped && (it.isAccepted || isExiting));
    this.#waitingBytes = 0;
    this.#allowances.close();
    this.#events.onLeftovers({ unsent, unconfirmed: this.#receipts.close() }, reason);
  }

  #pass(envelope: Queued): void {
    if (this.#naming === "due") {
      this.#naming = "asked";
      this.#queue({ kind: Kind.CORE, to: "fdn.moved", body: encode(this.#former.get(this.channel)) });
    }
    this.#queue(envelope);
  }

  #onFormerNamed(dropped: unknown): void {
    this.#naming = undefined;
    this.#former.delete(this.channel);
    this.#wake();
    if (!dropped) return;
    const message = `the former node has discarded ${dropped} casts or events, which newer messages would overtake`;
    this.#events.onWarning(new FdnError("unreachable", message));
  }

  #queue(envelope: Queued): void {
    this.#receipts.onQueued(envelope);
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

  #onDisconnect(): void {
    this.#isDisconnected = true;
    if (this.#isClosed) return;
    const message = `the connection to ${this.#endpoint} has ended`;
    const closed = new FdnError("unreachable", message, { retryable: true, details: { is_closed: true } });
    afterInput(LAST_WORDS_MS, () => this.#fail(closed));
  }

  #onFrames([frame, ...attachments]: Buffer[]): void {
    noteInput();
    for (const envelope of frame ? decodeBatch(frame, attachments) : []) {
      try {
        if (!this.#isClosed) this.#take(envelope);
      } catch {
        // A body of the wrong shape is dropped without an answer.
      }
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
    } else if (kind === Kind.CORE && envelope.to === "fdn.store") {
      this.#store.id ||= String(envelope.value());
    } else if (kind === Kind.CORE && envelope.to === "fdn.flows") {
      this.#allowances.onNotice(envelope.value());
    } else if (kind === Kind.CORE && envelope.to === "fdn.progress") {
      if (this.#followsProgress) this.#allowances.onReports(Object(envelope.value()));
    } else if (kind === Kind.CORE && envelope.to === "fdn.moved") {
      this.#onFormerNamed(envelope.value());
    } else if (!this.#receipts.take(envelope)) {
      this.#events.onEnvelope(this, envelope);
    }
  }

  #onWelcome(welcome: Welcome): void {
    if (welcome.epoch !== this.epoch) return;
    if (!welcome.features?.includes("handover")) {
      const message = `the node at ${this.#endpoint} is too old: this client needs fdn 0.6.0 or later`;
      const hint = "upgrade the node, or use a client of the node's version";
      this.#fail(new FdnError("version_mismatch", message, { hint, retryable: false }));
      return;
    }
    this.#store.id ||= welcome.store ?? "";
    const [messages, bytes] = welcome.credit ?? [0, 0];
    this.#cancelHandshake();
    this.#welcome = welcome;
    for (const check of this.#atWelcome.splice(0)) check();
    this.#grant(messages || Number.POSITIVE_INFINITY, bytes || Number.POSITIVE_INFINITY);
    this.#settle.resolve(welcome.identity);
  }

  #grant(messages: number, bytes: number): void {
    if (messages > this.#granted.messages) this.onProgress();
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
    return hasCredit && this.#waiting.length && this.#naming !== "asked" && !this.#fence ? this.#waiting : undefined;
  }

  /** Takes one batch from the queue. Returns its frames, unless all its envelopes were dropped or have expired. */
  #nextMessage(queue: Queued[]): Uint8Array[] | undefined {
    const batch: [Outgoing, number][] = [];
    const attachments: Uint8Array[] = [];
    const now = performance.now();
    let bytes = 0;
    let taken = 0;
    for (; taken < queue.length && batch.length < BATCH_MAX && bytes < BATCH_BYTES; taken++) {
      const envelope = queue[taken] as Queued;
      const { body, deadline } = envelope;
      if (queue === this.#waiting) this.#waitingBytes -= body?.length ?? 0;
      const leftMs = deadline === undefined ? undefined : Math.min(Math.ceil(deadline() - now), YEAR_MS);
      if (envelope.isDropped || (leftMs !== undefined && leftMs <= 0)) continue;
      let written: Outgoing = envelope;
      if (body && this.#attaches(envelope.kind, body)) {
        written = { ...envelope, meta: new Map(envelope.meta).set(Meta.ATTACHMENTS, [0]), body: ATTACHED_BODY };
        attachments.push(body);
      }
      batch.push([written, leftMs ?? 0]);
      envelope.isSent = true;
      this.#receipts.onSent(envelope);
      bytes += body?.length ?? 0;
    }
    queue.splice(0, taken);
    if (!batch.length) return undefined;
    const frames = [encodeBatch(batch), ...attachments];
    if (queue === this.#waiting) {
      if (this.hasPosts) this.#sendTimes.note(now);
      this.#sent.messages += batch.length;
      this.#sent.bytes += frames.reduce((sum, frame) => sum + frame.length, 0);
    }
    return frames;
  }

  #attaches(kind: number, body: Uint8Array): boolean {
    const isPayload = kind === Kind.CALL || kind === Kind.REPLY || kind === Kind.CAST || kind === Kind.EVENT;
    return isPayload && body.length >= BATCH_BYTES && this.channel !== "coordination";
  }
}
