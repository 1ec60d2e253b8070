/** Writes and reads JSON without changing a value. An integer that a `number` cannot hold exactly is a `bigint`. */

import { types } from "node:util";

/** A deeper value takes the slow path, which also finds cycles. */
const PLAIN_DEPTH_MAX = 32;
const LONG_INTEGER = /(?:^|[\s:,[])-?\d{16}/;
const INTEGER = /^-?\d+$/;

/**
 * Encode a value as JSON. A nested Set becomes an array, and a nested Map becomes an object. Throws `TypeError` if JSON
 * would lose any content.
 */
export function toJson(value: unknown): string {
  return isPlain(value, 0) ? JSON.stringify(value) : write(value, "", []);
}

/** Like `JSON.parse`, but an integer outside the safe range of `number` becomes a `bigint`. */
export function fromJson(json: string): unknown {
  // A reviver makes parsing several times slower.
  return JSON.parse(json, LONG_INTEGER.test(json) ? exactInteger : undefined);
}

function exactInteger(_key: string, value: unknown, context?: { source?: string }): unknown {
  if (typeof value !== "number" || Number.isSafeInteger(value)) return value;
  return context?.source && INTEGER.test(context.source) ? BigInt(context.source) : value;
}

/** Whether `JSON.stringify`, which is much faster than `write`, gives the right text. */
function isPlain(value: unknown, depth: number): boolean {
  if (typeof value === "string" || typeof value === "boolean" || value === null) return true;
  if (typeof value === "number") return Math.abs(value) <= Number.MAX_SAFE_INTEGER;
  if (typeof value !== "object" || depth > PLAIN_DEPTH_MAX || "toJSON" in value) return false;
  if (Array.isArray(value)) {
    for (const item of value) if (!isPlain(item, depth + 1)) return false;
    return true;
  }
  if (Object.getPrototypeOf(value) !== Object.prototype) return false;
  for (const name in value) {
    const member = (value as Record<string, unknown>)[name];
    if (member !== undefined && !isPlain(member, depth + 1)) return false;
  }
  return true;
}

function write(given: unknown, path: string, ancestors: unknown[]): string {
  const refusal = (what: string, remedy = "Convert it to a JSON value") =>
    new TypeError(`JSON cannot represent ${what}${path && ` at ${path}`}. ${remedy}.`);
  if (types.isUint8Array(given)) throw refusal("bytes", "Convert them to base64, or send them as the whole body");
  if (types.isDate(given) && Number.isNaN(given.getTime())) throw refusal("an invalid Date");
  const value = unwrapped(given);
  if (typeof value === "string" || typeof value === "boolean" || value === null) return JSON.stringify(value);
  if (typeof value === "bigint") return String(value);
  if (typeof value === "number") {
    if (!Number.isFinite(value)) throw refusal(String(value), "Send null or a string instead");
    // Without an exponent, a receiver would take the rounded digits for an exact integer.
    return Math.abs(value) > Number.MAX_SAFE_INTEGER ? value.toExponential() : JSON.stringify(value);
  }
  if (typeof value !== "object") throw refusal(`a value of type ${typeof value}`);
  if (ancestors.includes(given)) throw refusal("a value that contains itself");
  // A Set or Map is converted only inside another value, because handlers return them by accident. For example, the
  // handler `({ id }) => seen.add(id)` returns the whole Set `seen`.
  const isNested = ancestors.length > 0;
  const inner = (part: unknown, step: string) => write(part, path + step, [...ancestors, given]);
  if (Array.isArray(value) || (isNested && types.isSet(value)))
    return `[${Array.from(value as Iterable<unknown>, (item, index) => inner(item, `[${index}]`)).join()}]`;
  let members: [unknown, unknown][];
  if (isNested && types.isMap(value)) {
    members = [...value];
    const keys = members.map(([key]) => key).filter((key) => ["string", "number", "bigint"].includes(typeof key));
    if (new Set(keys.map(String)).size < members.length)
      throw refusal("the keys of the Map", "Use strings, or send an array of pairs");
  } else {
    const kind = opaqueKind(value);
    if (kind) throw refusal(`a value of type ${kind}`);
    members = Object.entries(value);
  }
  const present = members.filter(([, member]) => member !== undefined);
  return `{${present.map(([key, member]) => `${JSON.stringify(String(key))}:${inner(member, `.${String(key)}`)}`).join()}}`;
}

/** Return what `JSON.stringify` would encode in place of an object: its own JSON form, or the primitive in it. */
function unwrapped(value: unknown): unknown {
  if (typeof value !== "object" || !value) return value;
  if ("toJSON" in value && typeof value.toJSON === "function") return (value as { toJSON(): unknown }).toJSON();
  return types.isBoxedPrimitive(value) ? value.valueOf() : value;
}

/** Return the class of an object whose content is not in its properties, such as a Promise, an Error or a Blob. */
function opaqueKind(value: object): string | undefined {
  if (value instanceof Error) return "Error";
  const kind = Object.prototype.toString.call(value).slice("[object ".length, -1);
  return kind === "Object" || !Object.getPrototypeOf(value) ? undefined : kind;
}
