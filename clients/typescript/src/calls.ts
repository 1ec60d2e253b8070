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
  /**
   * The timeout of the first attempt. The nodes may only be slow, so it doubles after each attempt that times out, up
   * to the client's `attemptTimeoutMs`.
   */
  attemptTimeoutMs?: number;
  retryTimeoutMs?: number;
  /** When the call began to wait behind earlier sends of its group. The retry timeout counts from this time. */
  queuedAt?: number;
  /** Whether the call starts at once, even if the limit on concurrent requests is reached. */
  isUrgent?: boolean;
  /** Whether the call exchanges a token for a temporary key. It then sends no key, and lets the process exit. */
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

/** A consumer's call. By default it is a POST without an idempotency key, to the queue's path followed by `route`. */
export type Request = Partial<Call> & { route?: string };
export type Post = <T>(request: Request) => Promise<Result<T>>;
