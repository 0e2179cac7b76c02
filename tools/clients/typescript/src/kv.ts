// The key-value store: sections 4.4, 4.17 and 9.1.

import type { Connection } from "./connection.js";
import { FdnError } from "./errors.js";
import type { Lock } from "./locks.js";
import { checkOptions, LIMITS } from "./options.js";
import { type Duration, deadlineOf, type Limits, seconds, within } from "./time.js";
import { encode } from "./values.js";

const POLL_S = 20;
/** The highest `ttl_s` of the wire, which makes a key permanent. */
const PERMANENT_S = 1e10;
const FOREVER = Number.POSITIVE_INFINITY;

export interface Row {
  key: string;
  value: Uint8Array;
  /** The value, read as UTF-8. */
  text: string;
  /** The revision of the last change. */
  modified: number;
  /** The number of changes since the key was created. */
  version: number;
}

export interface Change {
  key: string;
  revision: number;
  /** The row after the change, or undefined after a deletion. */
  now: Row | undefined;
  before: Row | undefined;
}

export interface WriteOptions extends Limits {
  /** Fail with `conflict` unless the key has this `version`. A missing key has version 0. */
  ifVersion?: number;
  /** Fail with `conflict` unless this lock is still held. */
  lock?: Lock;
  /** The time after which the key is deleted, or `Infinity`. Without it, `put` ends an expiry, and `add` keeps it. */
  ttl?: Duration;
}

export interface WatchOptions {
  /** Watch all keys that begin with `key`. */
  prefix?: boolean;
  /** The first revision wanted. The default is the next one after the call of `watch`. */
  since?: number;
  signal?: AbortSignal;
}

type WireRow = Omit<Row, "text">;
type WireChange = { key: string; revision: number; now: WireRow | null; before: WireRow | null };
type Poll = { changes: WireChange[]; next: number; compacted: number; skip?: number; nonces?: [Nonce, Nonce] };
/** Identifies the history up to a revision. It is 0 if unknown, and -1 if the store has not reached the revision. */
type Nonce = number | bigint;
/** The next revision of a watch, with the nonce of the revision before it. */
type Position = { next: number; nonce?: Nonce };

function positionAfter({ next, nonces: [, nonce] = [0, 0] }: Poll, former?: Position): Position {
  if (nonce > 0) return { next, nonce };
  return next === former?.next ? former : { next };
}

const replacedError = (key: string) =>
  new FdnError("conflict", `another store has replaced the store of ${key}`, { hint: "read the key, and watch again" });

const rowOf = (row: WireRow): Row => ({ ...row, text: Buffer.from(row.value).toString() });

/** Linearizable keys. A write is repeated through a failover, and takes effect once. */
export class Kv {
  readonly #connection: Connection;
  /** The watches' requests for their first revisions, which no later read or write may overtake. */
  readonly #starts = new Set<Promise<unknown>>();

  constructor(connection: Connection) {
    this.#connection = connection;
  }

