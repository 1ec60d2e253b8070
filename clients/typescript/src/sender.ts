/** Sends and publishes. To keep its order, a group has one request in flight, and its waiting messages share the next. */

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
  /** The caller's context, from which an instrumented `node:http` takes the trace. */
  scope: AsyncResource;
  resolve: (id: number) => void;
  reject: (error: unknown) => void;
}

export class Sender {
  readonly #groups = new Map<string, Send[]>();

  constructor(private readonly nodes: Nodes) {}

  async send(path: string, body: MessageIn, { idempotencyKey, signal }: Partial<Call>, attemptTimeoutMs?: number) {
    const call = { method: "POST", path, body, idempotencyKey, signal, attemptTimeoutMs, headers: traceHeaders() };
    // The caller's own key stands for a whole request, which therefore cannot be shared.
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
        } else for (const send of [...batch, ...takeTooLarge(waiting, batch, error)]) send.reject(error);
      }
    }
    this.#groups.delete(name);
  }

  /** A batch is retried until its last send's timeout, so it takes no send that is much younger than its first. */
  #take(waiting: Send[], most: number): Send[] {
    const latest = (waiting[0]?.call.queuedAt ?? 0) + this.nodes.attemptTimeoutMs;
    let total = 0;
    const fits = ({ size, call }: Send) => (total += size) <= BATCH_MAX.size && (call.queuedAt ?? 0) <= latest;
    return waiting.splice(0, waiting.slice(0, most).filter(fits).length || 1).filter(isWanted);
  }

  async #postBatch(batch: Send[]): Promise<number[]> {
    const last = batch.at(-1);
    if (!last) return [];
    if (batch.length === 1) return last.scope.runInAsyncScope(() => this.#post(last.call));
    const unwanted = new AbortController();
    for (const { call } of batch) call.signal.onabort = () => batch.some(isWanted) || unwanted.abort();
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

/** If a queue has no space for one message, remove and return the waiting sends that are no smaller. */
function takeTooLarge(waiting: Send[], [refused]: Send[], error: unknown): Send[] {
  const isFull = error instanceof APIError && error.status === 507 && error.outcome === "not_done";
  // A topic's messages may go to different queues.
  if (!isFull || !refused?.call.path.startsWith("/v1/queues/")) return [];
  const taken: Send[] = [];
  for (const send of waiting.splice(0)) (send.size < refused.size ? waiting : taken).push(send);
  return taken;
}

/** Whether a batch was not stored, perhaps because of its size or of one message. No attempt stores an invalid one. */
function mayPassInParts(error: unknown): boolean {
  if (!(error instanceof APIError) || [401, 403, 404].includes(error.status)) return false;
  return error.outcome === "not_done" || [400, 413].includes(error.status);
}
