/** The types that describe one call to the cluster. With its retries, a call may make several HTTP requests. */

import type { TrimaranError } from "./errors.js";
import type { Response } from "./http.js";

export interface Call {
  method: string;
  path: string;
  body?: unknown;
  headers?: Record<string, string>;
  /** By default, a write gets a random key. Pass `null` to send no key, if the request is safe to repeat anyway. */
  idempotencyKey?: string | null;
  signal?: AbortSignal;
  /** The duration of a long poll, which is added to each attempt's timeout. */
  waitMs?: number;
  /**
   * The timeout of the first attempt. The timeout doubles after each attempt that times out, because the nodes may be
   * slow rather than down. The doubling stops at the client's `attemptTimeoutMs`.
   */
  attemptTimeoutMs?: number;
  retryTimeoutMs?: number;
  /**
   * The time at which this send began to wait for earlier sends of the same message group. The retry timeout counts
   * from this time.
   */
  queuedAt?: number;
  /** Whether the call starts at once, even if the limit on concurrent requests is reached. */
  isUrgent?: boolean;
  /**
   * Whether the call exchanges an OIDC token for a temporary access key. Such a call is sent without an access key, and
   * does not keep the process alive.
   */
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

/**
 * A call that a consumer makes. By default, the call is a POST without an idempotency key. Its default path is the path
 * of the consumer's queue followed by `route`, such as `/ack`.
 */
export type Request = Partial<Call> & { route?: string };
export type Post = <T>(request: Request) => Promise<Result<T>>;
