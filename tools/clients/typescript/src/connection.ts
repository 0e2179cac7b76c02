// The way to the cluster: one node at a time, and the next after a loss or a drain. Sections 5, 6.4 and 9.3.

import { randomBytes } from "node:crypto";
import { isMainThread } from "node:worker_threads";
import { atExit } from "./drops.js";
import { FdnError, isTransient } from "./errors.js";
import type { Barrier } from "./handover.js";
import { curvesOf, type Keys } from "./keys.js";
import type { Greeting, NodeIdentity } from "./link.js";
import type { Offer } from "./offer.js";
import { Posts } from "./posts.js";
import { Relay } from "./relay.js";
import { type Call, type Request, Session } from "./session.js";
import { openSocket } from "./socket.js";
import { Changes, deadlineOf, endsWithin, type Limits, sleep, within } from "./time.js";
import { encode } from "./values.js";
import { Wedge } from "./wedge.js";
import { BODY_BYTES_ASSUMED, type Channel, NIL } from "./wire.js";
import { Writes } from "./writes.js";

const PAUSE_MS = 50;
const PAUSE_MS_MAX = 2000;
const RESTART_PAUSE_MS_MAX = 100; // while a node that has stopped in good order is expected back
const RECEIVERS_RETURN_MS = 500; // for which messages wait at a restarted node, while its other clients return
const DISCOVERY_MS = 15_000;
const HANDOVER_MS = 1000; // for which new requests wait before a move from a node that does not drain
const STOPPING_PAUSE_MS = 200; // after a refusal by the only node, which stops
const WEDGED_POLL_MS = 1000; // between two requests for the members, while the node is wedged
const NAME_CHARACTERS_MAX = 64;
const OUTAGE_MS = 30_000; // for which an idempotent request is repeated by default

interface Member {
  me?: boolean;
  status: string;
  state: string;
  lag_ms?: number;
  endpoints: Record<string, string>;
}

const isWedgedSelf = ({ me, state }: Member): boolean => me === true && state === "wedged";

export interface ConnectionSettings {
  seeds: readonly string[];
  cluster: string;
  name: string | undefined;
  timeoutMs: number;
  isTimeoutDefault: boolean;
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
  readonly name: string;
  readonly timeoutMs: number;
  readonly events: ConnectionEvents;
  /** What is subscribed again at each new node. */
  readonly offers = new Set<Offer>();
  /** The offers that may hold messages, also after they have stopped. */
  readonly backlogs = new Set<Offer>();
  readonly posts: Posts;
  readonly writes = new Writes(this);
  session: Session | undefined;
  /** The largest body that the latest node takes. */
  bodyBytesMax = BODY_BYTES_ASSUMED;
  readonly #settings: ConnectionSettings;
  readonly #changes = new Changes();
  readonly #closing = new AbortController();
  readonly #retiring = new Set<Session>();
  readonly #greeting: Omit<Greeting, "curve">;
  #relay: Relay | undefined;
  #isHandingOver = false;
  #members: string[] = [];
  #unusableMembers: string[] = []; // those that drain, or are wedged
  #wedged: Session | undefined;
  #dialling: Promise<unknown> = Promise.resolve();
  #lastFailure: FdnError | undefined;
  #discovery: NodeJS.Timeout | undefined;

  constructor(settings: ConnectionSettings, events: ConnectionEvents) {
    this.id = `${settings.keys()?.name ?? settings.name ?? "node"}-${randomBytes(8).toString("hex")}`;
    // The spaces tell the node's metrics that the program has given no name.
    const given = `${settings.name ?? ""}`.replace(/[^\w.-]/gu, "_").slice(0, NAME_CHARACTERS_MAX);
    this.name = given || `client pid ${process.pid}`;
    this.timeoutMs = settings.timeoutMs;
    this.events = events;
    this.posts = new Posts(events.onWarning);
    this.#settings = settings;
    this.#greeting = {
      cluster: settings.cluster,
      id: this.id,
      name: this.name,
      former: new Map(),
      fencedUntil: new Map(),
      store: { id: "" },
      links: new Set(),
      followsProgress: settings.isTimeoutDefault,
      openSocket: (...call) => (this.#relay?.open ?? openSocket)(...call),
    };
  }

