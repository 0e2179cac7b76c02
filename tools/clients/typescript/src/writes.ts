// Applies each write once, through any failover: section 4.17.
// A write has a number in a consensus session, and the cluster remembers the answer to each number.

import type { Connection } from "./connection.js";
import { FdnError, isTransient } from "./errors.js";
import { Changes, deadlineOf, endsWithin, type Limits, within } from "./time.js";
import { encode, joinMaps } from "./values.js";

const TTL_MS = 120_000; // a session is never renewed, and takes new writes for half of this time
const UNACKNOWLEDGED_MAX = 256;
const CLOSE_MS = 1000;

class WriteSession {
  readonly usableUntil = deadlineOf(TTL_MS / 2);
  /** The numbers of the writes under way, in ascending order. */
  readonly open = new Set<number>();
  last = 0;

  constructor(readonly handle: number) {}

  get acknowledged(): number {
    const [oldest = this.last + 1] = this.open;
    return oldest - 1;
  }
}

type Ticket = { session: WriteSession; sequence: number };

const until = (deadline: number, signal?: AbortSignal): Limits => ({
  timeout: Math.max(0, deadline - performance.now()),
  signal,
});

export class Writes {
  readonly #connection: Connection;
  readonly #changes = new Changes();
  #session: WriteSession | undefined;
  #lastTicket: Promise<unknown> = Promise.resolve();

  constructor(connection: Connection) {
    this.#connection = connection;
  }

  /** Sends a transaction's MessagePack, and resolves to its answer. Writes leave in the order of their calls. */
  async commit(fields: Uint8Array, { timeout = "30s", signal }: Limits): Promise<unknown> {
    const deadline = deadlineOf(timeout);
    const turn = this.#lastTicket.then(() => this.#takeTicket(deadline, signal));
    this.#lastTicket = turn.catch(() => {});
    let ticket: Ticket | undefined;
    let mayHaveRun = false;
    const mayRepeat = (error: unknown): boolean => {
      const { code, details, retryable } = error as FdnError;
      const isUncertain = details.maybe_carried_out ? code !== "conflict" : !retryable && isTransient(error);
      mayHaveRun ||= isUncertain;
      return isUncertain ? ticket !== undefined : retryable;
    };
    try {
      ticket = await within("the write", turn, deadline, signal);
      const body = ticket ? joinMaps(fields, numbersOf(ticket)) : fields;
      const request = { to: "fdn.kv.txn", channel: "coordination", body } as const;
      return await this.#connection.insist(request, until(deadline, signal), Number.POSITIVE_INFINITY, mayRepeat);
    } catch (cause) {
      const { code, message, details, retryable } = cause as FdnError;
      const hasSessionEnded = ticket && code === "conflict" && details.maybe_carried_out;
      if (hasSessionEnded && this.#session === ticket?.session) this.#session = undefined;
      // A cluster without disks forgets its sessions when it restarts.
      if (hasSessionEnded && !mayHaveRun) return this.commit(fields, until(deadline, signal));
      if (!mayHaveRun || !retryable) throw cause;
      throw new FdnError(code, message, { hint: "the request may have been carried out", details, cause });
    } finally {
      turn.then(
        (taken) => this.#giveBack(taken),
        () => {},
      );
    }
  }

  /** Makes later writes wait for a promise, which must not reject. */
  holdUntil(settled: Promise<unknown>): void {
    this.#lastTicket = this.#lastTicket.then(() => settled);
  }

  /** Lets the writes under way finish, and closes the session. After a failure, the session expires. */
  async close(): Promise<void> {
    const close = async () => {
      await this.#lastTicket;
      await this.#changes.until(() => !this.#session?.open.size);
      const session = this.#session?.handle;
      this.#session = undefined;
      if (session) await this.#connection.ask("fdn.session.close", { session }, { timeout: CLOSE_MS });
    };
    if (this.#connection.session) await endsWithin(close(), CLOSE_MS);
  }

  /** Resolves to undefined if the node refuses a session. Such a write is repeated only if it surely has not run. */
  async #takeTicket(deadline: number, signal: AbortSignal | undefined): Promise<Ticket | undefined> {
    await this.#changes.until(
      () => !this.#session || this.#session.last - this.#session.acknowledged < UNACKNOWLEDGED_MAX,
    );
    if (!this.#session || this.#session.usableUntil < performance.now()) {
      const fields = { owner: this.#connection.id, ttl_s: TTL_MS / 1000 };
      try {
        this.#session = new WriteSession(
          await this.#connection.ask("fdn.session.open", fields, until(deadline, signal)),
        );
      } catch (error) {
        if (isTransient(error) || signal?.aborted) throw error;
        return undefined;
      }
    }
    const session = this.#session;
    session.open.add(++session.last);
    return { session, sequence: session.last };
  }

  #giveBack(ticket: Ticket | undefined): void {
    ticket?.session.open.delete(ticket.sequence);
    this.#changes.notify();
  }
}

function numbersOf({ session, sequence }: Ticket): Uint8Array {
  return encode({ session: session.handle, sequence, acknowledged: session.acknowledged });
}
