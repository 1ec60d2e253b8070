/** Converts between values and messages, as the Python client does. */

import { types } from "node:util";
import { opaqueKind, toJson } from "./json.js";
import type { DeliveredOut, MessageIn } from "./wire.js";

const CONTENT_TYPE = "content-type";
const OBJECT_OR_ARRAY = /^\s*[{[]/;

export type Attributes = Readonly<Record<string, string | number | boolean>>;

export interface MessageOptions {
  /** Deliver the message after this time. */
  delayMs?: number;
  /** Deliver the message at this time. */
  at?: Date;
  /** The message's lifetime. */
  ttlMs?: number;
  /** 0 to 9. Higher priorities are delivered first. */
  priority?: number;
  /** The message group, for ordering and fairness. */
  group?: string;
  /** Your own identifier, by which the message can be found. */
  key?: string;
  /** Send nothing if a message with the same `key` is waiting or leased. */
  unique?: boolean;
  /** Identifies duplicates within the queue's deduplication window. */
  dedupId?: string;
  attributes?: Attributes;
}

/** Encode a string as text, a `Uint8Array` as bytes, and any other value as JSON. */
export function encodeMessage(body: unknown, options: MessageOptions): MessageIn {
  const { delayMs, at, ttlMs, priority, group, key, unique, dedupId, attributes } = options;
  const [delay_ms, ttl_ms] = [delayMs, ttlMs].map((ms) => ms && Math.ceil(ms));
  const fields = { delay_ms, at: at?.toISOString(), ttl_ms, priority, group, key, unique };
  const message: MessageIn = { ...fields, dedup_id: dedupId, attributes: attributes && { ...attributes } };
  const labelled = (type: string) => ({ ...message, attributes: { [CONTENT_TYPE]: type, ...attributes } });
  if (types.isUint8Array(body)) return { ...message, body_base64: Buffer.from(body).toString("base64") };
  if (typeof body === "string") return { ...(OBJECT_OR_ARRAY.test(body) ? labelled("text/plain") : message), body };
  const kind = opaqueKind(body);
  const json = kind ? undefined : toJson(body);
  if (json === undefined) {
    throw new TypeError(
      `A body cannot be of type ${kind ?? typeof body}. Send a string, a Uint8Array or a JSON value.`,
    );
  }
  return { ...labelled("application/json"), body: json };
}

export function textOf({ body, body_base64 }: DeliveredOut): string {
  return body ?? Buffer.from(body_base64 ?? "", "base64").toString();
}

/**
 * Return a body as a JSON value, a string or bytes.
 *
 * Typed Python queues, SQS clients and `body_json` send JSON without a content type. So a body without a content type
 * is parsed too, if it looks like a JSON object or array.
 */
export function decodeBody(message: DeliveredOut): unknown {
  const type = message.attributes[CONTENT_TYPE];
  if (/^application\/(.*\+)?json\b/i.test(String(type))) return JSON.parse(textOf(message));
  if (message.body === undefined) return Buffer.from(message.body_base64 ?? "", "base64");
  return type === undefined && OBJECT_OR_ARRAY.test(message.body) ? jsonOrText(message.body) : message.body;
}

export function jsonOrText(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return text;
  }
}
