// The way to the cluster: one node at a time, and the next after a loss or a drain. Sections 5 and 9.3.

import { randomBytes } from "node:crypto";
import { FdnError, isTransient } from "./errors.js";
import { curvesOf, type Keys } from "./keys.js";
import type { Greeting, NodeIdentity } from "./link.js";
import type { Offer } from "./offer.js";
import { Posts } from "./posts.js";
import { type Call, type Request, Session } from "./session.js";
import { Changes, deadlineOf, type Limits, sleep, within } from "./time.js";
import { encode } from "./values.js";
import { BODY_BYTES_ASSUMED, NIL } from "./wire.js";

const PAUSE_MS = 50;
const PAUSE_MS_MAX = 2000;
const DISCOVERY_MS = 15_000;
const HANDOVER_MS = 1000; // for which new requests wait before a move
const OUTAGE_MS = 30_000; // for which an idempotent request is repeated by default

export interface ConnectionSettings {
  seeds: readonly string[];
  cluster: string;
  name: string;
  timeoutMs: number;
  discovers: boolean;
  /** Called for each round of dialling, so that the keys of new nodes count. */
  keys(): Keys | undefined;
}

export interface ConnectionEvents {
  onConnect(node: NodeIdentity): void;
  onDisconnect(error: FdnError): void;
  onWarning(error: FdnError): void;
}

export class Connection {
  readonly id: string;
  readonly timeoutMs: number;
  readonly events: ConnectionEvents;
  /** What is subscribed again at each new node. */
  readonly offers = new Set<Offer>();
  readonly posts: Posts;
  session: Session | undefined;
  /** The largest body that the latest node takes. */
  bodyBytesMax = BODY_BYTES_ASSUMED;
  readonly #settings: ConnectionSettings;
  readonly #changes = new Changes();
  readonly #closing = new AbortController();
  readonly #retiring = new Set<Session>();
  readonly #former: Greeting["former"] = new Map();
  #isHandingOver = false;
  #members: string[] = [];
  #lastFailure: FdnError | undefined;
  #discovery: NodeJS.Timeout | undefined;

  constructor(settings: ConnectionSettings, events: ConnectionEvents) {
    this.id = `${settings.keys()?.name ?? settings.name}-${randomBytes(8).toString("hex")}`;
    this.timeoutMs = settings.timeoutMs;
    this.events = events;
    this.posts = new Posts(events.onWarning);
    this.#settings = settings;
  }

  get isClosed(): boolean {
    return this.#closing.signal.aborted;
  }

  get seedCount(): number {
    return this.#settings.seeds.length;
  }