  get isClosed(): boolean {
    return this.#closing.signal.aborted;
  }

  /** The sessions at the former nodes, oldest first, and the present one. */
  get sessions(): Session[] {
    return this.session ? [...this.#retiring, this.session] : [...this.#retiring];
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
    if (!isMainThread) this.#relay = await Relay.start();
    try {
      this.#adopt(await this.#dialAny(this.#settings.seeds));
    } catch (error) {
      await this.#freeSockets(error as FdnError);
      throw error;
    }
    atExit.add(this.#onExit);
    if (this.#settings.discovers) {
      this.#discovery = setInterval(() => this.#discover(), DISCOVERY_MS).unref();
    }
  }

  /** Resolves to whether the nodes have confirmed all earlier messages before they have stalled for the timeout. */
  async confirm(): Promise<boolean> {
    return (await Promise.all(this.sessions.map((it) => it.confirm(this.timeoutMs)))).every(Boolean);
  }

  /** Resolves when the nodes have all accepted posts. Rejects if some were refused, or may be lost. */
  async flush(deadline: number, signal?: AbortSignal): Promise<void> {
    const links = this.sessions.flatMap((it) => it.links).filter((it) => it.hasPosts && !it.isConfirmed);
    try {
      // With "casts", the node first waits for the members to refuse the casts that do not fit.
      const pings = links.map((it) => it.ping(it.channel === "data" ? encode("casts") : undefined));
      if (links.length) await within("the flush", Promise.all(pings), deadline, signal);
    } finally {
      this.posts.throwLoss();
    }
  }

  async close(): Promise<void> {
    const error = new FdnError("cancelled", "the client is closed");
    const { sessions } = this;
    this.#closing.abort(error);
    this.session = undefined;
    clearInterval(this.#discovery);
    this.#changes.notify();
    await Promise.all(sessions.map((it) => it.leave(error)));
    await this.#freeSockets(error);
    await new Promise(setImmediate); // subscriptions without a loop count their events
    this.posts.drops.flush();
    await new Promise(setImmediate); // the warnings are out before the program can exit
    if (!this.backlogs.size) atExit.delete(this.#onExit);
  }

  async #freeSockets(error: FdnError): Promise<void> {
    await Promise.all([...this.#greeting.links].map((it) => it.destroy(error)));
    await this.#relay?.stop();
    this.#relay = undefined;
  }

  readonly #onExit = (): void => {
    for (const offer of this.backlogs) offer.abandon("the process has exited");
  };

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

  /** Resolves to the answer of a request, which runs at most once. A call waits for the restart of the only node. */
  async request(request: Request): Promise<unknown> {
    const { answer, close } = this.readySession?.open(request) ?? (await this.open(request));
    try {
      if (request.readsStream) return await answer.whole();
      const reply = await answer.next();
      if (reply && answer.isSingle) return reply.value();
      throw new FdnError("bad_request", `${request.to} answers with a stream`, { hint: "use client.stream" });
    } catch (error) {
      const { retryable, details } = error as FdnError;
      const isRestarting = retryable && details.stopping && request.channel === "data";
      if (!isRestarting || deadlineOf(STOPPING_PAUSE_MS) >= request.deadline) throw error;
    } finally {
      close();
    }
    await sleep(STOPPING_PAUSE_MS, request.signal);
    return this.request(request);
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
    if (this.#retiring.values().some((it) => it.hasCalls)) this.#offerToCalls(session);
    this.#changes.notify();
    if (this.#settings.discovers) void this.#discover();
    this.events.onConnect(session.identity);
  }

  /** Names a session to the former nodes, whose open calls then move to it: section 6.5. */
  #offerToCalls(next: Session): void {
    const name = () => {
      if (next === this.session) for (const former of this.#retiring) former.nameNext(next);
    };
    next.link("data").welcomed.then(name, () => {});
  }

  async #discover(): Promise<void> {
    const { session } = this;
    if ((await this.#listMembers())?.some(isWedgedSelf) && session) void this.#onWedged(session);
  }

  /** Resolves to undefined if the node does not answer. The members that are known then stay. */
  async #listMembers(): Promise<Member[] | undefined> {
    try {
      const request = { to: "fdn.node.members", channel: "coordination", body: NIL } as const;
      const members = (await this.request({ ...request, deadline: deadlineOf(this.timeoutMs) })) as Member[];
      const endpoints = (isChosen: (member: Member) => boolean) =>
        members.flatMap((it) => (isChosen(it) && it.endpoints.coordination) || []);
      if (this.#settings.discovers) this.#members = endpoints((it) => it.status === "alive");
      this.#unusableMembers = endpoints((it) => it.state === "draining" || it.state === "wedged");
      return members;
    } catch {
      return undefined;
    }
  }

  /** Follows a wedged node until it recovers, or the client has left it. */
  async #onWedged(session: Session): Promise<void> {
    if (session !== this.session || session === this.#wedged) return;
    this.#wedged = session;
    for (let wedge: Wedge | undefined; session === this.session;) {
      const members = await this.#listMembers();
      const self = members?.find(isWedgedSelf);
      if (members && !self) break;
      if (self) wedge ??= new Wedge(session, self.lag_ms ?? 0);
      const hasRefuge = members?.some((it) => it.status === "alive" && it.state === "serving");
      const step = wedge?.decide() ?? "stay";
      if (hasRefuge && step !== "stay") await this.#inTurn(() => this.#leaveWedged(session, step));
      await sleep(WEDGED_POLL_MS, this.#closing.signal).catch(() => {});
    }
    if (this.#wedged === session) this.#wedged = undefined;
  }

  async #leaveWedged(wedged: Session, step: "move" | "abandon"): Promise<void> {
    const next = wedged === this.session && (await this.#dialUsable(wedged));
    if (!next) return;
    if (wedged === this.session && step === "move" && wedged.hasBacklogs) {
      // The program has posted or subscribed meanwhile, so the next decision waits for a recovery.
      return next.leave(new FdnError("cancelled", "it is not needed"));
    }
    if (wedged === this.session && step === "abandon") {
      const error = new FdnError("unreachable", `${wedged.endpoint} is wedged`, { retryable: true });
      this.session = undefined;
      void wedged.abandon(error);
      this.events.onDisconnect(error);
    }
    await this.#replace(wedged, next);
  }

  /** Resolves to a session at another node that serves, or to undefined. */
  #dialUsable(former: Session): Promise<Session | undefined> {
    const others = this.#candidates(former.endpoint).filter((it) => !this.#unusableMembers.includes(it));
    return this.#dialAny(others).catch(() => undefined);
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
      // A second HELLO would end the session there.
      if (this.sessions.some((it) => it.isAt(endpoint))) continue;
      for (const curve of keys ? curvesOf(keys) : [undefined]) {
        if (this.isClosed) throw this.#closing.signal.reason;
        const session = new Session(
          endpoint,
          { ...this.#greeting, curve },
          {
            onLost: (lost, error) => this.#onLost(lost, error),
            onDraining: (draining, isStopping) => this.#onDraining(draining, isStopping),
            onWedged: (wedged) => void this.#onWedged(wedged),
            onRefusedPost: (error) => this.posts.onRefused(error),
            onLeftovers: (leftovers, reason) => this.posts.onLeftovers(leftovers, reason),
            barrierFor: (later, channel, target) => this.#barrierFor(later, channel, target),
            onBarrierChange: () => this.#readmit(),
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
    const message = [...new Set(failures.map((it) => it.message))].join("; ") || "no other address is known";
    const hint = keys ? "" : "check that a node runs there; if the cluster has keys, pass keyFile or set FDN_KEY_FILE";
    throw failures.find((it) => !it.retryable) ?? new FdnError("unreachable", message, { retryable: true, hint });
  }

  #onLost(session: Session, error: FdnError): void {
    if (session !== this.session) return;
    this.session = undefined;
    this.#lastFailure = error;
    void this.#reconnect(session.endpoint);
    this.events.onDisconnect(error);
  }

  /** Runs one round of dialling at a time, because two rounds might reach the same node. */
  #inTurn<T>(dial: () => Promise<T>): Promise<T> {
    const turn = this.#dialling.then(dial);
    this.#dialling = turn.catch(() => {});
    return turn;
  }

  async #reconnect(lost: string, isRestart = false): Promise<void> {
    const hurriesUntil = isRestart ? deadlineOf(OUTAGE_MS) : 0;
    let previous = "";
    let hasWaited = false;
    for (let pauseMs = isRestart ? 0 : PAUSE_MS; !this.isClosed && !this.session;) {
      try {
        await sleep(pauseMs * (0.5 + Math.random() / 2), this.#closing.signal);
        await this.#inTurn(async () => {
          if (this.session) return;
          const next = await this.#dialAny(this.#candidates(lost));
          if (isRestart && hasWaited) next.pausedUntil = deadlineOf(RECEIVERS_RETURN_MS);
          await this.#replace(undefined, next);
        });
      } catch (error) {
        const failure = error as FdnError;
        const isNews = !failure.retryable && !this.isClosed && failure.message !== previous;
        previous = failure.message;
        hasWaited = true;
        this.#lastFailure = failure;
        if (isNews) this.events.onWarning(failure);
      }
      const pauseMsMax = performance.now() < hurriesUntil ? RESTART_PAUSE_MS_MAX : PAUSE_MS_MAX;
      pauseMs = Math.min(2 * pauseMs || PAUSE_MS, pauseMsMax);
    }
  }

  #onDraining(draining: Session, isStopping: boolean): void {
    if (draining !== this.session) return;
    if (!isStopping) void this.#moveEarly(draining);
    else {
      this.#lastFailure = new FdnError("unreachable", `${draining.endpoint} stops`, { retryable: true });
      void this.#retire(draining, true);
      void this.#reconnect(draining.endpoint, true);
    }
  }

  /** Moves from a draining node, if another node answers. */
  async #moveEarly(draining: Session): Promise<void> {
    if (this.#settings.discovers) await this.#discover();
    await this.#inTurn(async () => {
      if (draining !== this.session) return;
      const next = await this.#dialUsable(draining);
      if (next && draining === this.session) void this.#retire(draining, true);
      if (next) await this.#replace(undefined, next);
    });
  }

  /** Goes to another node, and breaks with the present one at once. Without another node, the client stays. */
  async #moveFrom(former: Session, candidates: readonly string[]): Promise<void> {
    const mustWait = await this.#inTurn(async () => {
      const next = former === this.session && (await this.#dialAny(candidates).catch(() => undefined));
      if (!next) return false;
      const mayMove = await this.#handOver(former);
      if (mayMove) await this.#replace(former, next);
      else await next.leave(new FdnError("cancelled", "it is not needed"));
      return !mayMove;
    });
    if (!mustWait) return;
    await sleep(HANDOVER_MS, this.#closing.signal).catch(() => {});
    await this.#moveFrom(former, candidates);
  }

  /** Holds new requests until the node has passed on the earlier posts. Resolves to false if a receiver is behind. */
  async #handOver(former: Session): Promise<boolean> {
    if (this.session !== former) return true;
    this.#isHandingOver = true;
    try {
      const links = former.links.filter((it) => it.hasPosts);
      return await endsWithin(Promise.all(links.map((it) => it.ping(encode(true)))), HANDOVER_MS);
    } finally {
      // The held requests go on only after `#replace` has adopted the next session.
      setImmediate(() => {
        this.#isHandingOver = false;
        this.#changes.notify();
      });
    }
  }

  async #replace(former: Session | undefined, next: Session): Promise<void> {
    const isNeeded = !this.isClosed && (!this.session || this.session === former);
    if (!isNeeded) return next.leave(new FdnError("cancelled", "it is not needed"));
    if (this.session) void this.#retire(this.session, false);
    this.#adopt(next);
  }

  /** Takes the present session out of use, and keeps it until its work has ended. */
  async #retire(former: Session, handsOver: boolean): Promise<void> {
    this.session = undefined;
    this.#retiring.add(former);
    former.isHandingOver = handsOver;
    await former.retire();
    this.#retiring.delete(former);
    if (!this.session && !this.isClosed && this.#lastFailure) this.events.onDisconnect(this.#lastFailure);
  }

  #barrierFor(later: Session, channel: Channel, target: string): Barrier | undefined {
    for (const former of this.#retiring) {
      if (former === later) break;
      const barrier = former.barriers.get(channel);
      if (barrier?.blocks(target)) return barrier;
    }
    return undefined;
  }

  #readmit(): void {
    for (const link of this.sessions.flatMap((it) => it.links)) link.readmit();
  }
}
