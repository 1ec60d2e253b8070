/** The errors of the client, and those that a handler throws to choose how its message is settled. */

import { type Milliseconds, millisecondsOf, retryAfterMs } from "./times.js";
import type { ProblemOut } from "./wire.js";

/** The longest delay of `setTimeout`. */
const TIMER_MS_MAX = 2 ** 31 - 1;

/** `"not_done"` if a failed request had no effect, and `"unknown"` if it may have taken effect. */
export type Outcome = "not_done" | "unknown";

/** The base class of the client's errors. */
export class TrimaranError extends Error {
  override name = "TrimaranError";
}

/** The cluster, or a proxy in front of it, rejected the request. */
export class APIError extends TrimaranError {
  override name = "APIError";
  /** A stable identifier such as `"queue-not-found"`. It is empty if the response did not come from a node. */
  readonly type: string;

  constructor(
    readonly status: number,
    readonly problem: Partial<ProblemOut>,
    readonly outcome: Outcome = "not_done",
    path = "",
  ) {
    super(describe(status, problem, path));
    this.type = typeOf(problem);
  }
}

function typeOf(problem: Partial<ProblemOut>): string {
  return typeof problem.type === "string" ? problem.type.replace(/.*:/, "") : "";
}

/** Return the text of an `APIError`. `path` is that of the request, or empty. */
function describe(status: number, problem: Partial<ProblemOut>, path: string): string {
  const text = (part: unknown) => (typeof part === "string" ? part.replace(/\.$/, "") : "");
  const title = text(problem.title ?? `HTTP ${status}`);
  const name = missingName(problem, path);
  const detail = name ? `${title}: ${name}` : text(problem.detail);
  // Many details begin with the title, which is then not repeated.
  const cause = detail.slice(0, title.length) === title ? [detail] : [title, detail];
  // The node's remedy for a missing key explains HTTP authentication. Say instead how to give this client a key.
  const needsKey = status === 401 && problem.subtype === "key-required";
  const remedy = needsKey ? "Set TRIMARAN_KEY to ID:SECRET, or pass the option key" : text(problem.remedy);
  return [...cause, remedy].flatMap((sentence) => (sentence ? `${sentence}.` : [])).join(" ");
}

/** Return the name of the queue, topic or schedule that was not found, if the response or the path has it. */
function missingName(problem: Partial<ProblemOut>, path: string): string | undefined {
  const type = typeOf(problem);
  if (type === "queue-not-found" && problem.queue) return problem.queue;
  const [, kind, name] = /^\/v1\/(queue|topic|schedule)s\/([^/?]+)/.exec(path) ?? [];
  return kind && type === `${kind}-not-found` ? name : undefined;
}

/** No node completed the request in time. `failures` has the last failure of each node, by URL. */
export class Unavailable extends TrimaranError {
  override name = "Unavailable";

  constructor(
    readonly outcome: Outcome,
    readonly failures: Readonly<Record<string, string>>,
  ) {
    const causes = Object.entries(failures).map(([url, cause]) => `${url}: ${cause.replace(/\.$/, "")}`);
    const remedy = "Check that the nodes are running, and that urls or TRIMARAN_URL points to them";
    const advice =
      outcome === "unknown"
        ? " The request may have taken effect. To repeat a send safely, give it an idempotencyKey from the start, and" +
          " repeat it with that key within five minutes."
        : "";
    super(`No node completed the request (outcome: ${outcome}). ${causes.join("; ")}. ${remedy}.${advice}`);
  }
}

/** The message's lease expired, or the message was cancelled. Another consumer may have received it. */
export class LeaseLost extends TrimaranError {
  override name = "LeaseLost";
}

/** A request was sent, but it was dead-lettered, removed, acked without a reply, or not answered in time. */
export class NoReply extends TrimaranError {
  override name = "NoReply";

  constructor(
    readonly messageId: number,
    readonly reason: string,
  ) {
    super(`Message ${messageId} got no reply: ${reason}`);
  }
}

export interface RetryLaterOptions {
  /** Throttle the queue, as after a 429: no consumer gets a message during the delay, for at most an hour. */
  wholeQueue?: boolean;
}

/**
 * Throw this in a handler to postpone its message without counting an attempt. A delay that is a string is read as a
 * Retry-After header, which has seconds or a date.
 */
export class RetryLater extends Error {
  override name = "RetryLater";

  readonly delayMs: number;
  readonly wholeQueue: boolean;

  constructor(delay: Milliseconds | string, options: RetryLaterOptions = {}) {
    checkOptions(options, ["wholeQueue"]);
    const delayMs = typeof delay === "string" ? retryAfterMs(delay) : millisecondsOf("The delay", delay);
    const wholeQueue = options.wholeQueue ?? false;
    super("postponed by the consumer", { cause: { trimaran: "RetryLater", delayMs, wholeQueue } });
    this.wholeQueue = wholeQueue;
    this.delayMs = Math.max(0, Math.ceil(delayMs));
  }
}

/** Throw this in a handler to dead-letter its message now. The text becomes the dead letter's reason. */
export class DeadLetter extends Error {
  override name = "DeadLetter";
  /** @internal */
  override cause: unknown = (this as Error).cause ?? { trimaran: "DeadLetter" };
}

/**
 * Rebuild a `RetryLater` or `DeadLetter` that was thrown in a worker thread, and return any other error unchanged.
 *
 * An error that is passed between threads loses its class, but keeps its `cause`. Both classes therefore store their
 * name in `cause`, and this function recognizes them by that name.
 */
export function restored(error: unknown): unknown {
  const { cause, message } = Object(error) as {
    cause?: { trimaran?: string; delayMs: number } & RetryLaterOptions;
    message?: string;
  };
  if (error instanceof RetryLater || error instanceof DeadLetter) return error;
  if (cause?.trimaran === "RetryLater") return new RetryLater(cause.delayMs, { wholeQueue: cause.wholeQueue });
  return cause?.trimaran === "DeadLetter" ? new DeadLetter(message) : error;
}

/** Refuse an option that would have no effect, such as `delay` for `delayMs`. Types do not find it in JavaScript. */
export function checkOptions(options: object, known: readonly string[]): void {
  for (const [name, value] of Object.entries(options)) {
    if (value != null && !known.includes(name))
      throw new TypeError(`There is no option ${name}. The options are ${known.join(", ")}.`);
  }
}

export function checkInteger(name: string, value: number, least: number, most: number): number {
  if (Number.isInteger(value) && least <= value && value <= most) return value;
  throw new RangeError(`${name} must be an integer from ${least} to ${most}, not the ${typeof value} ${value}`);
}

export function checkMilliseconds(name: string, duration: Milliseconds, least: number, most = TIMER_MS_MAX): number {
  return checkInteger(name, millisecondsOf(name, duration), least, most);
}
