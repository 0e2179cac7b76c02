// Submitting tasks and waiting for them: section 4.22. Requests of one turn of the event loop share a message.

import { randomBytes } from "node:crypto";
import type { Connection } from "./connection.js";
import { FdnError, fromWire, isTransient } from "./errors.js";
import { checkOptions, LIMITS, type MessageOptions, snakeCase, traceOf } from "./options.js";
import { WHOLE_BYTES_MAX } from "./streams.js";
import { type Duration, deadlineOf, type Limits, seconds, sleep, within } from "./time.js";
import { decode, encode } from "./values.js";

const BATCH_MAX = 500;
const BATCH_BYTES = 512 * 1024;
const INLINE_BYTES_MAX = 16 * 1024;
const LARGE_TRY_MS = 120_000;
const POLL_S = 20;
const FOREVER = Number.POSITIVE_INFINITY;

export interface SubmitOptions extends MessageOptions {
  /** Makes the submission idempotent among the stored tasks of that name. */
  id?: string;
  /** The delay before the start. */
  after?: Duration;
  /** The earliest start. */
  at?: Date;
  /** From -1000 to 1000. A higher priority starts first. */
  priority?: number;
  /** A key among the unfinished tasks of the name; true derives it from the input. A twin's run is returned. */
  unique?: string | boolean;
  /** The pause after the latest submission with the `unique` key. */
  debounce?: Duration;
  /** The time after which no run begins. */
  expires?: Duration | Date;
}

export type TaskState = "scheduled" | "waiting" | "running" | "succeeded" | "failed" | "cancelled";

export interface TaskInfo {
  id: string;
  name: string;
  state: TaskState;
  attempts: number;
  crashes: number;
  progress: { done: number; total: number | null; message: string } | null;
  /** The type and message of the last error, or empty. */
  error: string;
}

type NewTask = { id: string; packed: Uint8Array } & Record<string, unknown>;
type Answer = { state: string; packed: Uint8Array };
type End = { id: string; state: string; packed?: Uint8Array; file?: unknown; error?: unknown };
type Waiter<T, R> = { item: T; resolve(result: R): void; reject(error: unknown): void; isWanted: boolean };

/** Returns an id that sorts by time, which keeps the writes of an index close together. */
export const newTaskId = (): string => Date.now().toString(16).padStart(11, "0") + randomBytes(7).toString("hex");

/** Collects the items of each name until the next turn of the event loop. */
class Batches<T, R> {
  readonly #open = new Map<string, { waiters: Waiter<T, R>[]; bytes: number }>();

  constructor(readonly send: (name: string, waiters: Waiter<T, R>[]) => Promise<void>) {}

  async add(name: string, item: T, bytes: number, deadline: number, signal: AbortSignal | undefined): Promise<R> {
    let batch = this.#open.get(name);
    if (!batch || batch.waiters.length >= BATCH_MAX || batch.bytes >= BATCH_BYTES) {
      const fresh = { waiters: [] as Waiter<T, R>[], bytes: 0 };
      this.#open.set(name, fresh);
      setImmediate(() => {
        if (this.#open.get(name) === fresh) this.#open.delete(name);
        void this.flush(name, fresh.waiters);
      });
      batch = fresh;
    }
    const waiter = { item, isWanted: true } as Waiter<T, R>;
    const outcome = new Promise<R>((resolve, reject) => Object.assign(waiter, { resolve, reject }));
    batch.waiters.push(waiter);
    batch.bytes += bytes;
    try {
      return await within(`task ${name}`, outcome, deadline, signal);
    } finally {
      waiter.isWanted = false;
    }
  }

  async flush(name: string, waiters: Waiter<T, R>[]): Promise<void> {
    const wanted = waiters.filter((it) => it.isWanted);
    try {
      if (wanted.length) await this.send(name, wanted);
    } catch (error) {
      for (const waiter of wanted) waiter.reject(error);
    }
  }
}

export class Tasks {
  readonly #submissions = new Batches<NewTask, string>((name, waiters) => this.#store(name, waiters));
  readonly #waits = new Batches<string, End>((name, waiters) => this.#poll(name, waiters));

