/** A message, as its handler sees it. */

import { type Attributes, type MessageOptions, decodeAttributes, decodeBody, encodeMessage, textOf } from "./codec.js";
import { watchForDuplicate } from "./duplicates.js";
import { TrimaranError, checkOptions } from "./errors.js";
import { toJson } from "./json.js";
import type { Lease } from "./leases.js";
import { type DuplicateOptions, OPTIONS, type SendOptions } from "./options.js";
import type { DeliveredOut, SendsIn } from "./wire.js";

/** The part of a `Queue` that `sendWithAck` needs. `send` is listed only so that TypeScript can infer `T`. */
interface Destination<T> {
  readonly name: string;
  send(body: T, options?: SendOptions): Promise<number>;
}

export interface Message<T = unknown> {
  /** The message's id within its queue. */
  readonly id: number;
  readonly body: T;
  /** The body as it was sent. */
  readonly text: string;
  readonly attributes: Attributes;
  /** The number of this delivery, starting at 1. */
  readonly attempt: number;
  /** The message as the HTTP API returned it, with its group, key, routing key and times. */
  readonly raw: Readonly<DeliveredOut>;
  /**
   * Aborts when the message's lease is lost, or when the timeout of `consumer.stop()` expires. If the handler has read
   * this property and the signal aborts, the message is not acked, because the handler may have returned early.
   */
  readonly signal: AbortSignal;
  /** Send a message if and only if this one is acked. */
  sendWithAck<S>(queue: Destination<S>, body: NoInfer<S>, options?: MessageOptions & DuplicateOptions): void;
}

/** Decode a message. Its `sendWithAck` adds to `sends`. */
export function messageOf<T>(
  raw: DeliveredOut,
  lease: Lease,
  sends: SendsIn[],
  parse?: (text: string) => T,
): Message<T> {
  return {
    id: raw.message_id,
    body: parse ? parse(textOf(raw)) : (decodeBody(raw) as T),
    get text() {
      return textOf(raw);
    },
    attributes: decodeAttributes(raw),
    attempt: raw.attempt,
    raw,
    get signal() {
      lease.isWatched = true;
      return lease.aborter.signal;
    },
    sendWithAck({ name }, body, options = {}) {
      if (lease.isSettling) throw new TrimaranError("sendWithAck must be called before the handler ends.");
      checkOptions(options, OPTIONS.sendWithAck);
      const message = encodeMessage(body, options);
      toJson(message); // Throws now, in the handler, if an attribute or an option is invalid.
      watchForDuplicate(message, options);
      const step = sends.find((each) => each.queue === name);
      if (step) step.messages.push(message);
      else sends.push({ queue: name, messages: [message] });
    },
  };
}
