/** The types of one call to the cluster. A call is retried, so it may consist of several HTTP requests. */

import type { TrimaranError } from "./errors.js";
import type { Response } from "./http.js";

export interface Call {
  method: string;
  path: string;
  body?: unknown;
  headers?: Record<string, string>;
  /** The default for a write is a random key. `null` is for requests that are safe to repeat without one. */
  idempotencyKey?: string | null;
  signal?: AbortSignal;
  /** The duration of a long poll, which is added to each attempt's timeout. */
  waitMs?: number;
  /** It doubles with each timeout, up to the client's own, because the nodes may only be slow. */
  attemptTimeoutMs?: number;
  retryTimeoutMs?: number;
  /** Since when the call has waited behind others. That counts towards its retry timeout. */
  queuedAt?: number;
  /** Whether the request may pass those that wait for a connection. */
  isUrgent?: boolean;
  /** Whether this request gets a temporary key. It has no key itself, and does not keep the process alive. */
  isExchange?: boolean;
  /** Called whenever all nodes have failed, before the next round of attempts. */
  onOutage?: (error: TrimaranError) => void;
}

export interface Result<T> extends Response {
  document: T;
  /** Whether an earlier attempt, whose response was lost, may have taken effect. */
  isRepeat: boolean;
  /** When the successful attempt began, by `performance.now()`. */
  startedAt: number;
}

/** The part of `Nodes` that makes calls. */
export interface Caller {
  call<T>(call: Call): Promise<Result<T>>;
}

/** By default a POST without an idempotency key, to a `route` below the path of the consumer's queue. */
export type Request = Partial<Call> & { route?: string };
export type Post = <T>(request: Request) => Promise<Result<T>>;
