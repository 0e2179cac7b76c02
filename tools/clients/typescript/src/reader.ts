// Reads MessagePack. The decoder of @msgpack/msgpack refuses some keys, and drops U+FEFF at the start of long text.

const DEPTH_MAX = 1000;

const narrow = (value: bigint): number | bigint => (Number.isSafeInteger(Number(value)) ? Number(value) : value);

export class Reader {
  readonly #bytes: Buffer;
  readonly #onExtension: (type: number, data: Buffer) => unknown;
  /** The position of the next value. */
  at = 0;

  constructor(bytes: Uint8Array, onExtension: (type: number, data: Buffer) => unknown) {
    this.#bytes = Buffer.isBuffer(bytes) ? bytes : Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength);
    this.#onExtension = onExtension;
  }

  /** Returns the one value that the bytes hold. A map with a key that is no text becomes a `Map`. */
  whole(): unknown {
    const value = this.value();
    if (this.at < this.#bytes.length) throw new Error("further bytes follow the value");
    return value;
  }

  /** Reads the header of an array, and returns the number of its elements. */
  arrayHeader(): number {
    const head = this.#unsigned(1);
    if (head === 0xdc || head === 0xdd) return this.#unsigned(2 << (head - 0xdc));
    if (head >> 4 !== 9) throw new Error("expected an array");
    return head & 15;
  }

  value(depth = 0): unknown {
    if (depth > DEPTH_MAX) throw new Error("it is nested too deeply");
    const bytes = this.#bytes;
    const head = bytes[this.#skip(1)] as number;
    if (head < 0x80) return head;
    if (head < 0x90) return this.#map(head & 15, depth);
    if (head < 0xa0) return this.#array(head & 15, depth);
    if (head < 0xc0) return this.#text(head & 31);
    if (head >= 0xe0) return head - 256;
    if (head === 0xc0) return null;
    if (head === 0xc1) throw new Error("the octet 0xc1 begins no value");
    if (head <= 0xc3) return head === 0xc3;
    // The members of each further family have the widths 1, 2, 4 and so on. A view would keep its whole batch alive.
    if (head <= 0xc6) return new Uint8Array(this.#slice(this.#unsigned(1 << (head - 0xc4))));
    if (head <= 0xc9) return this.#extension(this.#unsigned(1 << (head - 0xc7)));
    if (head === 0xca) return bytes.readFloatBE(this.#skip(4));
    if (head === 0xcb) return bytes.readDoubleBE(this.#skip(8));
    if (head <= 0xce) return this.#unsigned(1 << (head - 0xcc));
    if (head === 0xcf) return narrow(bytes.readBigUInt64BE(this.#skip(8)));
    if (head <= 0xd2) return bytes.readIntBE(this.#skip(1 << (head - 0xd0)), 1 << (head - 0xd0));
    if (head === 0xd3) return narrow(bytes.readBigInt64BE(this.#skip(8)));
    if (head <= 0xd8) return this.#extension(1 << (head - 0xd4));
    if (head <= 0xdb) return this.#text(this.#unsigned(1 << (head - 0xd9)));
    if (head <= 0xdd) return this.#array(this.#unsigned(2 << (head - 0xdc)), depth);
    return this.#map(this.#unsigned(2 << (head - 0xde)), depth);
  }

  /** Moves on, and returns the former position. */
  #skip(length: number): number {
    const start = this.at;
    this.at += length;
    if (this.at > this.#bytes.length) throw new Error("the value is cut off");
    return start;
  }

  #unsigned(width: number): number {
    return this.#bytes.readUIntBE(this.#skip(width), width);
  }

  #slice(length: number): Buffer {
    return this.#bytes.subarray(this.#skip(length), this.at);
  }

  #text(length: number): string {
    return this.#bytes.toString("utf8", this.#skip(length), this.at);
  }

  #extension(length: number): unknown {
    const type = this.#bytes.readInt8(this.#skip(1));
    return this.#onExtension(type, this.#slice(length));
  }

  #array(count: number, depth: number): unknown[] {
    const items: unknown[] = [];
    while (items.length < count) items.push(this.value(depth + 1));
    return items;
  }

  #map(count: number, depth: number): unknown {
    const entries: [unknown, unknown][] = [];
    while (entries.length < count) entries.push([this.value(depth + 1), this.value(depth + 1)]);
    // `fromEntries` makes `__proto__` an ordinary property.
    return entries.every(([key]) => typeof key === "string") ? Object.fromEntries(entries) : new Map(entries);
  }
}
