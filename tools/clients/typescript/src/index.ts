/// <reference lib="esnext.disposable" preserve="true" />

export type { Api, Signature } from "./api.js";
export type {
  Actor,
  ActorCallOptions,
  ClientEvents,
  ConnectOptions,
  PublishOptions,
  ReplyStream,
  ServeOptions,
  Target,
} from "./client.js";
export { Client, connect } from "./client.js";
export { type ErrorCode, FdnError, type FdnErrorOptions, NoRetryError } from "./errors.js";
export type { ConsumeOptions, DurableEvent, Event, SubscribeOptions, Subscription } from "./events.js";
export type { Keys } from "./keys.js";
export type { Change, Kv, Row, WatchOptions, WriteOptions } from "./kv.js";
export type { Lock, LockOptions } from "./locks.js";
export type { MessageOptions, SendOptions } from "./options.js";
export type { Context, Handle } from "./serving.js";
export type { SubmitOptions, TaskInfo, TaskRun, TaskState } from "./tasks.js";
export type { Duration, Limits } from "./time.js";
export { NdArray, type TypedArray } from "./values.js";
export type { TaskContext, WorkOptions } from "./workers.js";
