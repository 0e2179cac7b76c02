// Values and their MessagePack: section 4.25 of the specification. A value arrives as itself, or is refused.

import { types } from "node:util";
import { decodeTimestampToTimeSpec, ExtData, encodeDateToTimeSpec, encodeTimeSpecToTimestamp } from "@msgpack/msgpack";
import { FdnError } from "./errors.js";
import { Reader } from "./reader.js";
import { Writer } from "./writer.js";

const TIMESTAMP = -1;
const BUFFER = 1;
const ARRAY = 2;
const BODY = 3;
const DEPTH_MAX = 100;
const EXTENDED = "needs fdn 0.5: "; // on the wire, it precedes the dtype of text and of structures

const TYPED = {
  "|i1": Int8Array,
  "<i2": Int16Array,
  "<u2": Uint16Array,
  "<i4": Int32Array,
  "<u4": Uint32Array,
  "<i8": BigInt64Array,
  "<u8": BigUint64Array,
  "<f4": Float32Array,
  "<f8": Float64Array,
  "|u1": Uint8Array,
} as const;

export type TypedArray = InstanceType<(typeof TYPED)[keyof typeof TYPED]>;

/**
 * A numpy array that no typed array can hold, such as a matrix. `dtype` is numpy's type string, such as `<f4` or `<U8`,
 * or the JSON that describes the fields of a structured array.
 */
export class NdArray {
  constructor(
    readonly dtype: string,
    readonly shape: readonly number[],
    readonly data: Uint8Array,
    readonly order: "C" | "F" = "C",
  ) {}
}

// A Date holds milliseconds. One that is passed on unchanged keeps the microseconds that it came with.
const finer = new WeakMap<Date, { time: number; data: Uint8Array }>();

/** Returns the MessagePack of a value. Throws `bad_request` for a value that would not arrive as itself. */
export function encode(value: unknown): Uint8Array {
  const writer = new Writer();
  write(writer, value);
  return writer.written;
}

/** Joins two encoded maps, which have at most 15 entries together. */
export function joinMaps(one: Uint8Array, other: Uint8Array): Uint8Array {
  const head = (one[0] as number) + ((other[0] as number) & 15);
  return Buffer.concat([Uint8Array.of(head), one.subarray(1), other.subarray(1)]);
}

/** Reads a value. `attachments` are the frames that the envelope's meta lists. */
export function decode(bytes: Uint8Array, attachments: readonly Uint8Array[] = []): unknown {
  try {
    const left: (Uint8Array | undefined)[] = [...attachments];
    let value = readerOf(bytes, left).whole();
    if (value instanceof ExtData && value.type === BODY) {
      const index = Buffer.from(value.data as Uint8Array).readUInt16BE();
      const body = take(left, index);
      left.splice(index, 1);
      value = readerOf(body, left).whole();
    }
    return value;
  } catch (cause) {
    throw new FdnError("bad_request", `a value cannot be read: ${(cause as Error).message}`, { cause });
  }
}

/** Returns a reader that revives dates and arrays. It removes each attachment that it uses from `left`. */
export function readerOf(bytes: Uint8Array, left: (Uint8Array | undefined)[] = []): Reader {
  return new Reader(bytes, (type, data) => revive(type, data, left));
}

function refuse(what: string): never {
  const hint = "send null, booleans, numbers, strings, arrays, plain objects, Map, Date, bigint or typed arrays";
  throw new FdnError("bad_request", `${what} cannot be sent`, { hint });
}

/** Appends the MessagePack of a value, as `encode` returns it. */
export function write(writer: Writer, value: unknown, depth = 0): void {
  if (value === undefined || value === null) writer.octet(0xc0);
  else if (typeof value === "boolean") writer.octet(value ? 0xc3 : 0xc2);
  else if (typeof value === "number") writer.number(value);
  else if (typeof value === "string")
    writer.text(value.isWellFormed() ? value : refuse("a string with a lone surrogate"));
  else if (typeof value === "bigint")
    writer.bigint(value >= -(2n ** 63n) && value < 2n ** 64n ? value : refuse("an integer beyond 64 bits"));
  else if (typeof value !== "object") refuse(`a ${typeof value}`);
  else if (depth > DEPTH_MAX) refuse(`a value that is circular, or nested more than ${DEPTH_MAX} levels deep,`);
  else writeObject(writer, value, depth + 1);
}

