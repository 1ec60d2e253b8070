/**
 * Sends messages to queues and topics.
 *
 * Concurrent sends to one queue or topic share requests, of which two may be in flight. To keep the order of a message
 * group, only one request with messages of that group is in flight at a time.
 */

import { AsyncResource } from "node:async_hooks";
import type { Call } from "./calls.js";
import { type SentMessage, reportDuplicate, watchForDuplicate } from "./duplicates.js";
import { APIError } from "./errors.js";
import { toJson } from "./json.js";
import type { Nodes } from "./nodes.js";
import type { SendOptions } from "./options.js";
import { outsideSpans, traceHeaders } from "./tracing.js";
import { abortable } from "./waiting.js";
import type { MessageIn, PublishedOut, SentOut } from "./wire.js";

const BATCH_MAX = { messages: 256, size: 1024 * 1024 };
/** With two requests, the next one can be sent while the previous one awaits its response. */
const IN_FLIGHT_MAX = 2;

interface Send {
  call: Call & { body: MessageIn; signal: AbortSignal };
  size: number;
  calledAt: number;
  /**
   * The async context of the code that called `send`. The request is made later in this context, so that OpenTelemetry
   * finds the caller's span.
   */
  scope: AsyncResource;
  resolve: (sent: SentMessage | undefined) => void;
  reject: (error: unknown) => void;
}

/** The unfinished sends to one queue or topic. */
interface Line {
  name: string;
  waiting: Send[];
  inFlight: number;
  groupsInFlight: Set<string>;
  /** The most messages in the next batch. A refusal halves it. */
  most: number;
  isScheduled: boolean;
}

export class Sender {
  readonly #lines = new Map<string, Line>();

  constructor(private readonly nodes: Nodes) {}

  async send(path: string, body: MessageIn, options: SendOptions, attemptTimeoutMs?: number): Promise<number> {
    watchForDuplicate(body, options);
    const sent = await this.#send(path, body, options, attemptTimeoutMs);
    reportDuplicate(body, sent);
    return sent?.message_id ?? 0;
  }

  async #send(path: string, body: MessageIn, { idempotencyKey, signal }: SendOptions, attemptTimeoutMs?: number) {
    const call = { method: "POST", path, body, idempotencyKey, signal, attemptTimeoutMs, headers: traceHeaders() };
    // An idempotency key identifies a whole request, so a send with the caller's own key is never batched.
    if (idempotencyKey !== undefined) return (await this.#post(call))[0];
    // A send with a short attempt timeout must not wait behind one with a long timeout, unless its group demands that.
    const name = body.group || attemptTimeoutMs === undefined ? path : `${path} ${attemptTimeoutMs}`;
    const fields = { size: toJson(body).length, calledAt: performance.now(), scope: new AsyncResource("trimaran") };
    return this.nodes.track(signal, (signal) => {
      const { promise: sent, resolve, reject } = Promise.withResolvers<SentMessage | undefined>();
      this.#enqueue(name, { ...fields, call: { ...call, signal }, resolve, reject });
      return abortable(sent, signal);
    });
  }

