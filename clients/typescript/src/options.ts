/** The options of the methods that send messages or make requests. */

import type { MessageOptions } from "./codec.js";

export interface CallOptions {
  /** Makes your own retries safe: for ten minutes, a repetition with the same key has no effect. */
  idempotencyKey?: string;
  /** Aborts the call, which may still take effect. */
  signal?: AbortSignal;
}

export interface SendOptions extends MessageOptions, CallOptions {}

export interface PublishOptions extends SendOptions {
  routingKey?: string;
}

export interface RequestOptions extends SendOptions {
  /** How long to wait for the reply. The default is 30,000. It is also the default of `ttlMs`. */
  timeoutMs?: number;
}
