/** Handles for queues and topics. Creating one makes no request. */

import { type MessageOptions, encodeMessage, jsonOrText } from "./codec.js";
import { type ConsumeOptions, type Consumer, type Handler, PollingConsumer } from "./consumer.js";
import { NoReply, checkInteger } from "./errors.js";
import type { Nodes } from "./nodes.js";
import { traceHeaders } from "./tracing.js";
import { withTimeout } from "./waiting.js";
import type { EndOut, PublishedOut, SentOut } from "./wire.js";

const STEP_MS = { least: 500, most: 15_000 };

export interface CallOptions {
  /** Makes your own retries safe: for ten minutes, a repetition with the same key has no effect. */
  idempotencyKey?: string;
  /** Aborts the call, which may still take effect. */
  signal?: AbortSignal;
}

export interface SendOptions extends MessageOptions, CallOptions {}

export interface PublishOptions extends SendOptions {
  routingKey?: string;
}

export interface RequestOptions extends SendOptions {
  /** How long to wait for the reply. The default is 30,000. It is also the default of `ttlMs`. */
  timeoutMs?: number;
}

export interface QueueOptions<T> {
  /** Turns the text of a received body into its value. If it throws, the message fails. */
  parse?: (text: string) => T;
}

/** A queue of bodies of type `T`, whose handlers return `R`. */
export class Queue<T = unknown, R = unknown> {
  readonly #nodes: Nodes;
  readonly #consumers: Set<Consumer>;
  readonly #path: string;
  readonly #parse: QueueOptions<T>["parse"];

  /** @internal */
  constructor(
    nodes: Nodes,
    consumers: Set<Consumer>,
    readonly name: string,
    { parse }: QueueOptions<T>,
  ) {
    this.#nodes = nodes;
    this.#consumers = consumers;
    this.#path = `/v1/queues/${encodeURIComponent(name)}`;
    this.#parse = parse;
  }

  /** Send a message, and return its id once a majority of the replicas has it on disk. */
  async send(body: T, options: SendOptions = {}): Promise<number> {
    return post(this.#nodes, `${this.#path}/messages`, encodeMessage(body, options), options);
  }

  /** Send a message, and return its handler's result. Rejects with `NoReply` if the message was sent but has none. */
  async request(body: T, options: RequestOptions = {}): Promise<R> {
    const timeoutMs = checkInteger("timeoutMs", options.timeoutMs ?? 30_000, 1, 2 ** 31 - 1);
    const message = encodeMessage(body, { ...options, ttlMs: options.ttlMs ?? timeoutMs });
    // A frozen node may take only a part of the time, even during the wait for the reply.
    const stepMs = Math.min(Math.max(Math.ceil(timeoutMs / 6), STEP_MS.least), STEP_MS.most);
    let id = 0;
    try {
      return await withTimeout(timeoutMs, { parent: options.signal }, async (signal) => {
        id = await post(this.#nodes, `${this.#path}/messages`, message, { ...options, signal }, stepMs);
        return this.#reply(id, signal, stepMs);
      });
    } catch (error) {
      const isTimeout = error instanceof DOMException && !options.signal?.aborted;
      throw isTimeout && id ? new NoReply(id, error.message) : error;
    }
  }

  /** Start handling messages. A handler that returns acks its message, and one that throws nacks it. */
  consume(handler: Handler<T, R>, options: ConsumeOptions = {}): Consumer {
    const source = { nodes: this.#nodes, name: this.name, path: this.#path, parse: this.#parse };
    const consumer: Consumer = new PollingConsumer(source, handler, options, () => this.#consumers.delete(consumer));
    this.#consumers.add(consumer);
    return consumer;
  }

  async #reply(id: number, signal: AbortSignal, stepMs: number): Promise<R> {
    const path = `${this.#path}/await?message_id=${id}&wait_ms=${stepMs}`;
    const times = { waitMs: stepMs, attemptTimeoutMs: stepMs, retryTimeoutMs: Infinity };
    const call = { method: "GET", path, signal, isUrgent: true, ...times };
    for (;;) {
      const { state, note, fate, reason } = (await this.#nodes.call<EndOut>(call)).document;
      if (state === "dead") throw new NoReply(id, reason ?? "dead-lettered");
      if (state !== "gone") continue;
      if (fate?.event === "acked" && note !== undefined) return jsonOrText(note) as R;
      const isAcked = fate === undefined || ["acked", "forgotten"].includes(fate.event);
      throw new NoReply(id, isAcked ? "it was acked without a result" : (fate.reason ?? fate.event));
    }
  }
}

/** A topic of bodies of type `T`. */
export class Topic<T = unknown> {
  readonly #nodes: Nodes;

  /** @internal */
  constructor(
    nodes: Nodes,
    readonly name: string,
  ) {
    this.#nodes = nodes;
  }

  /** Copy a message to the queues of all matching subscriptions atomically, and return its id in the topic. */
  async publish(body: T, options: PublishOptions = {}): Promise<number> {
    const message = { ...encodeMessage(body, options), routing_key: options.routingKey };
    const path = `/v1/topics/${encodeURIComponent(this.name)}/messages`;
    return post(this.#nodes, path, message, options);
  }
}

async function post(nodes: Nodes, path: string, body: object, options: CallOptions, attemptTimeoutMs?: number) {
  const { idempotencyKey, signal } = options;
  const call = { method: "POST", path, body, idempotencyKey, signal, attemptTimeoutMs, headers: traceHeaders() };
  const { messages } = (await nodes.call<SentOut | PublishedOut>(call)).document;
  return messages[0]?.message_id ?? 0;
}
