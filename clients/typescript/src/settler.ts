/** Acks and nacks the messages of one consumer. */

import { setImmediate } from "node:timers/promises";
import { inspect } from "node:util";
import type { Post, Request, Result } from "./calls.js";
import { reportDuplicate } from "./duplicates.js";
import { APIError, DeadLetter, LeaseLost, RetryLater, TrimaranError } from "./errors.js";
import { RECEIPTS_MAX } from "./leases.js";
import { traceHeaders } from "./tracing.js";
import type { CommittedOut, NackIn, ResultsOut, SendsIn } from "./wire.js";

const REASON_BYTES_MAX = 1000;
/**
 * The limits of a nack's traceback: an error and its causes. 8 stacks of 2,000 bytes fit the size that nodes accept.
 */
const TRACEBACK = { errorsMax: 8, bytesEach: 2000 };
/** The longest delay that the cluster accepts: ten years. */
const DELAY_MS_MAX = 10 * 366 * 24 * 3_600_000;
/** The size up to which acks share a request. A node accepts 128 KiB. */
const BATCH_BYTES_MAX = 120 * 1024;

interface Batch {
  receipts: string[];
  notes: Map<string, string>;
  bytes: number;
  result: Promise<Result<ResultsOut>>;
}

export class Settler {
  #batch: Batch | undefined;

  constructor(
    private readonly queue: string,
    private readonly post: Post,
  ) {}

  /** Ack a message. Acks from one turn of the event loop share a request. Rejects with `LeaseLost`. */
  async ack(receipt: string, note: string | undefined, isAlone = false): Promise<void> {
    const bytes = receipt.length + 3 + (note === undefined ? 0 : Buffer.byteLength(JSON.stringify([receipt, note])));
    const batch = isAlone ? this.#newBatch() : this.#batchFor(bytes);
    const position = batch.receipts.push(receipt) - 1;
    batch.bytes += bytes;
    if (note !== undefined) batch.notes.set(receipt, note);
    let result;
    try {
      result = await batch.result;
    } catch (error) {
      // A node or a proxy may have refused the note of another message, or the size of all notes.
      if (error instanceof APIError && batch.notes.size && batch.receipts.length > 1)
        return this.ack(receipt, note, true);
      throw error;
    }
    const { document, isRepeat } = result;
    // If this ack was retried, a rejected receipt is not an error. An earlier attempt, whose response was lost, may
    // already have acked the message.
    if (document.results[position]?.status !== "acked" && !isRepeat) throw lostBeforeAck();
  }

  /** Ack a message and send others in one transaction. Rejects with `LeaseLost`. */
  async commit(receipt: string, note: string | undefined, sends: SendsIn[]): Promise<void> {
    const acks = [{ queue: this.queue, receipts: [receipt], notes: note === undefined ? {} : { [receipt]: note } }];
    try {
      const { document } = await this.post<CommittedOut>({
        path: "/v1/transactions",
        body: { acks, sends },
        idempotencyKey: undefined,
        headers: traceHeaders(),
      });
      sends.forEach(({ messages }, step) => {
        messages.forEach((message, position) => reportDuplicate(message, document.sends[step]?.messages[position]));
      });
    } catch (error) {
      throw error instanceof APIError && error.type === "stale-receipt" ? lostBeforeAck() : error;
    }
  }

  async nack(receipt: string, error: unknown): Promise<void> {
    const body: NackIn = { receipts: [receipt], reason: reasonOf(error) };
    if (error instanceof RetryLater) return this.#postpone(body, error);
    if (error instanceof DeadLetter) body.give_up = true;
    const traceback = tracebackOf(error);
    await this.post({ route: "/nack", body: traceback ? { ...body, traceback } : body }).catch((refusal: unknown) => {
      if (!traceback || !(refusal instanceof APIError)) throw refusal;
      return this.post({ route: "/nack", body }); // A proxy may refuse the size or the content of a traceback.
    });
  }

