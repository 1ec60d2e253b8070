/** Converts message bodies and handlers' results to JSON, and warns if that loses data. */

import { types } from "node:util";

/**
 * Matches JSON text in which `JSON.stringify` may have lost data. For example, a Set, a Map or a Promise becomes `{}`.
 * The pattern also matches the output for byte arrays and for unpaired surrogates. If the text matches, `toJson`
 * encodes the value again with a replacer function, which is too slow to use for every value.
 */
const SUSPECT = /\{\}|\{"type":"Buffer"|\{"0":|\\ud[89a-f]/;
const warned = new Set<string>();

/** Return the class of an object that has no JSON form, such as a Promise, a Map or a Blob. */
export function opaqueKind(value: unknown): string | undefined {
  if (typeof value !== "object" || !value || "toJSON" in value || !Object.getPrototypeOf(value)) return undefined;
  return (value as { [Symbol.toStringTag]?: string })[Symbol.toStringTag];
}

/**
 * Encode a value as JSON. As in the Python client, a nested Set becomes an array, and a nested Map becomes an object. A
 * warning is emitted for any other value that JSON cannot represent without loss.
 */
export function toJson(root: unknown): string | undefined {
  const plain = JSON.stringify(root) as string | undefined;
  function replace(this: Record<string, unknown>, key: string, value: unknown): unknown {
    // Do not convert a top-level Set or Map, because handlers return those by accident. For example, the handler `({ id
    // }) => seen.add(id)` returns the whole Set `seen`.
    if (value !== root && types.isSet(value)) return [...value];
    if (value !== root && types.isMap(value) && [...value.keys()].every((each) => typeof each !== "object"))
      return Object.fromEntries(value as Map<string, unknown>);
    const kind = types.isNativeError(value) ? "Error" : types.isRegExp(value) ? "RegExp" : opaqueKind(value);
    if (types.isUint8Array(this[key])) warn("bytes, which arrive as an object. Convert them to base64");
    else if (kind) warn(`a value of type ${kind}, whose content JSON drops. Convert it to a JSON value`);
    else if (typeof value === "string" && /\p{Surrogate}/u.test(value))
      warn("half a surrogate pair, which other languages may refuse. Call toWellFormed() on text that you cut");
    return value;
  }
  try {
    return plain && SUSPECT.test(plain) ? JSON.stringify(root, replace) : plain;
  } catch {
    warn("a Set or Map that arrives empty, because it holds a cycle or a bigint. Convert it to a JSON value");
    return plain;
  }
}

/**
 * Parse valid JSON, but return each number, boolean and null as a string with its source text. Large integers thus keep
 * all their digits. The function puts quotes around those values before it calls `JSON.parse`. A reviver function
 * cannot do the job, because before Node.js 21 a reviver has no access to the source text.
 */
export function parseAsTexts(json: string): unknown {
  const quoted = (token: string) => (token.startsWith('"') ? token : `"${token}"`);
  return JSON.parse(json.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|[\w.+-]+/g, quoted));
}

function warn(loss: string): void {
  if (!warned.has(loss)) process.emitWarning(`A body or a handler's result has ${loss}.`, "TrimaranWarning");
  warned.add(loss);
}
