/**
 * Protobuf's wire format, as much of it as our messages need, read strictly.
 *
 * A message is described by a `Shape`; `decode` gives an object with every field in it, `encode` the
 * bytes in the order of field numbers, defaults left out: what our servers write.
 *
 * Stricter than protobuf asks for, since what comes in may be hostile and two readers must never
 * understand one message differently: a field that may come once comes once, a number fits its type,
 * lists have a bound, groups are refused. Fields that are not known are passed over.
 */

import { toBigInt } from './hashes/u64.js';

const VARINT = 0, FIXED64 = 1, BYTES = 2, FIXED32 = 5;

/** Not a message of its kind. */
export class Malformed extends Error {
  constructor(message) {
    super(message);
    this.name = 'Malformed';
  }
}

/**
 * How a field is read and written.
 *
 * @typedef {'u32' | 'u64' | 'bool' | 'enum' | 'bytes' | 'text' | Shape} Kind
 * @typedef {{ name: string, kind: Kind, most: number }} Field most: elements of a list; 0 if it may come once
 */

/** A field that may come once. @returns {Field} */
export const one = (name, kind) => ({ name, kind, most: 0 });

/** A list of at most `most` elements. @returns {Field} */
export const list = (name, kind, most) => ({ name, kind, most });

const DEFAULTS = { u32: 0, u64: 0n, bool: false, enum: 0, bytes: Buffer.alloc(0), text: '' };
/** @type {Set<Kind>} */
const NUMBERS = new Set(['u32', 'u64', 'bool', 'enum']);
// A byte order mark is text like any other: left out, two names could be read as one.
const UTF8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** A kind of message: its name and its fields by number. */
export class Shape {
  /** @param {string} name @param {Record<number, Field>} fields */
  constructor(name, fields) {
    this.name = name;
    /** Ascending, as an object keeps its whole-numbered keys. @type {Map<number, Field>} */
    this.fields = new Map(Object.entries(fields).map(([number, field]) => [Number(number), field]));
  }

  /** The message without any field. */
  empty() {
    const message = {};
    for (const field of this.fields.values()) message[field.name] = defaultOf(field);
    return message;
  }

  /**
   * The message in `bytes`, of which its own bytes are views; throws `Malformed`. O(bytes).
   *
   * @param {Buffer} bytes @returns {any}
   */
  decode(bytes) {
    try {
      return this.#decode(new Reader(bytes));
    } catch (error) {
      if (error instanceof Malformed) throw new Malformed(`${this.name}: ${error.message}`);
      throw error;
    }
  }

  #decode(reader) {
    const message = this.empty();
    const seen = new Set();
    while (!reader.ended) {
      const { number, wire } = reader.tag();
      const field = this.fields.get(number);
      if (field === undefined) {
        reader.skip(wire, number);
        continue;
      }
      if (field.most) {
        extend(message[field.name], field, reader, wire);
        continue;
      }
      if (seen.has(number)) throw new Malformed(`field ${field.name} twice`);
      seen.add(number);
      message[field.name] = element(field, reader, wire);
    }
    return message;
  }

  /** The bytes of `message`, whose values were checked or made here; what it has not is a default. */
  encode(message) {
    const writer = new Writer();
    for (const [number, field] of this.fields) {
      const value = message[field.name] ?? defaultOf(field);
      if (!field.most) {
        if (!isDefault(field, value)) put(writer, number, field.kind, value);
      } else if (!NUMBERS.has(field.kind)) {
        for (const each of value) put(writer, number, field.kind, each);
      } else if (value.length) {
        const packed = new Writer();
        for (const each of value) packed.number(each);
        put(writer, number, 'bytes', packed.finish());
      }
    }
    return writer.finish();
  }
}

function defaultOf(field) {
  if (field.most) return [];
  return field.kind instanceof Shape ? null : DEFAULTS[field.kind];
}

function isDefault(field, value) {
  return field.kind === 'bytes' ? value.length === 0 : value === defaultOf(field);
}

/** One element, as its kind has it. */
function element(field, reader, wire) {
  const { name, kind } = field;
  if (wire !== (NUMBERS.has(kind) ? VARINT : BYTES)) {
    throw new Malformed(`field ${name} of wire type ${wire}`);
  }
  if (NUMBERS.has(kind)) return number(field, reader);
  const bytes = reader.bytes(name);
  if (kind === 'bytes') return bytes;
  if (kind !== 'text') return kind.decode(bytes);
  try {
    return UTF8.decode(bytes);
  } catch {
    throw new Malformed(`field ${name} is not valid UTF-8`);
  }
}

