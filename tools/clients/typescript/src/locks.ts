// Locks with fencing tokens: sections 4.4 and 9.1.

import type { Connection } from "./connection.js";
import { FdnError } from "./errors.js";
import { checkOptions, LIMITS } from "./options.js";
import { type Duration, deadlineOf, type Limits, milliseconds, sleep, within } from "./time.js";

const POLL_S = 20;
const RETRIED_TTL_MS_MIN = 1000; // a shorter session might expire in every attempt
const IDLE_MAX = 16; // the idle sessions of one client
const IDLE_TTL_MS_MAX = 600_000; // an idle session with a longer TTL would count against its node's limit for too long
const IDLE_CLOSE_MS = 1000;
const FRESH_FRACTION = 1 / 30; // of the TTL: an older idle session is renewed before its next claim
const EXPIRED = "its session has expired";
const FOREVER = Number.POSITIVE_INFINITY;

export interface LockOptions extends Limits {
  /** The time after which the cluster frees the lock of a silent holder. The default is 15 s. */
  ttl?: Duration;
}

/** A held lock. It outlasts a change of node. */
export interface Lock extends AsyncDisposable {
  readonly name: string;
  /** Grows with each holder. Give it to the protected resource, which refuses lower tokens. */
  readonly token: number;
  /** Aborts when the lock is lost or released. Reading it checks the lease's clock, also in a blocked loop. */
  readonly signal: AbortSignal;
  /** Frees the lock. The first call rejects with `conflict` if the lock was lost. */
  release(): Promise<void>;
}

type Claim = { claim: number; token: number };
type Lease = {
  session: number;
  ttlMs: number;
  confirmedAt: number;
  /** A wall-clock time that is not later than `confirmedAt`. That clock also advances while the machine sleeps. */
  confirmedDate: number;
  /** The last sequence number of the session's earlier claims. */
  acknowledged: number;
};

/** Each client's sessions without a claim. They are not renewed, so they expire unless a lock takes them. */
const idleLeases = new WeakMap<Connection, Lease[]>();

/** The ends under way of each client's claims, with the names of their locks. */
const leftovers = new WeakMap<Connection, Map<Promise<unknown>, string>>();

/** Waits for a lock. `held` has the lock until it is released or lost. */
export async function acquire(
  connection: Connection,
  name: string,
  options: LockOptions,
  held: Set<Lock>,
): Promise<Lock> {
  checkOptions(options, [...LIMITS, "ttl"]);
  const ttlMs = milliseconds(options.ttl ?? "15s");
  const deadline = deadlineOf(options.timeout ?? FOREVER);
  const limits = (): Limits => ({ timeout: Math.max(0, deadline - performance.now()), signal: options.signal });
  const line = { kind: "lock", name };
  const lost = new AbortController();
  // A retry must not wait behind the claim of a failed wait or release.
  const earlier = [...(leftovers.get(connection) ?? [])].flatMap(([closing, lock]) => (lock === name ? closing : []));
  if (earlier.length) await within(`an earlier claim on lock ${name}`, Promise.all(earlier), deadline, options.signal);
  const lease = await takeLease(connection, ttlMs, limits);
  const { session, acknowledged } = lease;
  const lose = (why: string) => lost.abort(new FdnError("conflict", `lock ${name} is lost: ${why}`));
  let closing: Promise<unknown> | undefined;
  const giveUp = async (heldClaim?: number): Promise<void> => {
    lost.abort(new FdnError("cancelled", `lock ${name} is released`));
    closing ??= end(connection, lease, name, heldClaim);
    await within("the release", closing, deadlineOf(connection.timeoutMs)).catch(() => {});
  };
  void renew(connection, lease, lost.signal).then(lose, (error) => lose(error.message));
  const hasExpired = () => performance.now() >= lease.confirmedAt + ttlMs;
  const mustQueueAgain = () => ttlMs >= RETRIED_TTL_MS_MIN && hasExpired();
  let claim: Claim | null | undefined;
  try {
    const entry = { ...line, session, sequence: acknowledged + 1, acknowledged };
    claim = await connection.ask<Claim>("fdn.line.enter", entry, limits());
    while (claim && !claim.token && !lost.signal.aborted) {
      const wait: Record<string, unknown> = { ...line, claim: claim.claim, until: "held", wait_s: POLL_S };
      claim = await connection.ask<Claim | null>("fdn.line.wait", wait, limits());
    }
    if (mustQueueAgain()) lose(EXPIRED);
    lost.signal.throwIfAborted();
    if (!claim) throw new FdnError("conflict", `the claim on lock ${name} was removed`);
  } catch (error) {
    const mayHaveEndedIdle = acknowledged > 0 && claim === undefined;
    // A waiter holds nothing, so a pause or an outage costs it only its place in the queue.
    const waitsOn = (error as FdnError).code === "conflict" && (mayHaveEndedIdle || mustQueueAgain());
    await giveUp();
    if (waitsOn) return acquire(connection, name, { ...options, ...limits() }, held);
    throw error;
  }
  const signal = checkedSignal(lost.signal, () => {
    if (!lost.signal.aborted && hasExpired()) lose(EXPIRED);
  });
  const release = async (): Promise<void> => {
    const wasLost = signal.reason?.code === "conflict" && !closing;
    await giveUp(wasLost ? undefined : claim.claim);
    if (wasLost) throw signal.reason;
  };
  const lock: Lock = { name, token: claim.token, signal, release, [Symbol.asyncDispose]: release };
  held.add(lock);
  lost.signal.addEventListener("abort", () => held.delete(lock));
  void gone(connection, { ...line, claim: claim.claim }, lost.signal).then(lose, (error) => lose(error.message));
  return lock;
}

