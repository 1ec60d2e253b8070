/** Polls a queue for as many messages as it can start, and runs a handler for each. */

import { randomUUID } from "node:crypto";
import type { Post, Request, Result } from "./calls.js";
import { APIError, DeadLetter, LeaseLost, RetryLater, TrimaranError, Unavailable } from "./errors.js";
import { checkInteger, checkMilliseconds, checkOptions, restored } from "./errors.js";
import { toJson } from "./json.js";
import { type Lease, Leases } from "./leases.js";
import { type Message, messageOf } from "./message.js";
import type { Nodes } from "./nodes.js";
import { Settler } from "./settler.js";
import { Screen, endTurn } from "./suspects.js";
import type { Milliseconds } from "./times.js";
import { inConsumerSpan, outsideSpans } from "./tracing.js";
import { abortable, jittered, sleep } from "./waiting.js";
import type { DeliveredOut, QueueOut, ReceiveIn, ReceivedOut, SendsIn } from "./wire.js";

/**
 * The fields of every receive request. `bytes_max` keeps the response small, because the messages' leases are already
 * running while the response is being downloaded.
 */
const POLL = { wait_ms: 10_000, bytes_max: 512 * 1024 };
/**
 * How long a receive may take beyond its `wait_ms`. The two add up to 15 seconds, the default `attemptTimeoutMs`, so a
 * consumer gives up on an unresponsive node after the same time as a sender.
 */
const POLL_TIMEOUT_MS = 5000;
/**
 * Once handlers have blocked the event loop for this long, the consumer extends the leases that are due before it
 * starts the next handler.
 */
const TURN_MS = 20;
const LEASE_MS = { least: 1000, usual: 30_000, most: 12 * 3_600_000 };
const NOTE_BYTES_MAX = 64 * 1024;
/**
 * The size limit of a note (a handler's result, sent with the ack) after it is escaped as a JSON string. Escaping can
 * double a note's size, and the whole ack request must fit into 128 KiB.
 */
const QUOTED_NOTE_BYTES_MAX = 127 * 1024;
export const STOP_TIMEOUT_MS = 25_000;
const OUTAGE_REPORT_INTERVAL_MS = 30_000;
/**
 * The timeouts with which a consumer checks redelivered messages, and returns messages that it has not started. Each
 * node is tried once. If all nodes fail, the messages return when their leases expire.
 */
const BRIEFLY = { attemptTimeoutMs: 2000, retryTimeoutMs: 0 };

export type Handler<T, R> = (message: Message<T>) => R | Promise<R>;

export interface ConsumeOptions {
  /** The number of handlers that run at once. The default is 1. */
  concurrency?: number;
  /** How soon another consumer gets the messages if this one dies. The default is the queue's `lease_ms`. */
  leaseMs?: Milliseconds;
  /**
   * The consumer's name, which the web console and the messages' histories show. The name is required if the queue has
   * the setting `single_active`.
   */
  name?: string;
  /** Called for outages, failed handlers and lost leases. The default writes to `console.error`. */
  onError?: (error: unknown, messageId?: number) => unknown;
}

export interface StopOptions {
  /** How long the running handlers may take. The default is 25,000. */
  timeoutMs?: Milliseconds;
}

export interface Consumer {
  /** Resolves once the consumer has stopped. Rejects if it cannot go on, as when its key or its queue is deleted. */
  readonly done: Promise<void>;
  /** Take no more messages, and wait for the running handlers. It resolves within the timeout, and never rejects. */
  stop(options?: StopOptions): Promise<void>;
}

interface Source<T> {
  nodes: Nodes;
  name: string;
  path: string;
  parse: ((text: string) => T) | undefined;
}