  constructor(readonly connection: Connection) {}

  /** Stores a task, and resolves to its id. An array holds positional arguments, and an object named ones. */
  async submit(name: string, input: unknown, options: SubmitOptions): Promise<string> {
    const { id = newTaskId(), after, at, debounce, expires, trace, timeout = "30s", signal, ...others } = options;
    const prototype = input === undefined || input === null ? null : Object.getPrototypeOf(input);
    if (!Array.isArray(input) && prototype !== null && prototype !== Object.prototype) {
      throw new FdnError("bad_request", `the input of task ${name} is not an object or an array`, {
        hint: "pass { name: value }",
      });
    }
    const [traceId, spanId] = traceOf(trace) ?? [];
    const task = {
      ...snakeCase(others),
      id,
      packed: encode(Array.isArray(input) ? [input, {}] : [[], input ?? {}]),
      after_s: after === undefined ? undefined : seconds(after),
      at: at && at.getTime() / 1000,
      debounce_s: debounce === undefined ? undefined : seconds(debounce),
      expires_s: expires === undefined || expires instanceof Date ? undefined : seconds(expires),
      expires_at: expires instanceof Date ? expires.getTime() / 1000 : undefined,
      trace: traceId && spanId && Buffer.concat([traceId, spanId]),
    };
    if (task.packed.length <= INLINE_BYTES_MAX) {
      const bytes = task.packed.length + (options.headers ? encode(options.headers).length : 0);
      return this.#submissions.add(name, task, bytes, deadlineOf(timeout), signal).catch((cause) => {
        if (cause.code !== "deadline_exceeded" || signal?.aborted) throw cause;
        const hint = "the task may be stored or not; submit it again with the same id";
        throw new FdnError(cause.code, `no node has confirmed the submission of task ${name} in time`, { hint, cause });
      });
    }
    const body = encode({ name, tasks: [task] });
    const request = {
      to: "fdn.task.submit",
      channel: "data",
      body,
      isInPieces: body.length > WHOLE_BYTES_MAX,
    } as const;
    const limits = { timeout: options.timeout ?? LARGE_TRY_MS, signal };
    return ((await this.connection.insist(request, limits, LARGE_TRY_MS)) as [string])[0];
  }

  async result(name: string, id: string, { timeout = FOREVER, signal }: Limits): Promise<unknown> {
    const deadline = deadlineOf(timeout);
    const end = await this.#waits.add(name, id, 0, deadline, signal);
    if (end.state === "failed") throw fromWire(end.error);
    if (end.state === "cancelled") throw new FdnError("cancelled", `task ${name} ${id} was cancelled`);
    if (end.state !== "succeeded") throw new FdnError("not_found", `no task ${name} has the id ${id}`);
    if (!end.file) return decode(end.packed as Uint8Array);
    const request = { to: "fdn.task.get", channel: "data", body: encode({ name, id }), readsStream: true } as const;
    const limits = { timeout: Math.max(0, deadline - performance.now()), signal };
    return ((await this.connection.insist(request, limits, LARGE_TRY_MS)) as { result: unknown }).result;
  }

  async #store(name: string, waiters: Waiter<NewTask, string>[]): Promise<void> {
    try {
      const tasks = waiters.map((it) => it.item);
      const limits = { timeout: this.connection.timeoutMs };
      const ids = await this.connection.ask<string[]>("fdn.task.submit", { name, tasks }, limits);
      for (const [at, waiter] of waiters.entries()) waiter.resolve(ids[at] as string);
    } catch (error) {
      const { code } = error as FdnError;
      if (isTransient(error)) {
        await sleep(100);
        void this.#submissions.flush(name, waiters);
      } else if (waiters.length > 1 && (code === "conflict" || code === "bad_request")) {
        // A batch is stored whole or not at all, and one task must not fail the others.
        for (const waiter of waiters) await this.#submissions.flush(name, [waiter]);
      } else {
        throw error;
      }
    }
  }

  async #poll(name: string, all: Waiter<string, End>[]): Promise<void> {
    for (let waiters = all; waiters.length; waiters = waiters.filter((it) => it.isWanted)) {
      const fields = { name, ids: [...new Set(waiters.map((it) => it.item))], wait_s: POLL_S };
      try {
        const ends = new Map((await this.connection.ask<End[]>("fdn.task.wait", fields)).map((it) => [it.id, it]));
        for (const waiter of waiters) {
          const end = ends.get(waiter.item);
          if (end) waiter.resolve(end);
          waiter.isWanted &&= !end;
        }
      } catch (error) {
        if (!isTransient(error) && (error as FdnError).code !== "overloaded") throw error;
        await sleep(500);
      }
    }
  }
}

