// Running tasks and handling durable events: section 4.24. The node holds the grant, and sends each run as a CALL.

import type { Connection } from "./connection.js";
import { type FdnError, NoRetryError } from "./errors.js";
import type { ConsumeOptions, DurableEvent } from "./events.js";
import { snakeCase } from "./options.js";
import { type Context, Served, type Starter } from "./serving.js";
import { type Duration, seconds } from "./time.js";
import { encode } from "./values.js";
import { NIL } from "./wire.js";

/** The options of `@app.task`. The worker that has connected last sets them for the cluster. */
export interface WorkOptions {
  /** The names for positional arguments, in order. */
  parameters?: readonly string[];
  /** The number of runs at once in this process. The default is 16. */
  slots?: number;
  /** The number of further runs after an error. */
  retries?: number;
  /** The first pause before a retry, which doubles up to `backoffMax`. */
  backoff?: Duration;
  backoffMax?: Duration;
  /** The time after which a run fails, and its `signal` aborts. */
  timeout?: Duration;
  priority?: number;
  /** The number of runs at once in the whole cluster, for each value of the argument `per` if that is set. */
  concurrency?: number;
  per?: string;
  /** The limit of starts in the whole cluster, such as `"50/s"`. */
  rate?: string;
  /** The limit of starts for each value of `per`. */
  keyRate?: string;
  /** Whether the tasks with one value of `per` run in the order of their submission. */
  ordered?: boolean;
  /** Whether the values of `per` take turns. */
  fair?: boolean;
  /** The time for which a finished task is stored. */
  keep?: Duration;
  cron?: string;
  timezone?: string;
  every?: Duration;
  /** Further options of `@app.task`, by their Python names. */
  extra?: Readonly<Record<string, unknown>>;
  /** Stops the worker. */
  signal?: AbortSignal;
}

export interface TaskContext extends Context {
  /** The task's id. It is equal in all runs, so it serves as an idempotency key. */
  readonly id: string;
  /** The number of this run, from 1. A run that crashed does not count. */
  readonly attempt: number;
  progress(done: number, total?: number, message?: string): void;
}

type Run = { id: string; attempt: number; args: unknown[]; kwargs: Record<string, unknown>; announce?: boolean };

const DURATIONS = ["backoff", "backoff_max", "timeout", "keep", "every"];

/** Returns options as the node takes them: with Python's names, and durations in seconds. */
function wireOptions(options: object): Record<string, unknown> {
  const fields = snakeCase(options);
  for (const key of DURATIONS) {
    if (fields[key] !== undefined) fields[key] = seconds(fields[key] as Duration);
  }
  return fields;
}

/** Turns the error of a step that no retry can mend into one that fails the task. */
async function final<T>(step: () => T | Promise<T>): Promise<T> {
  try {
    return await step();
  } catch (error) {
    const { code, message, hint } = error as FdnError;
    throw code === "bad_request" ? new NoRetryError(message, { code, hint }) : error;
  }
}

function inputOf(name: string, { args, kwargs }: Run, parameters: readonly string[]): Record<string, unknown> {
  const named = parameters.slice(0, args.length);
  if (args.length > parameters.length || named.some((key) => Object.hasOwn(kwargs, key))) {
    const message = `${args.length} positional arguments do not fit task ${name}(${parameters.join(", ")})`;
    throw new NoRetryError(message, {
      code: "bad_request",
      hint: "pass arguments by name, or set the worker's `parameters`",
    });
  }
  return { ...Object.fromEntries(named.map((key, at) => [key, args[at]])), ...kwargs };
}

export function worker(
  connection: Connection,
  starter: Starter,
  name: string,
  handler: (input: never, task: TaskContext) => unknown,
  options: WorkOptions,
): Served {
  const { signal: _, extra, slots = 16, ...others } = options;
  return new Served(connection, `fdn.task.${name}`, { ...wireOptions(others), ...extra, slots }, slots, async (job) => {
    const run = (await final(() => job.body())) as Run;
    const task: TaskContext = {
      ...job.context,
      id: run.id,
      attempt: run.attempt,
      progress: (done, total, message) => job.report({ done, total, message }),
    };
    const input = inputOf(name, run, options.parameters ?? []);
    const result = await starter.run(job, run.announce, () => handler(input as never, task));
    await job.succeed(await final(() => encode(result)), true);
  });
}

export function consumer(
  connection: Connection,
  starter: Starter,
  pattern: string,
  handler: (event: DurableEvent<never>) => unknown,
  options: ConsumeOptions,
): Served {
  const { signal: _, timeout: __, group, since, ...others } = options;
  const fields = { ...wireOptions(others), pattern, since: since instanceof Date ? since.getTime() / 1000 : since };
  return new Served(connection, `fdn.durable.${group ?? ""}`, fields, options.concurrency ?? 1, async (job) => {
    type Delivery = Omit<DurableEvent<never>, "at"> & { at: number; announce?: boolean };
    const { announce, ...event } = (await job.body()) as Delivery;
    const { headers, trace } = job.context;
    await starter.run(job, announce, () =>
      handler({ ...job.context, ...event, headers, trace, at: new Date(event.at * 1000) }),
    );
    await job.succeed(NIL, false);
  });
}