  #enqueue(name: string, send: Send): void {
    const line = this.#lines.get(name) ?? newLine(name);
    this.#lines.set(name, line);
    line.waiting.push(send);
    if (line.isScheduled) return;
    line.isScheduled = true;
    // Let the caller finish its synchronous code first, so that even the first request of a burst is a batch.
    queueMicrotask(() => {
      line.isScheduled = false;
      this.#startBatches(line, { haveWaited: false });
    });
  }

  /** Start as many requests as the limit and the order of the groups allow. */
  #startBatches(line: Line, { haveWaited }: { haveWaited: boolean }): void {
    while (line.inFlight < IN_FLIGHT_MAX) {
      const taken = this.#take(line);
      if (!taken.length) break;
      const batch = taken.filter(isWanted);
      if (haveWaited) for (const { call, calledAt } of batch) call.queuedAt = calledAt;
      if (batch.length) void this.#sendBatch(line, batch);
    }
    if (!line.inFlight && !line.isScheduled) this.#lines.delete(line.name);
  }

  /** Send one batch. If the cluster refuses it and `mayPassInParts` allows a retry, it returns to the line. */
  async #sendBatch(line: Line, batch: Send[]): Promise<void> {
    const groups = batch.flatMap(({ call }) => call.body.group || []);
    for (const group of groups) line.groupsInFlight.add(group);
    line.inFlight++;
    try {
      const sent = await this.#postBatch(batch);
      batch.forEach((send, position) => send.resolve(sent[position]));
      line.most = Math.min(2 * line.most, BATCH_MAX.messages);
    } catch (error) {
      if (batch.length > 1 && mayPassInParts(error)) {
        line.waiting.unshift(...batch);
        line.most = Math.ceil(batch.length / 2);
      } else {
        for (const send of [...batch, ...takeTooLarge(line.waiting, batch, error)]) send.reject(error);
      }
    }
    for (const group of groups) line.groupsInFlight.delete(group);
    line.inFlight--;
    this.#startBatches(line, { haveWaited: true });
  }

  /**
   * Remove the next batch from the line. It ends before the first send whose group has a request in flight.
   *
   * A batch is retried until the retry timeout of its newest send expires, so the oldest send is retried for longer
   * than its own timeout. To limit that extra time, the sends of a batch must have been queued within
   * `attemptTimeoutMs` of each other.
   */
  #take({ waiting, groupsInFlight, most }: Line): Send[] {
    const latest = (waiting[0]?.calledAt ?? 0) + this.nodes.attemptTimeoutMs;
    let total = 0;
    const end = waiting.findIndex(({ size, calledAt, call }, position) => {
      total += size;
      const fits = position < most && total <= BATCH_MAX.size && calledAt <= latest;
      return (position > 0 && !fits) || groupsInFlight.has(call.body.group ?? "");
    });
    return waiting.splice(0, end < 0 ? waiting.length : end);
  }

  async #postBatch(batch: Send[]): Promise<SentMessage[]> {
    const last = batch.at(-1);
    if (!last) return [];
    if (batch.length === 1) return last.scope.runInAsyncScope(() => this.#post(last.call));
    const unwanted = new AbortController();
    const abortIfAllAborted = () => {
      if (!batch.some(isWanted)) unwanted.abort();
    };
    for (const { call } of batch) call.signal.onabort = abortIfAllAborted;
    // The messages of a batch may belong to different traces, but a request has only one set of trace headers. So each
    // message carries its own caller's trace headers as attributes.
    const messages = batch.map(({ call: { body, headers } }) =>
      body.attributes?.traceparent ? body : { ...body, attributes: { ...body.attributes, ...headers } },
    );
    return outsideSpans(() => this.#post({ ...last.call, body: { messages }, headers: {}, signal: unwanted.signal }));
  }

  async #post(call: Call): Promise<SentMessage[]> {
    return (await this.nodes.call<SentOut | PublishedOut>(call)).document.messages;
  }
}

function newLine(name: string): Line {
  return { name, waiting: [], inFlight: 0, groupsInFlight: new Set(), most: BATCH_MAX.messages, isScheduled: false };
}

const isWanted = ({ call }: Send) => !call.signal.aborted;

/**
 * If `error` says that the queue is full, remove and return the waiting sends of the refused message's group that are
 * at least as large. The caller fails those sends at once. The queue would refuse them too, and each refusal would cost
 * a request. A send that may be a duplicate stays, because a duplicate needs no space.
 */
function takeTooLarge(waiting: Send[], [refused]: Send[], error: unknown): Send[] {
  const isFull = error instanceof APIError && error.status === 507 && error.outcome === "not_done";
  // Remove nothing for a topic, because the topic may route the next message to other queues, which are not full.
  if (!isFull || !refused?.call.path.startsWith("/v1/queues/")) return [];
  const taken: Send[] = [];
  for (const send of waiting.splice(0)) {
    const { group, dedup_id, unique } = send.call.body;
    if (send.size < refused.size || group !== refused.call.body.group || dedup_id || unique) waiting.push(send);
    else taken.push(send);
  }
  return taken;
}

/**
 * Whether a refused batch should be sent again in smaller parts. Smaller parts can succeed if the cause of the refusal
 * was the batch's size or one bad message.
 *
 * Sending again is safe only if no earlier attempt has stored the batch. The outcome `not_done` guarantees that. So
 * does the status 400 or 413: the batch is invalid, so an earlier attempt whose response was lost was refused too.
 */
function mayPassInParts(error: unknown): boolean {
  if (!(error instanceof APIError) || [401, 403, 404].includes(error.status)) return false;
  return error.outcome === "not_done" || [400, 413].includes(error.status);
}
