/** The entry point: one client for all queues and topics of a cluster. */

import { type Consumer, STOP_TIMEOUT_MS, type StopOptions } from "./consumer.js";
import { checkInteger } from "./errors.js";
import { Nodes } from "./nodes.js";
import { type CallOptions, Queue, type QueueOptions, Topic } from "./queue.js";
import { type ClientOptions, settingsOf } from "./settings.js";
import { traceHeaders } from "./tracing.js";

export class Client {
  readonly #nodes: Nodes;
  readonly #consumers = new Set<Consumer>();

  constructor(options: ClientOptions = {}) {
    this.#nodes = new Nodes(settingsOf(options));
  }

  queue<T = unknown, R = unknown>(name: string, options: QueueOptions<T> = {}): Queue<T, R> {
    return new Queue(this.#nodes, this.#consumers, name, options);
  }

  topic<T = unknown>(name: string): Topic<T> {
    return new Topic(this.#nodes, name);
  }

  /** Call any route of the HTTP API with the same retries as a send, and return its JSON response. */
  async request<D = unknown>(method: string, path: string, body?: unknown, options: CallOptions = {}): Promise<D> {
    if (!/^[A-Z]+$/.test(method) || !path.startsWith("/")) {
      throw new TypeError('Give a method in capitals and a path from the root, as in request("GET", "/v1/queues").');
    }
    const { idempotencyKey, signal } = options;
    const headers = { ...traceHeaders() };
    // Definitions files neither prune nor reset the resources and settings of programs.
    if (method === "PUT") headers["trimaran-owner"] = "program";
    return (await this.#nodes.call<D>({ method, path, body, idempotencyKey, signal, headers })).document;
  }

  /** Stop all consumers, and wait for the calls in flight. Those that are left after the timeout reject. */
  async close({ timeoutMs = STOP_TIMEOUT_MS }: StopOptions = {}): Promise<void> {
    const deadline = performance.now() + checkInteger("timeoutMs", timeoutMs, 0, 2 ** 31 - 1);
    await Promise.all([...this.#consumers].map((consumer) => consumer.stop({ timeoutMs })));
    await this.#nodes.close(Math.max(0, deadline - performance.now()));
  }
}