export class PollingConsumer<T, R> implements Consumer {
  readonly done: Promise<void>;
  readonly #concurrency: number;
  readonly #leaseMs: number | undefined;
  readonly #settler: Settler;
  readonly #screen = new Screen((request) => this.#post({ ...request, ...BRIEFLY }));
  /** Ends the polling. */
  readonly #stopping = new AbortController();
  /** Ends all requests. */
  readonly #ended = new AbortController();
  /** The messages that are being handled or settled. */
  readonly #tasks = new Map<Lease, Promise<void>>();
  /** Those of them whose nack is about to throttle the queue. Meanwhile, no other message starts. */
  readonly #throttling = new Set<Lease>();
  #running = 0;
  #wake: (() => void) | undefined;
  #outageReportedAt = -Infinity;

  constructor(
    private readonly source: Source<T>,
    private readonly handler: Handler<T, R>,
    private readonly options: ConsumeOptions,
    onEnd: () => void,
  ) {
    if (typeof handler !== "function") throw new TypeError("Call consume(handler, options), with the function first.");
    checkOptions(options, ["concurrency", "leaseMs", "name", "onError"]);
    this.#concurrency = checkInteger("concurrency", options.concurrency ?? 1, 1, 1000);
    if (options.leaseMs !== undefined)
      this.#leaseMs = checkMilliseconds("leaseMs", options.leaseMs, LEASE_MS.least, LEASE_MS.most);
    this.#settler = new Settler(source.name, this.#post);
    this.done = outsideSpans(() => this.#run()).finally(onEnd);
  }

  async stop({ timeoutMs: timeout = STOP_TIMEOUT_MS }: StopOptions = {}): Promise<void> {
    const timeoutMs = checkMilliseconds("timeoutMs", timeout, 0);
    const abortHandlers = () => {
      for (const lease of this.#tasks.keys()) {
        if (!lease.isSettling) lease.aborter.abort(new TrimaranError("The consumer was stopped."));
      }
    };
    const end = () => {
      abortHandlers(); // Timers that are late may run in either order.
      this.#ended.abort();
    };
    // Handlers that obey their signal end shortly before the timeout, which leaves time to release their messages.
    const timers = [setTimeout(abortHandlers, timeoutMs - Math.min(1000, timeoutMs / 5)), setTimeout(end, timeoutMs)];
    this.#stopping.abort();
    this.#wake?.();
    await this.done.catch(() => undefined);
    timers.forEach(clearTimeout);
  }

  readonly #post: Post = (request) => {
    const defaults = { method: "POST", idempotencyKey: null, signal: this.#ended.signal, isUrgent: true };
    const path = request.path ?? `${this.source.path}${request.route ?? ""}`;
    return this.source.nodes.call({ ...defaults, ...request, path });
  };

  async #run(): Promise<void> {
    let leases: Leases | undefined;
    try {
      const { settings } = (await this.#persist<QueueOut>({ method: "GET" })).document;
      const leaseMs = this.#leaseMs ?? ((settings.lease_ms ?? 0) || LEASE_MS.usual); // SQS allows a lease of 0
      leases = new Leases(leaseMs, this.#post, this.source.nodes.attemptTimeoutMs, (error) => this.#report(error));
      while (!this.#stopping.signal.aborted) {
        // The first limit counts only running handlers, so a new handler can start while earlier acks are in flight.
        // The second limit also counts the messages whose ack is in flight, so polling pauses if acks fall behind.
        const free = Math.min(this.#concurrency - this.#running, 2 * this.#concurrency - this.#tasks.size);
        if (free > 0 && !this.#throttling.size) await this.#poll(leases, free);
        else await new Promise<void>((resolve) => (this.#wake = resolve)).then(() => new Promise(setImmediate));
      }
    } catch (error) {
      if (!this.#stopping.signal.aborted) {
        this.#report(error);
        throw error;
      }
    } finally {
      await abortable(Promise.all(this.#tasks.values()), this.#ended.signal).catch(() => undefined);
      const left = this.#tasks.size;
      if (left) this.#report(new TrimaranError(`Stopped with ${left} unsettled messages, whose leases will expire.`));
      leases?.clear();
      this.#ended.abort();
    }
  }

  async #poll(leases: Leases, max: number): Promise<void> {
    const body: ReceiveIn = { ...POLL, max, lease_ms: leases.leaseMs, consumer: this.options.name };
    const attemptTimeoutMs = Math.min(POLL_TIMEOUT_MS, this.source.nodes.attemptTimeoutMs);
    const poll = { route: "/receive", body, idempotencyKey: randomUUID(), waitMs: POLL.wait_ms, attemptTimeoutMs };
    let result;
    try {
      result = await this.#persist<ReceivedOut>(poll);
      this.#stopping.signal.throwIfAborted();
    } catch (error) {
      if (error instanceof APIError && error.type === "consumer-required")
        throw new APIError(error.status, { ...error.problem, remedy: "Call consume(handler, { name })" });
      if (!this.#stopping.signal.aborted) throw error;
      // The poll may have leased messages. Repeating it under its key returns their receipts.
      const repeated = { ...poll, body: { ...body, wait_ms: 0 }, waitMs: 0, ...BRIEFLY };
      const { messages } = (await this.#post<ReceivedOut>(repeated)).document;
      const receipts = messages.map((message) => message.receipt);
      return this.#settler.release(receipts, BRIEFLY);
    }
    if (result.document.messages.length) return this.#start(leases, result);
    // Pause after an empty response. A node that is shutting down answers each poll at once, so without the pause the
    // consumer would poll in a busy loop.
    await sleep(jittered(100), this.#stopping.signal);
  }

  async #start(leases: Leases, { document, isRepeat, respondedAt }: Result<ReceivedOut>): Promise<void> {
    const { leaseMs } = leases;
    // A node without an estimate of the cluster's clock omits the field. A retried poll's lease is then extended at once.
    const endsAt = respondedAt + (document.lease_remaining_ms ?? (isRepeat ? (2 * leaseMs) / 3 : leaseMs));
    const received = document.messages.map((raw) => ({ raw, lease: leases.add(raw.receipt, endsAt) }));
    const postponed = await this.#screen.check(document.messages);
    for (const { lease } of received) if (postponed.has(lease.receipt)) leases.held.delete(lease);
    const leased = received.filter(({ lease }) => !postponed.has(lease.receipt));
    let turnAt = performance.now();
    for (const [position, { raw, lease }] of leased.entries()) {
      // Let the previous handler run until it waits for I/O or a timer. Use `nextTick`, which stays in the current
      // iteration of the event loop. The acks of one iteration are sent in one request, so `setImmediate` would cause a
      // separate ack request for each handler.
      if (position) await new Promise((resolve) => process.nextTick(resolve));
      if (position && performance.now() - turnAt > TURN_MS) {
        await leases.catchUp();
        turnAt = performance.now();
      }
      if (this.#stopping.signal.aborted) {
        const unstarted = leased.slice(position).map((each) => each.raw.receipt);
        unstarted.forEach(endTurn);
        return this.#settler.release(unstarted, BRIEFLY);
      }
      if (this.#throttling.size) return this.#setAside(leases, leased.slice(position));
      const finish = () => {
        endTurn(raw.receipt);
        leases.held.delete(lease);
        this.#tasks.delete(lease);
        this.#throttling.delete(lease);
        this.#wake?.();
      };
      this.#running++;
      const task = this.#process(raw, lease).catch((error: unknown) => this.#report(error, raw.message_id));
      this.#tasks.set(lease, task.finally(finish));
    }
  }

  /** Release messages once the queue is throttled. Until then, the cluster would deliver them to other consumers. */
  async #setAside(leases: Leases, unstarted: { lease: Lease }[]): Promise<void> {
    await Promise.all([...this.#throttling].map(async (lease) => this.#tasks.get(lease)));
    for (const { lease } of unstarted) {
      endTurn(lease.receipt);
      leases.held.delete(lease);
    }
    const receipts = unstarted.map(({ lease }) => lease.receipt);
    await this.#settler
      .release(receipts, BRIEFLY, "the queue was throttled")
      .catch((error: unknown) => this.#report(error));
  }

  /** Make a request until it succeeds, is refused for good, or the consumer is stopped. */
  async #persist<D>(request: Request) {
    const { signal } = this.#stopping;
    const onOutage = (error: unknown) => {
      if (performance.now() - this.#outageReportedAt < OUTAGE_REPORT_INTERVAL_MS) return;
      this.#outageReportedAt = performance.now();
      this.#report(error);
    };
    for (;;) {
      try {
        return await this.#post<D>({ ...request, signal, onOutage, retryTimeoutMs: Infinity });
      } catch (error) {
        const isTemporary = error instanceof APIError && (error.status >= 500 || [408, 429].includes(error.status));
        if (!isTemporary && !(error instanceof Unavailable)) throw error;
        onOutage(error);
        await sleep(jittered(2000), signal);
      }
    }
  }

  async #process(raw: DeliveredOut, lease: Lease): Promise<void> {
    const { receipt, message_id: id } = raw;
    const { signal } = lease.aborter;
    const sends: SendsIn[] = [];
    let isHandled = false as boolean;
    const handle = async () => {
      let note;
      try {
        signal.throwIfAborted();
        const result = await this.handler(messageOf(raw, lease, sends, this.source.parse));
        // A handler that has read `message.signal` may have returned early because the signal aborted. The work may
        // then be unfinished, so throw instead of acking the message.
        if (lease.isWatched) signal.throwIfAborted();
        note = this.#noteOf(result, id);
      } catch (thrown) {
        const error = restored(thrown);
        if (error instanceof RetryLater && error.wholeQueue) this.#throttling.add(lease);
        throw error;
      } finally {
        lease.isSettling = true;
        this.#running--;
        this.#wake?.();
      }
      isHandled = true;
      // Ack while the consumer's tracing span is still active. The messages that the handler gave to `sendWithAck` go
      // out with the ack, and must belong to the same trace. Setting the trace headers by hand would not be enough,
      // because OpenTelemetry's instrumentation of `node:http` overwrites them from the active span.
      if (sends.length) await this.#settler.commit(receipt, note, sends);
      else await this.#settler.ack(receipt, note);
    };
    try {
      await inConsumerSpan(this.source.name, raw, handle);
    } catch (error) {
      if (isHandled && !(error instanceof APIError)) throw error;
      if (signal.aborted) this.#report(signal.reason, id);
      else if (!(error instanceof RetryLater || error instanceof DeadLetter)) this.#report(error, id);
      if (!signal.aborted) await this.#settler.nack(receipt, error);
      else if (!(signal.reason instanceof LeaseLost)) await this.#settler.release([receipt], BRIEFLY);
    }
  }

  /**
   * Encode a handler's result as a note, which is the text that the cluster stores with the ack. If the result is too
   * large or cannot be encoded, report an error and return `undefined`. The message is then acked without a note,
   * because the handler's work is done.
   */
  #noteOf(result: R, id: number): string | undefined {
    if (result === undefined) return undefined;
    try {
      const note = toJson(result);
      if (Buffer.byteLength(note) <= NOTE_BYTES_MAX && Buffer.byteLength(JSON.stringify(note)) <= QUOTED_NOTE_BYTES_MAX)
        return note;
      throw new RangeError(`it is too large for a note of ${NOTE_BYTES_MAX} bytes`);
    } catch (cause) {
      this.#report(
        new TrimaranError("The handler's result is not stored. Return a small JSON value, or nothing.", { cause }),
        id,
      );
      return undefined;
    }
  }

  #report(error: unknown, id?: number): void {
    if (this.#ended.signal.aborted && error === this.#ended.signal.reason) return;
    const place = `trimaran: ${this.source.name}${id === undefined ? "" : `, message ${id}`}:`;
    const { onError = () => console.error("%s", place, error) } = this.options;
    Promise.try(() => onError(error, id)).catch((failure: unknown) => {
      console.error("%s onError failed:", place, failure, error);
    });
  }
}
