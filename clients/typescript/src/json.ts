/** Writes and reads JSON without changing a value. An integer that a `number` cannot hold exactly is a `bigint`. */

import { types } from "node:util";
import { isExactTime, timestampOf } from "./times.js";

/** A deeper value goes through the replacer, which also finds cycles. */
const PLAIN_DEPTH_MAX = 32;
const LONG_INTEGER = /(?:^|[\s:,[])-?\d{16}/;
const INTEGER = /^-?\d+$/;

/** An object or array that is being written. */
interface Ancestor {
  key: string;
  /** The value as its parent holds it. */
  given: unknown;
  /** The value after `toJSON`. */
  value: object;
  /** The value after the replacer. */
  written: object;
}

/**
 * Encode a value as `JSON.stringify` does, but throw `TypeError` if any content would be lost. A `bigint` keeps its
 * digits, a nested Set becomes an array, and a nested Map becomes an object.
 *
 * `timePlaces` matches the places, such as `.messages[0].at`, where a Temporal value must be a timestamp of the HTTP API.
 */
export function toJson(value: unknown, timePlaces?: RegExp): string {
  return JSON.stringify(value, isPlain(value, 0) ? undefined : newReplacer(timePlaces));
}

/** Like `JSON.parse`, but an integer outside the safe range of `number` becomes a `bigint`. */
export function fromJson(json: string): unknown {
  // A reviver makes parsing several times slower.
  return JSON.parse(json, LONG_INTEGER.test(json) ? exactInteger : undefined);
}

function exactInteger(_key: string, value: unknown, { source = "" }: { source?: string }): unknown {
  return typeof value === "number" && !Number.isSafeInteger(value) && INTEGER.test(source) ? BigInt(source) : value;
}

/** Whether the replacer would leave a value as it is. Any replacer makes `JSON.stringify` several times slower. */
function isPlain(value: unknown, depth: number): boolean {
  if (typeof value === "string" || typeof value === "boolean" || value === null) return true;
  if (typeof value === "number") return Math.abs(value) <= Number.MAX_SAFE_INTEGER;
  if (typeof value !== "object" || depth > PLAIN_DEPTH_MAX) return false;
  if ("toJSON" in value) return isPlainDate(value);
  if (Array.isArray(value)) {
    for (const item of value) if (!isPlain(item, depth + 1)) return false;
    return true;
  }
  if (Object.getPrototypeOf(value) !== Object.prototype && !isPlainInstance(value)) return false;
  for (const name in value) {
    const member = (value as Record<string, unknown>)[name];
    if (member !== undefined && !isPlain(member, depth + 1)) return false;
  }
  return true;
}

function isPlainDate(value: object): boolean {
  if (!types.isDate(value) || Object.getPrototypeOf(value) !== Date.prototype) return false;
  return Object.getOwnPropertyNames(value).length === 0 && !Number.isNaN(value.getTime());
}

/** Whether an object keeps its content in properties. The result of `JSON.rawJSON` does too, and is written as it is. */
function isPlainInstance(value: object): boolean {
  return !(Symbol.toStringTag in value) && !types.isBoxedPrimitive(value) && !opaqueKind(value);
}

/** Return a replacer for one call of `JSON.stringify`, which has applied any `toJSON` before it calls the replacer. */
function newReplacer(timePlaces: RegExp | undefined) {
  const ancestors: Ancestor[] = [];
  const placeOf = (key: string) =>
    ancestors
      .map(({ written }, depth) => {
        const step = ancestors[depth + 1]?.key ?? key;
        return Array.isArray(written) ? `[${step}]` : `.${step}`;
      })
      .join("");
  const refusal = (key: string, what: string, remedy = "Convert it to a JSON value") =>
    new TypeError(`JSON cannot represent ${what}${ancestors.length ? ` at ${placeOf(key)}` : ""}. ${remedy}.`);

  function replacePrimitive(key: string, value: unknown, holder: object): unknown {
    if (typeof value === "string" || typeof value === "boolean") return value;
    if (typeof value === "bigint") return JSON.rawJSON(String(value));
    if (typeof value === "number") {
      if (!Number.isFinite(value)) throw refusal(key, String(value), "Send null or a string instead");
      // Without an exponent, a receiver would take the rounded digits for an exact integer.
      return Math.abs(value) > Number.MAX_SAFE_INTEGER ? JSON.rawJSON(value.toExponential()) : value;
    }
    // An object loses nothing if these members are left out. In an array, they would become null.
    if ((value === undefined || key === "toJSON") && ancestors.length && !Array.isArray(holder)) return undefined;
    throw refusal(key, `a value of type ${typeof value}`);
  }

  function replaceObject(key: string, value: object): object {
    // A Set or Map is converted only inside another value, because handlers return them by accident. For example, the
    // handler `({ id }) => seen.add(id)` returns the whole Set `seen`.
    const kind = opaqueKind(value);
    if (!kind) return value;
    if (ancestors.length && types.isSet(value)) return [...value];
    if (!ancestors.length || !types.isMap(value)) throw refusal(key, `a value of type ${kind}`);
    const keys = [...value.keys()].filter((each) => ["string", "number", "bigint"].includes(typeof each)).map(String);
    if (new Set(keys).size < value.size)
      throw refusal(key, "the keys of the Map", "Use strings, or send an array of pairs");
    // An ordinary object would sort the keys that are integers.
    return new Proxy(Object.fromEntries(value as Map<string, unknown>), { ownKeys: () => keys });
  }

  return function replace(this: Record<string, unknown>, key: string, value: unknown): unknown {
    while (ancestors.length && ancestors.at(-1)?.written !== this) ancestors.pop();
    if (timePlaces && typeof value === "string" && isExactTime(this[key]) && timePlaces.test(placeOf(key)))
      return timestampOf(key, this[key]);
    if (typeof value !== "object") return replacePrimitive(key, value, this);
    const given = this[key];
    if (value === null) {
      if (types.isDate(given) && Number.isNaN(given.getTime())) throw refusal(key, "an invalid Date");
      return value;
    }
    // Node.js gives a Buffer a `toJSON`, whose result no receiver turns back into bytes.
    if (types.isUint8Array(value) || (types.isUint8Array(given) && "type" in value && value.type === "Buffer"))
      throw refusal(key, "bytes", "Convert them to base64, or send them as the whole body");
    if (JSON.isRawJSON(value)) return value;
    if (types.isBoxedPrimitive(value)) return replacePrimitive(key, value.valueOf(), this);
    // A `toJSON` may return a new object each time, and may end a cycle by looking at its key.
    if (ancestors.some((each) => each.value === value || (each.given === given && each.key === key)))
      throw refusal(key, "a value that contains itself");
    const written = replaceObject(key, value);
    ancestors.push({ key, given, value, written });
    return written;
  };
}

/** Return the class of an object whose content is not in its properties, such as a Promise, an Error or a Blob. */
function opaqueKind(value: object): string | undefined {
  if (value instanceof Error) return "Error";
  const tag = Object.prototype.toString.call(value);
  if (tag === "[object Object]" || Array.isArray(value)) return undefined;
  // A class of the application may set `Symbol.toStringTag`, and still keep its content in properties.
  const kind = tag.slice("[object ".length, -1);
  return kind in globalThis || Symbol.iterator in value || !Object.keys(value).length ? kind : undefined;
}
