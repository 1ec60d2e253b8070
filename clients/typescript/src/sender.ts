/**
 * Sends messages to queues and topics.
 *
 * To keep the order of a message group, only one request for the group is in flight at a time. The group's messages
 * that arrive meanwhile wait, and are sent together in the next request.
 */

import { AsyncResource } from "node:async_hooks";
import type { Call } from "./calls.js";
import { APIError } from "./errors.js";
import type { Nodes } from "./nodes.js";
import { outsideSpans, traceHeaders } from "./tracing.js";
import { abortable } from "./waiting.js";
import type { MessageIn, PublishedOut, SentOut } from "./wire.js";

const BATCH_MAX = { messages: 256, size: 1024 * 1024 };

interface Send {
  call: Call & { body: MessageIn; signal: AbortSignal };
  size: number;
  /** The caller's async context. A send that has waited runs in it, so that OpenTelemetry finds the caller's span. */
  scope: AsyncResource;
  resolve: (id: number) => void;
  reject: (error: unknown) => void;
}

export class Sender {
  /** The waiting sends of each group that has a request in flight, by path and group. */
  readonly #groups = new Map<string, Send[]>();

  constructor(private readonly nodes: Nodes) {}

  async send(path: string, body: MessageIn, { idempotencyKey, signal }: Partial<Call>, attemptTimeoutMs?: number) {
    const call = { method: "POST", path, body, idempotencyKey, signal, attemptTimeoutMs, headers: traceHeaders() };
    // An idempotency key identifies a whole request, so a send with the caller's own key is never batched.
    if (!body.group || idempotencyKey !== undefined) return (await this.#post(call))[0] ?? 0;
    const name = `${path} ${body.group}`;
    const fields = { size: JSON.stringify(body).length, scope: new AsyncResource("trimaran") };
    return this.nodes.track(signal, (signal) => {
      const sent = new Promise<number>((resolve, reject) => {
        const waiting = this.#groups.get(name);
        const send = { ...fields, call: { ...call, signal, queuedAt: waiting && performance.now() }, resolve, reject };
        if (waiting) waiting.push(send);
        else void this.#drain(name, [send]);
      });
      return abortable(sent, signal);
    });
  }

  /** Send a group's messages in batches until none is waiting. A refused batch is tried again in halves. */
  async #drain(name: string, waiting: Send[]): Promise<void> {
    this.#groups.set(name, waiting);
    for (let most = BATCH_MAX.messages; waiting.length;) {
      const batch = this.#take(waiting, most);
      try {
        const ids = await this.#postBatch(batch);
        batch.forEach((send, position) => send.resolve(ids[position] ?? 0));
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
   * Remove the next batch from `waiting`, and return its sends that have not been aborted.
   *
   * A batch is retried until the timeout of its last send. So it takes no send that was queued much later than its
   * first, which would otherwise be retried far beyond its own timeout.
   */
  #take(waiting: Send[], most: number): Send[] {
    const latest = (waiting[0]?.call.queuedAt ?? 0) + this.nodes.attemptTimeoutMs;
    let total = 0;
    const fits = ({ size, call }: Send) => (total += size) <= BATCH_MAX.size && (call.queuedAt ?? 0) <= latest;
    const count = Math.max(1, waiting.slice(0, most).filter(fits).length);
    return waiting.splice(0, count).filter(isWanted);
  }

  async #postBatch(batch: Send[]): Promise<number[]> {
    const last = batch.at(-1);
    if (!last) return [];
    if (batch.length === 1) return last.scope.runInAsyncScope(() => this.#post(last.call));
    const unwanted = new AbortController();
    const abortIfAllAborted = () => {
      if (!batch.some(isWanted)) unwanted.abort();
    };
    for (const { call } of batch) call.signal.onabort = abortIfAllAborted;
    // The request has no single trace, so each message carries its caller's trace headers as attributes.
    const messages = batch.map(({ call: { body, headers } }) =>
      body.attributes?.traceparent ? body : { ...body, attributes: { ...body.attributes, ...headers } },
    );
    return outsideSpans(() => this.#post({ ...last.call, body: { messages }, headers: {}, signal: unwanted.signal }));
  }

  async #post(call: Call): Promise<number[]> {
    return (await this.nodes.call<SentOut | PublishedOut>(call)).document.messages.map((each) => each.message_id);
  }
}

const isWanted = ({ call }: Send) => !call.signal.aborted;

/**
 * If a full queue has refused a message, remove the waiting sends that are at least as large, and return them. The
 * queue would refuse them too, one request at a time.
 */
function takeTooLarge(waiting: Send[], [refused]: Send[], error: unknown): Send[] {
  const isFull = error instanceof APIError && error.status === 507 && error.outcome === "not_done";
  // This does not apply to a topic, whose next message may go to other queues.
  if (!isFull || !refused?.call.path.startsWith("/v1/queues/")) return [];
  const taken: Send[] = [];
  for (const send of waiting.splice(0)) {
    if (send.size < refused.size) waiting.push(send);
    else taken.push(send);
  }
  return taken;
}

/**
 * Whether it is safe and useful to send a refused batch again in parts: its size or one message may be the cause.
 *
 * It is safe only if no attempt has stored the batch. Status 400 or 413 shows that even after an attempt with an
 * unknown outcome, because that attempt was just as invalid.
 */
function mayPassInParts(error: unknown): boolean {
  if (!(error instanceof APIError) || [401, 403, 404].includes(error.status)) return false;
  return error.outcome === "not_done" || [400, 413].includes(error.status);
}