  /** Goes to the next address that answers. The seeds come first, and repeated moves visit every node. */
  async moveOn(): Promise<void> {
    const { session } = this;
    if (!session) return;
    const all = [...new Set([...this.#settings.seeds, ...this.#members])];
    const at = all.indexOf(session.endpoint);
    await this.#moveFrom(session, [...all.slice(at + 1), ...all.slice(0, at + 1)]);
  }

  /** Dials each seed once. Rejects with the most telling failure. */
  async start(): Promise<void> {
    this.#adopt(await this.#dialAny(this.#settings.seeds));
    if (this.#settings.discovers) {
      this.#discovery = setInterval(() => this.#discover(), DISCOVERY_MS).unref();
    }
  }

  async close(): Promise<void> {
    const error = new FdnError("cancelled", "the client is closed");
    const sessions = [...this.#retiring, this.session];
    this.#closing.abort(error);
    this.session = undefined;
    clearInterval(this.#discovery);
    this.#changes.notify();
    await Promise.all(sessions.map((it) => it?.leave(error)));
  }

  /** The session for new requests, unless they must wait for a move. */
  get readySession(): Session | undefined {
    return this.#isHandingOver ? undefined : this.session;
  }

  /** Resolves when a node is connected. */
  async ready(deadline: number, signal?: AbortSignal): Promise<Session> {
    while (!this.readySession) {
      if (this.isClosed) throw this.#closing.signal.reason;
      try {
        await within(
          "connecting",
          this.#changes.until(() => this.readySession || this.isClosed),
          deadline,
          signal,
        );
      } catch (error) {
        if (signal?.aborted) throw error;
        const message = `no node is connected: ${this.#lastFailure?.message}`;
        throw new FdnError("unreachable", message, { retryable: true, cause: this.#lastFailure });
      }
    }
    return this.readySession;
  }

  async open(request: Request): Promise<Call> {
    while (!this.readySession) await this.ready(request.deadline, request.signal);
    return this.readySession.open(request);
  }

  /** Sends a request once, and resolves to its answer. */
  async request(request: Request): Promise<unknown> {
    const { answer, close } = await this.open(request);
    try {
      if (request.readsStream) return await answer.whole();
      const reply = await answer.next();
      if (reply && answer.isSingle) return reply.value();
      throw new FdnError("bad_request", `${request.to} answers with a stream`, { hint: "use client.stream" });
    } finally {
      close();
    }
  }

  /**
   * Repeats a request through a failover, until `limits` end it.
   *
   * @param tryMs The time limit of one attempt.
   * @param mayRepeat Whether an error allows a further attempt. The default suits an idempotent request.
   */
  async insist(
    request: Omit<Request, "deadline">,
    limits: Limits,
    tryMs = this.timeoutMs,
    mayRepeat = isTransient,
  ): Promise<unknown> {
    const deadline = deadlineOf(limits.timeout ?? OUTAGE_MS);
    const { signal } = limits;
    for (let pauseMs = PAUSE_MS; ; pauseMs = Math.min(2 * pauseMs, PAUSE_MS_MAX / 4)) {
      try {
        return await this.request({ ...request, signal, deadline: Math.min(deadline, deadlineOf(tryMs)) });
      } catch (error) {
        if (signal?.aborted || !mayRepeat(error) || deadlineOf(pauseMs) >= deadline) throw error;
      }
      await sleep(pauseMs, signal);
    }
  }

  /** Sends an idempotent system request. One with `wait_s` is a long poll. */
  async ask<T>(to: string, fields: Record<string, unknown>, limits: Limits = {}): Promise<T> {
    const waitMs = 1000 * Number(fields.wait_s ?? 0);
    const request = { to, channel: "coordination", body: encode(fields), isPoll: waitMs > 0 } as const;
    return (await this.insist(request, limits, this.timeoutMs + waitMs)) as T;
  }

  #adopt(session: Session): void {
    this.session = session;
    if (session.failure) {
      this.#onLost(session, session.failure); // it has ended right after its WELCOME
      return;
    }
    this.bodyBytesMax = session.link("coordination").bodyBytesMax;
    for (const offer of this.offers) offer.moveTo(session);
    this.#changes.notify();
    if (this.#settings.discovers) void this.#discover();
    this.events.onConnect(session.identity);
  }

  async #discover(): Promise<void> {
    type Member = { status: string; endpoints: Record<string, string> };
    try {
      const request = { to: "fdn.node.members", channel: "coordination", body: NIL } as const;
      const members = (await this.request({ ...request, deadline: deadlineOf(this.timeoutMs) })) as Member[];
      this.#members = members.flatMap((it) => (it.status === "alive" && it.endpoints.coordination) || []);
    } catch {
      // The members that are known stay.
    }
  }

  /** Returns the seeds and members in random order, with the node at `last` at the end. */
  #candidates(last: string): string[] {
    const others = [...new Set([...this.#settings.seeds, ...this.#members])].filter((it) => it !== last);
    const start = Math.floor(Math.random() * others.length);
    return [...others.slice(start), ...others.slice(0, start), last];
  }

  async #dialAny(endpoints: readonly string[]): Promise<Session> {
    const keys = this.#settings.keys();
    const failures: FdnError[] = [];
    for (const endpoint of endpoints) {
      for (const curve of keys ? curvesOf(keys) : [undefined]) {
        if (this.isClosed) throw this.#closing.signal.reason;
        const session = new Session(
          endpoint,
          { cluster: this.#settings.cluster, id: this.id, curve, former: this.#former },
          {
            onLost: (lost, error) => this.#onLost(lost, error),
            onDraining: (draining) => this.#moveFrom(draining),
            onWarning: this.events.onWarning,
          },
        );
        try {
          return await session.dial();
        } catch (error) {
          failures.push(error as FdnError);
          if (!(error as FdnError).details.is_closed) break; // only a closed connection may mean another key
        }
      }
    }
    const message = [...new Set(failures.map((it) => it.message))].join("; ") || "no address is given";
    throw failures.find((it) => !it.retryable) ?? new FdnError("unreachable", message, { retryable: true });
  }

  #onLost(session: Session, error: FdnError): void {
    if (session !== this.session) return;
    this.session = undefined;
    this.#lastFailure = error;
    void this.#reconnect(session.endpoint);
    this.events.onDisconnect(error);
  }

  async #reconnect(lost: string): Promise<void> {
    for (let pauseMs = PAUSE_MS; !this.isClosed && !this.session; pauseMs = Math.min(2 * pauseMs, PAUSE_MS_MAX)) {
      try {
        await sleep(pauseMs * (0.5 + Math.random() / 2), this.#closing.signal);
        await this.#replace(undefined, await this.#dialAny(this.#candidates(lost)));
      } catch (error) {
        const failure = error as FdnError;
        const isNews = !failure.retryable && !this.isClosed && failure.message !== this.#lastFailure?.message;
        this.#lastFailure = failure;
        if (isNews) this.events.onWarning(failure);
      }
    }
  }

  /** Goes to another node before leaving the draining one. Without another node, the client stays until BYE. */
  async #moveFrom(draining: Session, candidates = this.#candidates(draining.endpoint)): Promise<void> {
    const own = draining.identity.endpoints.coordination;
    const others = candidates.filter((it) => it !== draining.endpoint && it !== own);
    const next = await this.#dialAny(others).catch(() => undefined);
    if (!next) return;
    if (await this.#handOver(draining)) return this.#replace(draining, next);
    await next.leave(new FdnError("cancelled", "it is not needed"));
    await sleep(HANDOVER_MS, this.#closing.signal).catch(() => {});
    if (this.session === draining) await this.#moveFrom(draining, candidates);
  }

  /** Holds new requests until the node has passed on the earlier posts. Resolves to false if a receiver is behind. */
  async #handOver(former: Session): Promise<boolean> {
    if (this.session !== former) return true;
    if (this.#isHandingOver) return false;
    this.#isHandingOver = true;
    try {
      await this.posts.handOver(former, deadlineOf(HANDOVER_MS));
      return true;
    } catch {
      return false;
    } finally {
      // The held requests go on only after `#replace` has adopted the next session.
      setImmediate(() => {
        this.#isHandingOver = false;
        this.#changes.notify();
      });
    }
  }

  async #replace(former: Session | undefined, next: Session): Promise<void> {
    if (this.isClosed || this.session !== former) return next.leave(new FdnError("cancelled", "it is not needed"));
    // `retire` waits for these pings. The end of a connection reports its unconfirmed posts.
    this.posts.confirm(deadlineOf(OUTAGE_MS)).catch(() => {});
    const retired = former?.retire();
    this.#adopt(next);
    if (former) {
      this.#retiring.add(former);
      await retired;
      this.#retiring.delete(former);
    }
  }
}