  async get(key: string, limits?: Limits): Promise<Row | undefined> {
    return (await this.#read({ key }, limits)).rows.map(rowOf)[0];
  }

  /** Yields the rows whose keys begin with `prefix`, in order. */
  async *list(prefix: string, limits?: Limits): AsyncGenerator<Row> {
    for (let start = "", isCut = true; isCut;) {
      const fields = { key: prefix, prefix: true, start };
      const { rows, count } = await this.#read(fields, limits);
      yield* rows.map(rowOf);
      isCut = rows.length > 0 && rows.length < count;
      start = `${rows.at(-1)?.key}\0`;
    }
  }

  async put(key: string, value: string | Uint8Array, options: WriteOptions = {}): Promise<void> {
    await this.#write({ op: "put", key, value }, options);
  }

  /** Adds to a decimal counter, and resolves to its new value. */
  async add(key: string, amount = 1, options: WriteOptions = {}): Promise<number> {
    return Number((await this.#write({ op: "add", key, amount }, options))[0]?.text);
  }

  /** Resolves to whether the key existed. */
  async delete(key: string, options: WriteOptions = {}): Promise<boolean> {
    return (await this.#write({ op: "delete", key }, options)).length > 0;
  }

  /** Yields each change after this call, until the client closes. Rejects with `conflict` if the store has forgotten some. */
  watch(key: string, options: WatchOptions = {}): AsyncGenerator<Change> {
    const start = this.#start(key, options);
    const settled: Promise<unknown> = start.catch(() => {}).finally(() => this.#starts.delete(settled));
    this.#starts.add(settled);
    this.#connection.writes.holdUntil(settled);
    return this.#changes(key, options, start);
  }

  /** Resolves to the position at which a watch begins. */
  async #start(key: string, options: WatchOptions): Promise<Position> {
    checkOptions(options, ["prefix", "since", "signal"]);
    const { prefix = false, since, signal } = options;
    return since ? { next: since } : positionAfter(await this.#poll({ key, prefix, since: 0, wait_s: 0 }, signal));
  }

  #poll(fields: Record<string, unknown>, signal: AbortSignal | undefined): Promise<Poll> {
    return this.#connection.ask("fdn.kv.watch", fields, { signal, timeout: FOREVER });
  }

  async *#changes(key: string, options: WatchOptions, start: Promise<Position>): AsyncGenerator<Change> {
    const { prefix = false, signal } = options;
    const wasOpen = !this.#connection.isClosed;
    let page: { skip?: number } = {}; // of a revision that exceeds one message
    for (let position: Position | undefined; ;) {
      let answer: Poll;
      try {
        position ??= await start;
        answer = await this.#poll(
          { key, prefix, since: position.next, wait_s: position.next && POLL_S, ...page },
          signal,
        );
      } catch (error) {
        if (wasOpen && this.#connection.isClosed && !signal?.aborted) return;
        if (error instanceof FdnError && error.details.reason === "replaced") throw replacedError(key);
        if ("skip" in page || !(error instanceof FdnError && error.details.reason === "too_large")) throw error;
        page = { skip: 0 };
        continue;
      }
      page = answer.skip ? { skip: answer.skip } : {};
      const [nonce] = answer.nonces ?? [];
      if (nonce && position.nonce && nonce !== position.nonce) throw replacedError(key);
      if (answer.compacted) {
        throw new FdnError("conflict", `the changes of ${key} since revision ${position.next} are forgotten`, {
          hint: "read the key, and watch again",
        });
      }
      for (const { now, before, ...change } of answer.changes) {
        yield { ...change, now: now ? rowOf(now) : undefined, before: before ? rowOf(before) : undefined };
      }
      position = positionAfter(answer, position);
    }
  }

  async #read(fields: Record<string, unknown>, limits: Limits = {}): Promise<{ rows: WireRow[]; count: number }> {
    if (!this.#starts.size) return this.#connection.ask("fdn.kv.get", fields, limits);
    const { timeout = "30s", signal } = limits;
    const deadline = deadlineOf(timeout);
    await within("fdn.kv.get", Promise.all(this.#starts), deadline, signal).catch((error) =>
      this.#failHeld(error, signal),
    );
    return this.#connection.ask("fdn.kv.get", fields, { timeout: Math.max(0, deadline - performance.now()), signal });
  }

  /** Rejects with `unreachable` for a request that has waited behind a watch's start while no node is connected. */
  async #failHeld(error: FdnError, signal: AbortSignal | undefined): Promise<never> {
    const isUnsent = error?.code === "deadline_exceeded" && this.#starts.size > 0 && !signal?.aborted;
    if (isUnsent) await this.#connection.ready(0);
    throw error;
  }

  async #write(
    operation: { op: string; key: string; [field: string]: unknown },
    options: WriteOptions,
  ): Promise<Row[]> {
    checkOptions(options, [...LIMITS, "ifVersion", "lock", "ttl"]);
    const { ifVersion, lock, ttl } = options;
    const { key } = operation;
    const fields = new Map<string, unknown>([["then", [operation]]]); // as an object, it would look like a promise
    if (ifVersion !== undefined) fields.set("when", [{ key, version: ifVersion }]);
    if (lock) fields.set("guards", [{ kind: "lock", name: lock.name, token: lock.token }]);
    if (ttl !== undefined) fields.set("ttl_s", ttl === FOREVER ? PERMANENT_S : seconds(ttl));
    const isHeld = this.#starts.size > 0;
    let committed = this.#connection.writes.commit(encode(fields), options);
    if (isHeld) committed = committed.catch((error) => this.#failHeld(error, options.signal));
    const answer = await committed;
    const { succeeded, rows } = answer as { succeeded: boolean; rows: WireRow[][] };
    if (!succeeded) throw new FdnError("conflict", `the key ${key} does not have version ${ifVersion}`);
    return (rows[0] ?? []).map(rowOf);
  }
}
