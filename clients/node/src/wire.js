/** Converts between protobuf bytes and plain objects, with `protobufjs`. */

import protobuf from 'protobufjs/light.js';

import schema from './generated/schema.json' with { type: 'json' };

const PLAIN = { longs: BigInt, defaults: true };
const ROOT = protobuf.Root.fromJSON(schema);

/** The bytes are not a valid message of the expected type. */
export class Malformed extends Error {
  name = 'Malformed';
}

/** Decodes and encodes one message type of `annulus.v1`. */
export class Codec {
  #type;

  /** @param {string} name @param {string} [skip] a field to treat as unknown, so that its contents are never parsed */
  constructor(name, skip) {
    const root = skip ? protobuf.Root.fromJSON(schema) : ROOT;
    this.#type = root.lookupType(`annulus.v1.${name}`);
    if (skip) this.#type.remove(this.#type.fields[skip]);
  }

  /**
   * Returns every field, with null for an absent optional one; throws `Malformed`.
   * A 64-bit number is a BigInt, and a `bytes` field is a view of the input.
   *
   * @param {Buffer} bytes @returns {any}
   */
  decode(bytes) {
    let message;
    try {
      message = this.#type.decode(bytes);
    } catch (cause) {
      throw new Malformed(`${this.#type.name}: ${/** @type {Error} */ (cause).message}`, { cause });
    }
    return fillAbsent(this.#type, this.#type.toObject(message, PLAIN));
  }

  /** Writes the fields in number order and omits defaults, as the servers do. @param {object} fields */
  encode(fields) {
    return /** @type {Buffer} */ (this.#type.encode(this.#type.fromObject(fields)).finish());
  }
}

/**
 * `toObject` gives no default to an `optional` field or a member of a `oneof`.
 *
 * @param {protobuf.Type} type @param {Record<string, any>} fields
 */
function fillAbsent(type, fields) {
  for (const { name, repeated, resolvedType } of type.fieldsArray) {
    const value = (fields[name] ??= null);
    if (value === null || !(resolvedType instanceof protobuf.Type)) continue;
    for (const nested of repeated ? value : [value]) fillAbsent(resolvedType, nested);
  }
  return fields;
}