/** A stored task or workflow. */
export class TaskRun<Result = unknown> {
  readonly id: string;
  readonly name: string;
  readonly #tasks: Tasks;

  constructor(tasks: Tasks, name: string, id: string) {
    this.id = id.trim();
    this.name = name;
    this.#tasks = tasks;
  }

  /** Waits for the end, through any failover. Rejects with the task's error. The task outlives a timeout. */
  async result(limits: Limits = {}): Promise<Result> {
    checkOptions(limits, LIMITS);
    return (await this.#tasks.result(this.name, this.id, limits)) as Result;
  }

  info(limits?: Limits): Promise<TaskInfo> {
    return this.#tasks.connection.ask("fdn.task.get", { name: this.name, id: this.id }, limits);
  }

  /** Cancels the task, and stops its run. Resolves to false if the task had ended. */
  cancel(limits?: Limits): Promise<boolean> {
    return this.#steer("fdn.task.cancel", limits);
  }

  /** Runs a failed, cancelled or scheduled task now. Resolves to false in any other state. */
  retry(limits?: Limits): Promise<boolean> {
    return this.#steer("fdn.task.retry", limits);
  }

  /** Stores a signal for the workflow's `flow.signal`. A signal with a known `id` changes nothing. */
  async signal(name: string, value?: unknown, options: Limits & { id?: string } = {}): Promise<void> {
    checkOptions(options, [...LIMITS, "id"]);
    const signal = { signal: name, signal_id: options.id ?? newTaskId(), packed: encode(value) };
    await this.#tasks.connection.ask("fdn.task.signal", { name: this.name, id: this.id, ...signal }, options);
  }

  /** Sends an update to the workflow, and waits for its answer. An update with a known `id` gets the first answer. */
  async update(name: string, value?: unknown, options: Limits & { id?: string } = {}): Promise<unknown> {
    checkOptions(options, [...LIMITS, "id"]);
    const update = { update: name, update_id: options.id ?? newTaskId(), packed: encode(value) };
    return this.#answer("fdn.task.update", update, options);
  }

  /** Reads a value that the workflow exposes, and waits until it has one. */
  query(name: string, limits: Limits = {}): Promise<unknown> {
    return this.#answer("fdn.task.query", { query: name }, limits);
  }

  async #answer(to: string, fields: object, { timeout = "30s", signal }: Limits): Promise<unknown> {
    const deadline = deadlineOf(timeout);
    const request = { name: this.name, id: this.id, wait_s: POLL_S, ...fields };
    while (true) {
      const limits = { timeout: Math.max(0, deadline - performance.now()), signal };
      const { state, packed } = await this.#tasks.connection.ask<Answer>(to, request, limits);
      if (state === "failed") throw fromWire(decode(packed));
      if (state === "succeeded") return decode(packed);
    }
  }

  async #steer(to: string, limits?: Limits): Promise<boolean> {
    return (await this.#tasks.connection.ask<string[]>(to, { name: this.name, ids: [this.id] }, limits)).length > 0;
  }
}