/** Returns a signal that follows `source`, and calls `check` before each reading. */
function checkedSignal(source: AbortSignal, check: () => void): AbortSignal {
  const follower = new AbortController();
  const { signal } = follower;
  source.addEventListener("abort", () => follower.abort(source.reason));
  for (const property of ["aborted", "reason", "throwIfAborted"]) {
    const get = () => {
      check();
      return Reflect.get(AbortSignal.prototype, property, signal);
    };
    Object.defineProperty(signal, property, { get });
  }
  return signal;
}

/** Closes a client's idle sessions. After a failure, they expire. */
export async function closeIdleSessions(connection: Connection): Promise<void> {
  const idle = idleLeases.get(connection)?.splice(0) ?? [];
  const close = ({ session }: Lease) => connection.ask("fdn.session.close", { session }, { timeout: IDLE_CLOSE_MS });
  if (connection.session) await Promise.allSettled(idle.map(close));
}

/** Takes an idle session with nearly all of `ttlMs` left, or opens a session. */
async function takeLease(connection: Connection, ttlMs: number, limits: () => Limits): Promise<Lease> {
  const now = { confirmedAt: performance.now(), confirmedDate: Date.now() };
  const ageMs = (it: Lease) => Math.max(now.confirmedAt - it.confirmedAt, now.confirmedDate - it.confirmedDate);
  const idle = liveIdleLeases(connection);
  const index = idle.findLastIndex((it) => it.ttlMs === ttlMs);
  const [kept] = index < 0 ? [] : idle.splice(index, 1);
  if (kept && ageMs(kept) < FRESH_FRACTION * ttlMs) return kept;
  if (kept && (await connection.ask("fdn.session.renew", { session: kept.session }, limits()))) {
    return { ...kept, ...now };
  }
  const fields = { owner: connection.id, ttl_s: ttlMs / 1000 };
  return { session: await connection.ask("fdn.session.open", fields, limits()), ttlMs, acknowledged: 0, ...now };
}

/** Forgets a client's expired idle sessions, and returns the list of the others. */
function liveIdleLeases(connection: Connection): Lease[] {
  const idle = (idleLeases.get(connection) ?? []).filter((it) => performance.now() < it.confirmedAt + it.ttlMs);
  idleLeases.set(connection, idle);
  return idle;
}

/**
 * Ends a claim through any outage, until the client is closed, because a new leader restarts the session's time.
 * The session of `heldClaim` stays open for the next lock, if there is room. Any other session is closed.
 */
function end(connection: Connection, lease: Lease, name: string, heldClaim?: number): Promise<unknown> {
  const { session, acknowledged } = lease;
  const mayKeep = () => lease.ttlMs <= IDLE_TTL_MS_MAX && liveIdleLeases(connection).length < IDLE_MAX;
  const send = async (): Promise<unknown> => {
    if (heldClaim && mayKeep()) {
      const sequence = acknowledged + 2;
      const fields = { kind: "lock", name, claim: heldClaim, session, sequence, acknowledged };
      const hasLeft = await connection.ask("fdn.line.leave", fields, { timeout: FOREVER }).catch(() => false);
      if (hasLeft && mayKeep()) return liveIdleLeases(connection).push({ ...lease, acknowledged: sequence });
    }
    return connection.ask("fdn.session.close", { session }, { timeout: FOREVER });
  };
  const closings = leftovers.get(connection) ?? new Map<Promise<unknown>, string>();
  const closing: Promise<unknown> = send()
    .catch(() => {})
    .finally(() => closings.delete(closing));
  leftovers.set(connection, closings.set(closing, name));
  return closing;
}

/** Keeps a session alive, and resolves to the reason of its end. Time counts from before each confirmed request. */
async function renew(connection: Connection, lease: Lease, signal: AbortSignal): Promise<string> {
  while (true) {
    const { session, confirmedAt, ttlMs } = lease;
    await sleep(Math.max(0, confirmedAt + ttlMs / 3 - performance.now()), signal);
    const askedAt = performance.now();
    const timeout = confirmedAt + ttlMs - askedAt;
    if (timeout <= 0 || !(await connection.ask("fdn.session.renew", { session }, { timeout, signal }))) {
      return EXPIRED;
    }
    lease.confirmedAt = askedAt;
  }
}

/** Resolves when the claim has ended, as when an operator frees the lock. */
async function gone(connection: Connection, claim: Record<string, unknown>, signal: AbortSignal): Promise<string> {
  while (
    await connection.ask("fdn.line.wait", { ...claim, until: "gone", wait_s: POLL_S }, { timeout: FOREVER, signal })
  ) {
    // The claim is still held.
  }
  return "its claim was removed";
}