  /**
   * Return a message without counting an attempt. If the delay is invalid, return it at once, and then reject. If the
   * cluster refuses to throttle the queue, as before its upgrade is finished, postpone only the message, and then reject.
   */
  async #postpone(nack: NackIn, { delayMs, wholeQueue }: RetryLater): Promise<void> {
    const isValid = delayMs <= DELAY_MS_MAX;
    // A rate limit refunds a message that returns without a delay. But this handler has run, and may have called the
    // service that the limit protects.
    const delay_ms = isValid ? Math.max(delayMs, 1) : 0;
    const body = { ...nack, failed: false, delay_ms };
    const throttles = isValid && wholeQueue;
    try {
      await this.post({ route: "/nack", body: throttles ? { ...body, whole_queue: true } : body });
    } catch (cause) {
      if (!throttles || !(cause instanceof APIError)) throw cause;
      await this.post({ route: "/nack", body });
      throw new TrimaranError("Only the message was postponed, and not the whole queue.", { cause });
    }
    if (!isValid)
      throw new RangeError(`The message was returned without its delay of ${delayMs} ms. Give at most ten years.`);
  }

  /** Return messages to the queue without counting an attempt. */
  async release(receipts: string[], options: Request, reason = "the consumer was stopped"): Promise<void> {
    const body: NackIn = { receipts, failed: false, delay_ms: 0, reason };
    if (receipts.length) await this.post({ route: "/nack", body, ...options });
  }

  /** Return the open batch if it has room, and otherwise open a new one. */
  #batchFor(bytes: number): Batch {
    const open = this.#batch;
    const hasRoom = open && open.receipts.length < RECEIPTS_MAX && open.bytes + bytes <= BATCH_BYTES_MAX;
    return hasRoom ? open : (this.#batch = this.#newBatch());
  }

  #newBatch(): Batch {
    const receipts: string[] = [];
    const notes = new Map<string, string>();
    const result = setImmediate().then(() => {
      if (this.#batch?.receipts === receipts) this.#batch = undefined;
      const body = { receipts, notes: notes.size ? Object.fromEntries(notes) : undefined };
      return this.post<ResultsOut>({ route: "/ack", body });
    });
    return { receipts, notes, bytes: 0, result };
  }
}

/** `instanceof` alone misses an error from another realm. In Jest, all errors of Node.js's own modules are such. */
function isError(value: unknown): value is Error {
  return value instanceof Error || Error.isError(value);
}

function lostBeforeAck(): LeaseLost {
  return new LeaseLost("The message's lease was lost before its ack, so it may be processed again.");
}

/**
 * Return the stack traces of an error and its causes. `util.inspect` is not used, because it would also print each
 * error's properties, which often hold credentials.
 */
function tracebackOf(error: unknown): string {
  const errors = new Set(isError(error) ? [error] : []);
  const stacks: string[] = [];
  try {
    for (const each of errors) {
      const stack = (each.stack ?? String(each)).replace(each.message, (text) => text.slice(0, 400));
      stacks.push(Buffer.from(stack).toString("utf8", 0, TRACEBACK.bytesEach));
      if (stacks.length === TRACEBACK.errorsMax) break;
      const members: unknown[] = each instanceof AggregateError ? each.errors : [];
      for (const cause of [each.cause, ...members]) if (isError(cause)) errors.add(cause);
    }
  } catch {
    // A getter of the application's error has thrown. Send the nack with the stacks collected so far.
  }
  return stacks.join("\nCaused by: ");
}

/**
 * Return the reason for a nack. It is truncated, so that a long text cannot make the request too large. It is also
 * converted to UTF-8 and back, which replaces any unpaired surrogate.
 */
function reasonOf(error: unknown): string {
  const text = error instanceof DeadLetter ? error.message : isError(error) ? String(error) : inspect(error);
  return Buffer.from(text).toString("utf8", 0, REASON_BYTES_MAX);
}
