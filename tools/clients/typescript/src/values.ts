// Values and their MessagePack: section 4.25 of the specification. A value arrives as itself, or is refused.

import { types } from "node:util";
import { decodeTimestampToTimeSpec, Encoder, ExtData } from "@msgpack/msgpack";
import { FdnError } from "./errors.js";
import { Reader } from "./reader.js";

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

const encoder = new Encoder({ useBigInt64: true, maxDepth: DEPTH_MAX + 2 });
// A Date holds milliseconds. One that is passed on unchanged keeps the microseconds that it came with.
const finer = new WeakMap<Date, { time: number; extension: ExtData }>();

/** Returns the MessagePack of a value. Throws `bad_request` for a value that would not arrive as itself. */
export function encode(value: unknown): Uint8Array {
  const found = { hasMap: false };
  const plain = prepare(value, 0, found);
  return found.hasMap ? Buffer.concat([...compose(plain)]) : encoder.encode(plain);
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
    const onExtension = (type: number, data: Buffer) => revive(type, data, left);
    let value = new Reader(bytes, onExtension).whole();
    if (value instanceof ExtData && value.type === BODY) {
      const index = Buffer.from(value.data as Uint8Array).readUInt16BE();
      const body = take(left, index);
      left.splice(index, 1);
      value = new Reader(body, onExtension).whole();
    }
    return value;
  } catch (cause) {
    throw new FdnError("bad_request", `a value cannot be read: ${(cause as Error).message}`, { cause });
  }
}

function refuse(what: string): never {
  const hint = "send null, booleans, numbers, strings, arrays, plain objects, Map, Date, bigint or typed arrays";
  throw new FdnError("bad_request", `${what} cannot be sent`, { hint });
}

function prepare(value: unknown, depth: number, found: { hasMap: boolean }): unknown {
  switch (typeof value) {
    case "undefined":
    case "boolean":
      return value;
    case "string":
      return value.isWellFormed() ? value : refuse("a string with a lone surrogate");
    case "number": // the encoder would write a whole number beyond 32 bits as a float
      return Number.isSafeInteger(value) && (value >= 2 ** 32 || value < -(2 ** 31)) ? BigInt(value) : value;
    case "bigint":
      return value >= -(2n ** 63n) && value < 2n ** 64n ? value : refuse("an integer beyond 64 bits");
    case "object":
      if (depth > DEPTH_MAX) refuse(`a value that is circular, or nested more than ${DEPTH_MAX} levels deep,`);
      return value === null ? null : prepareObject(value, (item) => prepare(item, depth + 1, found), found);
    default:
      return refuse(`a ${typeof value}`);
  }
}

/** No test compares prototypes, because Jest and `node:vm` make objects in a realm with other ones. */
function prepareObject(value: object, inner: (item: unknown) => unknown, found: { hasMap: boolean }): unknown {
  if (Array.isArray(value)) return value.map(inner);
  const prototype = Object.getPrototypeOf(value);
  if (prototype === null || (Object.getPrototypeOf(prototype) === null && Object.hasOwn(prototype, "isPrototypeOf"))) {
    const entries = Object.entries(value).filter(([, item]) => item !== undefined);
    return Object.fromEntries(entries.map(([key, item]) => [inner(key), inner(item)]));
  }
  if (types.isUint8Array(value) || value instanceof ExtData) return value;
  if (types.isDate(value)) {
    const time = value.getTime();
    const received = finer.get(value);
    return received?.time === time
      ? received.extension
      : Number.isNaN(time)
        ? refuse("an invalid Date")
        : new Date(time);
  }
  if (value instanceof NdArray) {
    const dtype = /^(\{|.[SUV])/.test(value.dtype) ? EXTENDED + value.dtype : value.dtype;
    return new ExtData(ARRAY, encode([dtype, value.shape, value.order, value.data]));
  }
  if (types.isMap(value)) {
    found.hasMap = true;
    const keyOf = (key: unknown) => (isKey(key) ? inner(key) : refuse("a Map with an object as key"));
    return new Map([...value].map(([key, item]) => [keyOf(key), inner(item)]));
  }
  if (types.isTypedArray(value)) {
    const dtype = Object.entries(TYPED).find(([, kind]) => kind.name === value[Symbol.toStringTag])?.[0];
    const data = new Uint8Array(value.buffer, value.byteOffset, value.byteLength);
    if (dtype) return inner(new NdArray(dtype, [value.length], data));
  }
  return refuse(`an instance of ${prototype.constructor?.name ?? "an unknown class"}`);
}

/** Whether Python can take a value as a key. */
function isKey(key: unknown, depth = 0): boolean {
  if (Array.isArray(key)) return depth < DEPTH_MAX && key.every((item) => isKey(item, depth + 1));
  return typeof key !== "object" || key === null || types.isUint8Array(key) || types.isDate(key);
}

/** Writes the containers here, because the encoder knows only maps whose keys are text. */
function* compose(value: unknown): Generator<Uint8Array> {
  const isRecord = typeof value === "object" && value !== null && Object.getPrototypeOf(value) === Object.prototype;
  const entries = value instanceof Map ? [...value] : isRecord ? Object.entries(value) : undefined;
  const items = entries?.flat() ?? value;
  if (!Array.isArray(items)) return yield encoder.encode(value);
  yield entries ? header(0x80, 0xdf, entries.length) : header(0x90, 0xdd, items.length);
  for (const item of items) yield* compose(item);
}

/** Returns the header of a map or an array, in its shortest or its longest form. */
function header(short: number, long: number, count: number): Uint8Array {
  if (count < 16) return Uint8Array.of(short | count);
  // The 32-bit form of a shorter container would mark it as coming from JSON.
  if (count < 2 ** 16) return Uint8Array.of(long - 1, count >> 8, count);
  return Uint8Array.of(long, count >> 24, count >> 16, count >> 8, count);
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
  if (nsec % 1e6) finer.set(date, { time: date.getTime(), extension: new ExtData(TIMESTAMP, new Uint8Array(data)) });
  return date;
}

/** Gives each attachment once, so that a body which names one a million times cannot fill the memory. */
function take(left: (Uint8Array | undefined)[], index: number): Uint8Array {
  const part = left[index];
  if (part === undefined) throw new Error(`attachment ${index} has not come, or is named twice`);
  left[index] = undefined;
  return part;
}