/** No test compares prototypes, because Jest and `node:vm` make objects in a realm with other ones. */
function writeObject(writer: Writer, value: object, depth: number): void {
  const prototype = Object.getPrototypeOf(value);
  if (Array.isArray(value)) {
    const { length } = value;
    writer.arrayHeader(length);
    for (let at = 0; at < length; at++) write(writer, value[at], depth);
  } else if (types.isUint8Array(value)) {
    writer.binary(value);
  } else if (!prototype || (!Object.getPrototypeOf(prototype) && Object.hasOwn(prototype, "isPrototypeOf"))) {
    const entries = Object.entries(value).filter(([, item]) => item !== undefined);
    writeEntries(writer, entries, depth);
  } else if (types.isMap(value)) {
    writeEntries(writer, [...value], depth);
  } else if (value instanceof ExtData) {
    writer.extension(value.type, value.data as Uint8Array);
  } else if (types.isDate(value)) {
    writer.extension(TIMESTAMP, timestampOf(value));
  } else {
    const { dtype, shape, order, data } = value instanceof NdArray ? value : arrayOf(value);
    writer.extension(ARRAY, encode([/^(\{|.[SUV])/.test(dtype) ? EXTENDED + dtype : dtype, shape, order, data]));
  }
}

function writeEntries(writer: Writer, entries: [unknown, unknown][], depth: number): void {
  writer.mapHeader(entries.length);
  for (const [key, item] of entries) {
    write(writer, isKey(key) ? key : refuse("a Map with an object as key"), depth);
    write(writer, item, depth);
  }
}

function timestampOf(date: Date): Uint8Array {
  const time = date.getTime();
  const received = finer.get(date);
  if (received?.time === time) return received.data;
  return Number.isNaN(time) ? refuse("an invalid Date") : encodeTimeSpecToTimestamp(encodeDateToTimeSpec(date));
}

/** Describes a typed array, and refuses any other object. */
function arrayOf(value: object): NdArray {
  if (types.isTypedArray(value)) {
    const dtype = Object.entries(TYPED).find(([, kind]) => kind.name === value[Symbol.toStringTag])?.[0];
    const data = new Uint8Array(value.buffer, value.byteOffset, value.byteLength);
    if (dtype) return new NdArray(dtype, [value.length], data);
  }
  return refuse(`an instance of ${Object.getPrototypeOf(value).constructor?.name ?? "an unknown class"}`);
}

/** Whether Python can take a value as a key. */
function isKey(key: unknown, depth = 0): boolean {
  if (Array.isArray(key)) return depth < DEPTH_MAX && key.every((item) => isKey(item, depth + 1));
  return typeof key !== "object" || key === null || types.isUint8Array(key) || types.isDate(key);
}

function revive(type: number, data: Buffer, left: (Uint8Array | undefined)[]): unknown {
  if (type === TIMESTAMP) return dateOf(data);
  if (type === BUFFER) return new Uint8Array(take(left, data.readUInt16BE()));
  if (type !== ARRAY) return new ExtData(type, new Uint8Array(data));
  type Fields = [dtype: string, shape: number[], order: "C" | "F", data: Uint8Array | number];
  const [written, shape, order, held] = new Reader(data, () => undefined).whole() as Fields;
  const dtype = written.startsWith(EXTENDED) ? written.slice(EXTENDED.length) : written;
  const bytes = new Uint8Array(typeof held === "number" ? take(left, held) : held);
  if (shape.length !== 1 || !Object.hasOwn(TYPED, dtype)) return new NdArray(dtype, shape, bytes, order);
  return new TYPED[dtype as keyof typeof TYPED](bytes.buffer);
}

function dateOf(data: Buffer): Date {
  const { sec, nsec } = decodeTimestampToTimeSpec(data);
  const date = new Date(sec * 1000 + Math.floor(nsec / 1e6));
  if (nsec % 1e6) finer.set(date, { time: date.getTime(), data: new Uint8Array(data) });
  return date;
}

/** Gives each attachment once, so that a body which names one a million times cannot fill the memory. */
function take(left: (Uint8Array | undefined)[], index: number): Uint8Array {
  const part = left[index];
  if (part === undefined) throw new Error(`attachment ${index} has not come, or is named twice`);
  left[index] = undefined;
  return part;
}
