/**
 * Sends messages to queues and topics.
 *
 * To keep the order of a message group, only one request for the group is in flight at a time. The group's messages
 * that arrive meanwhile wait, and are sent together in the next request.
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

interface Send {
  call: Call & { body: MessageIn; signal: AbortSignal };
  size: number;
  /**
   * The async context of the code that called `send`. The request is made later in this context, so that OpenTelemetry
   * finds the caller's span.
   */
  scope: AsyncResource;
  resolve: (sent: SentMessage | undefined) => void;
  reject: (error: unknown) => void;
}

export class Sender {
  /** For each message group with a request in flight, the sends that wait. The key is the path and the group. */
  readonly #groups = new Map<string, Send[]>();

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
    if (!body.group || idempotencyKey !== undefined) return (await this.#post(call))[0];
    const name = `${path} ${body.group}`;
    const fields = { size: toJson(body).length, scope: new AsyncResource("trimaran") };
    return this.nodes.track(signal, (signal) => {
      const sent = new Promise<SentMessage | undefined>((resolve, reject) => {
        const waiting = this.#groups.get(name);
        const send = { ...fields, call: { ...call, signal, queuedAt: waiting && performance.now() }, resolve, reject };
        if (waiting) waiting.push(send);
        else void this.#drain(name, [send]);
      });
      return abortable(sent, signal);
    });
  }

  /**
   * Send a message group's waiting messages in batches, until no message is left. If the cluster refuses a batch and
   * `mayPassInParts` allows a retry, the messages are sent again in batches of half the size.
   */
  async #drain(name: string, waiting: Send[]): Promise<void> {
    this.#groups.set(name, waiting);
    for (let most = BATCH_MAX.messages; waiting.length;) {
      const batch = this.#take(waiting, most);
      try {
        const sent = await this.#postBatch(batch);
        batch.forEach((send, position) => send.resolve(sent[position]));
        most = Math.min(2 * most, BATCH_MAX.messages);
      } catch (error) {
        if (batch.length > 1 && mayPassInParts(error)) {
          waiting.unshift(...batch);
          most = Math.ceil(batch.length / 2);
        } else {
          const failed = [...batch, ...takeTooLarge(waiting, batch, error)];
          for (const send of failed) send.reject(error);
        }
      }
    }
    this.#groups.delete(name);
  }

  /**
   * Remove the next batch from `waiting`, and return those sends of the batch that have not been aborted.
   *
   * A batch is retried until the retry timeout of its newest send expires, so the oldest send is retried for longer
   * than its own timeout. To limit that extra time, the sends of a batch must have been queued within
   * `attemptTimeoutMs` of each other.
   */
  #take(waiting: Send[], most: number): Send[] {
    const latest = (waiting[0]?.call.queuedAt ?? 0) + this.nodes.attemptTimeoutMs;
    let total = 0;
    const fits = ({ size, call }: Send) => (total += size) <= BATCH_MAX.size && (call.queuedAt ?? 0) <= latest;
    const count = Math.max(1, waiting.slice(0, most).filter(fits).length);
    return waiting.splice(0, count).filter(isWanted);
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

const isWanted = ({ call }: Send) => !call.signal.aborted;

/**
 * If `error` says that the queue is full, remove and return the waiting sends that are at least as large as the refused
 * message. The caller fails those sends at once. The queue would refuse them too, and each refusal would cost a
 * request.
 */
function takeTooLarge(waiting: Send[], [refused]: Send[], error: unknown): Send[] {
  const isFull = error instanceof APIError && error.status === 507 && error.outcome === "not_done";
  // Remove nothing for a topic, because the topic may route the next message to other queues, which are not full.
  if (!isFull || !refused?.call.path.startsWith("/v1/queues/")) return [];
  const taken: Send[] = [];
  for (const send of waiting.splice(0)) {
    if (send.size < refused.size) waiting.push(send);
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