function number({ name, kind }, reader) {
  reader.varint();
  const { hi, lo } = reader;
  if (kind === 'u64') return toBigInt(hi, lo);
  if (kind === 'bool') return hi !== 0 || lo !== 0;
  // An enum is signed, and a negative one fills all 64 bits.
  if (kind === 'enum' && hi === -1 && lo < 0) return lo;
  if (hi !== 0 || (kind === 'enum' && lo < 0)) {
    throw new Malformed(`field ${name} is ${toBigInt(hi, lo)}, above its 32 bits`);
  }
  return lo >>> 0;
}

/** One element of a list, or numbers packed into one field. */
function extend(into, field, reader, wire) {
  const packed = NUMBERS.has(field.kind) && wire === BYTES;
  const from = packed ? new Reader(reader.bytes(field.name)) : reader;
  do {
    if (packed && from.ended) return;
    if (into.length >= field.most) {
      throw new Malformed(`field ${field.name} with more than ${field.most} elements`);
    }
    into.push(packed ? number(field, from) : element(field, from, wire));
  } while (packed);
}

/** Where reading is, and the number that was read last. */
class Reader {
  /** @param {Buffer} bytes */
  constructor(bytes) {
    this.source = bytes;
    this.at = 0;
    // Signed words.
    this.hi = 0;
    this.lo = 0;
  }

  get ended() {
    return this.at === this.source.length;
  }

  /** Reads a number into `hi` and `lo`. */
  varint() {
    let hi = 0, lo = 0;
    for (let shift = 0; shift < 70; shift += 7) {
      if (this.ended) throw new Malformed('ends inside a number');
      const byte = this.source[this.at++], bits = byte & 0x7f;
      if (shift < 32) lo |= bits << shift;
      // The fifth byte has bits of both words.
      if (shift === 28) hi = bits >> 4;
      if (shift > 28) hi |= bits << (shift - 32);
      if (byte < 0x80) {
        if (shift === 63 && bits > 1) throw new Malformed('a number above 64 bits');
        this.hi = hi;
        this.lo = lo;
        return;
      }
    }
    throw new Malformed('a number of more than ten bytes');
  }

  tag() {
    this.varint();
    const number = this.lo >>> 3, wire = this.lo & 7;
    if (this.hi !== 0 || number === 0) throw new Malformed('a field whose number is none');
    return { number, wire };
  }

  bytes(field) {
    this.varint();
    return this.#take(this.hi === 0 ? this.lo >>> 0 : Infinity, field);
  }

  skip(wire, field) {
    if (wire === VARINT) this.varint();
    else if (wire === BYTES) this.bytes(field);
    else if (wire === FIXED64) this.#take(8, field);
    else if (wire === FIXED32) this.#take(4, field);
    else throw new Malformed(`field ${field} of wire type ${wire}`);
  }

  #take(size, field) {
    if (size > this.source.length - this.at) throw new Malformed(`ends inside field ${field}`);
    this.at += size;
    return this.source.subarray(this.at - size, this.at);
  }
}

function put(writer, number, kind, value) {
  const wire = NUMBERS.has(kind) ? VARINT : BYTES;
  writer.number(number * 8 + wire);
  if (wire === VARINT) {
    writer.number(value);
  } else {
    const raw = kind instanceof Shape ? kind.encode(value) : kind === 'text' ? Buffer.from(value) : value;
    writer.number(raw.length);
    writer.bytes(raw);
  }
}

/** Small numbers are gathered, long bytes are not copied before the end. */
class Writer {
  #parts = [];
  #pending = [];

  /** @param {number | bigint | boolean} value not negative */
  number(value) {
    let rest = value;
    // A BigInt for each slot of a target would cost more than the rest of its epoch.
    if (rest > 0xffffffff) {
      for (rest = BigInt(rest); rest > 0xffffffffn; rest >>= 7n) this.#pending.push(Number(rest & 0x7fn) | 0x80);
    }
    for (rest = Number(rest); rest > 0x7f; rest >>>= 7) this.#pending.push((rest & 0x7f) | 0x80);
    this.#pending.push(rest);
  }

  bytes(raw) {
    this.#parts.push(Buffer.from(this.#pending), raw);
    this.#pending = [];
  }

  finish() {
    return Buffer.concat([...this.#parts, Buffer.from(this.#pending)]);
  }
}
