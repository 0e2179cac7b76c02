// Writes MessagePack into one growing buffer. Each header has its shortest form.

const SPARE_BYTES = 256; // for the small values that follow a large one
const FIXED_EXTENSIONS = [1, 2, 4, 8, 16];

export class Writer {
  #bytes: Buffer;
  #at = 0;

  constructor(bytesExpected = SPARE_BYTES) {
    this.#bytes = Buffer.allocUnsafe(bytesExpected);
  }

  get written(): Buffer {
    return this.#bytes.subarray(0, this.#at);
  }

  octet(value: number): void {
    const at = this.#reserve(1);
    this.#bytes[at] = value;
  }

  /** Appends bytes that are MessagePack already. */
  raw(bytes: Uint8Array): void {
    const at = this.#reserve(bytes.length);
    this.#bytes.set(bytes, at);
  }

  number(value: number): void {
    if (!Number.isSafeInteger(value)) {
      const at = this.#begin(0xcb, 8);
      this.#bytes.writeDoubleBE(value, at);
    } else if (value >= 2 ** 32 || value < -(2 ** 31)) this.bigint(BigInt(value));
    else if (value >= 0x80) this.#unsigned(0xcc, value);
    else if (value >= -0x20) this.octet(value);
    else {
      const form = value >= -0x80 ? 0 : value >= -0x8000 ? 1 : 2;
      const at = this.#begin(0xd0 + form, 1 << form);
      this.#bytes.writeIntBE(value, at, 1 << form);
    }
  }

  bigint(value: bigint): void {
    const at = this.#begin(value < 0n ? 0xd3 : 0xcf, 8);
    this.#bytes.writeBigUInt64BE(BigInt.asUintN(64, value), at);
  }

  text(value: string): void {
    const length = Buffer.byteLength(value);
    if (length < 32) this.octet(0xa0 | length);
    else this.#unsigned(0xd9, length);
    const at = this.#reserve(length);
    this.#bytes.write(value, at);
  }

  binary(bytes: Uint8Array): void {
    this.#unsigned(0xc4, bytes.length);
    this.raw(bytes);
  }

  extension(type: number, data: Uint8Array): void {
    const form = FIXED_EXTENSIONS.indexOf(data.length);
    if (form >= 0) this.octet(0xd4 + form);
    else this.#unsigned(0xc7, data.length);
    this.octet(type);
    this.raw(data);
  }

  // The 32-bit form of a shorter array or map would mark it as coming from JSON.

  arrayHeader(count: number): void {
    if (count < 16) this.octet(0x90 | count);
    else this.#unsigned(0xdb, count, 1);
  }

  mapHeader(count: number): void {
    if (count < 16) this.octet(0x80 | count);
    else this.#unsigned(0xdd, count, 1);
  }

  /** Writes a number in a family whose members, from `head` on, have the widths 1, 2 and 4. */
  #unsigned(head: number, value: number, formMin = 0): void {
    const form = value < 0x100 ? formMin : value < 0x10000 ? 1 : 2;
    const at = this.#begin(head + form, 1 << form);
    this.#bytes.writeUIntBE(value, at, 1 << form);
  }

  #begin(head: number, length: number): number {
    this.octet(head);
    return this.#reserve(length);
  }

  /** Moves on, and returns the former position. It may replace the buffer. */
  #reserve(length: number): number {
    const start = this.#at;
    this.#at += length;
    if (this.#at > this.#bytes.length) {
      const grown = Buffer.allocUnsafe(Math.max(2 * this.#bytes.length, this.#at + SPARE_BYTES));
      this.#bytes.copy(grown, 0, 0, start);
      this.#bytes = grown;
    }
    return start;
  }
}
