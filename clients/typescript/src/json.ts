/** Converts message bodies and handlers' results to JSON, and warns if that loses data. */

import { types } from "node:util";

/**
 * Matches what `JSON.stringify` writes for a Set, a Map, a Promise, bytes or half a surrogate pair. Only a value whose
 * JSON matches is encoded a second time, with the slower replacer function.
 */
const SUSPECT = /\{\}|\{"type":"Buffer"|\{"0":|\\ud[89a-f]/;
const warned = new Set<string>();

/** Return the class of an object that has no JSON form, such as a Promise, a Map or a Blob. */
export function opaqueKind(value: unknown): string | undefined {
  if (typeof value !== "object" || !value || "toJSON" in value || !Object.getPrototypeOf(value)) return undefined;
  return (value as { [Symbol.toStringTag]?: string })[Symbol.toStringTag];
}

/**
 * Encode a value as JSON. A nested Set becomes an array and a nested Map an object, as in the Python client. Any other
 * value whose content JSON would lose causes a warning.
 */
export function toJson(root: unknown): string | undefined {
  const plain = JSON.stringify(root) as string | undefined;
  function replace(this: Record<string, unknown>, key: string, value: unknown): unknown {
    // Do not convert a top-level Set or Map: a handler such as `({ id }) => seen.add(id)` returns it by accident.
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
 * Parse valid JSON, but return each number, boolean and null as its source text, so that large integers keep their
 * digits. The tokens are quoted before parsing, because a reviver gets the source text only from Node.js 21 on.
 */
export function parseAsTexts(json: string): unknown {
  const quoted = (token: string) => (token.startsWith('"') ? token : `"${token}"`);
  return JSON.parse(json.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|[\w.+-]+/g, quoted));
}

function warn(loss: string): void {
  if (!warned.has(loss)) process.emitWarning(`A body or a handler's result has ${loss}.`, "TrimaranWarning");
  warned.add(loss);
}
