/** The errors of the client, and those that a handler throws to choose how its message is settled. */

import type { ProblemOut } from "./wire.js";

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
  ) {
    const parts = new Set([problem.title ?? `HTTP ${status}`, problem.detail, problem.remedy]);
    super([...parts].flatMap((part) => (typeof part === "string" && part ? part.replace(/\.?$/, ".") : [])).join(" "));
    this.type = typeof problem.type === "string" ? problem.type.replace(/.*:/, "") : "";
  }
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
    super(`No node completed the request (outcome: ${outcome}). ${causes.join("; ")}. ${remedy}.`);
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

/** Throw this in a handler to postpone its message without counting an attempt. */
export class RetryLater extends Error {
  override name = "RetryLater";

  readonly delayMs: number;

  constructor(delayMs: number) {
    super("postponed by the consumer", { cause: { trimaran: "RetryLater", delayMs } });
    this.delayMs = checkInteger("delayMs", Math.ceil(delayMs), 0, 365 * 24 * 3_600_000);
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
  const { cause, message } = Object(error) as { cause?: { trimaran?: string; delayMs: number }; message?: string };
  if (error instanceof RetryLater || error instanceof DeadLetter) return error;
  if (cause?.trimaran === "RetryLater") return new RetryLater(cause.delayMs);
  return cause?.trimaran === "DeadLetter" ? new DeadLetter(message) : error;
}

export function checkInteger(name: string, value: number, least: number, most: number): number {
  if (Number.isInteger(value) && least <= value && value <= most) return value;
  throw new RangeError(`${name} must be an integer from ${least} to ${most}, not the ${typeof value} ${value}`);
}
