import { EventEmitter } from "node:events";

/** What MessagePack can say. Integers from 2^53 on are a bigint, a map with a key that is no string is a Map. */
export type Value =
  | null | boolean | number | bigint | string | Uint8Array | Value[] | { [key: string]: Value | undefined } | Map<Value, Value>;

/** `unreachable`, `deadline_exceeded`, `denied`, ...: section 4.3 of the specification. Handlers may use others. */
export class FdnError extends Error {
  constructor(body: { code?: string; message?: string; hint?: string; retryable?: boolean });
  readonly code: string;
  readonly hint?: string;
  /** The same call may succeed later, and was surely not carried out. */
  readonly retryable?: boolean;
}

/** 64 hexadecimal digits each, as `fdn keys` writes them. The client's `name` has to be that of its key. */
export interface Keys {
  public: string;
  secret: string;
  /** The public keys of the nodes that may be dialled. */
  nodes: string[];
}

export interface ClientOptions {
  /** "fdn" by default. */
  cluster?: string;
  name?: string;
  keys?: Keys;
}

export interface CallOptions {
  /** 5 s for a call, a year for a stream. */
  timeoutMs?: number;
  headers?: Record<string, string>;
  /** The request stream. */
  items?: Iterable<Value> | AsyncIterable<Value>;
  signal?: AbortSignal;
  /** "data" by default; requests to `fdn.*` go over "coordination". */
  channel?: "data" | "coordination" | "events";
}

export interface Event {
  subject: string;
  body: Value;
  /** The id of the node that published it. */
  origin: string;
  headers: Record<string, string>;
  /** Events that were dropped before this one, because we read too slowly. */
  missed: number;
}

/** A call that somebody makes of a service of ours. */
export interface ServedCall {
  name: string;
  headers: Record<string, string>;
  origin: string;
  /** What was left when it came; 0 if there is no deadline. */
  deadlineMs: number | bigint;
  /** Aborted when nobody waits any more. */
  signal: AbortSignal;
  /** The request stream, if the service takes one. */
  items: AsyncIterable<Value> | null;
}

export interface ServeOptions {
  takesStream?: boolean;
  version?: string;
  capabilities?: string[];
  /** Calls under way at once; further ones wait at the node. */
  concurrency?: number;
}

/**
 * Talks to one node, and to the next when that is lost; what it serves and hears is then there again.
 *
 * Emits "connected" ({ node, name }), "lost" (an FdnError) and "withdrawn" ({ id, error }).
 */
export class Client extends EventEmitter {
  /** Dials the first that answers. Rejects with what the last of them said. */
  static connect(endpoints: string[], options?: ClientOptions): Promise<Client>;
  call(to: string, body?: Value, options?: CallOptions): Promise<Value>;
  /** Leaving the loop early stops the far side. `window`: how many items and bytes it may be ahead. */
  stream(to: string, body?: Value, options?: CallOptions & { window?: [number, number] }): AsyncGenerator<Value, void>;
  /** Like a call that nobody answers. */
  cast(to: string, body?: Value, options?: { headers?: Record<string, string> }): Promise<void>;
  publish(subject: string, body?: Value, options?: { headers?: Record<string, string> }): Promise<void>;
  /** Resolves when the node has all earlier casts and events. Rejects if a message since the last flush may be lost. */
  flush(): Promise<void>;
  /** `unaware`: names of the members that do not know of it yet. */
  subscribe(
    pattern: string,
    onEvent: (event: Event) => void,
    options?: { queue?: string; timeoutMs?: number },
  ): Promise<{ id: number; unaware: string[] }>;
  /** The handler returns the result, a promise of it, or an async iterable: a streamed reply. */
  serve(
    name: string,
    handler: (body: Value, call: ServedCall) => Value | void | Promise<Value | void> | AsyncIterable<Value>,
    options?: ServeOptions,
  ): Promise<{ id: number }>;
  /** Ends a subscription or a service. */
  withdraw(id: number): Promise<void>;
  /** Flushes, and says BYE. Rejects if the node does not confirm the remaining casts and events. */
  close(reason?: string): Promise<void>;
}
