/** Extends the leases of one consumer's messages, and notices when one is lost. */

import { setMaxListeners } from "node:events";
import type { Post } from "./calls.js";
import { APIError, LeaseLost } from "./errors.js";
import type { ResultsOut } from "./wire.js";

export const RECEIPTS_MAX = 1000;
const TICK_MS = 100;

/** The lease of one message. Times are by `performance.now()`. */
export class Lease {
  readonly aborter = new AbortController();
  /**
   * Set once the handler has ended. The lease is still extended until the message's ack or nack has completed. During
   * that time, a failed extension is not reported as a lost lease, because the ack or nack itself may have ended the
   * lease.
   */
  isSettling = false;
  /** Whether the handler has read `message.signal`. Only such a handler can return early when the signal aborts. */
  isWatched = false;
  extendAt: number;

  constructor(
    readonly receipt: string,
    public endsAt: number,
    leaseMs: number,
  ) {
    setMaxListeners(0, this.aborter.signal); // A handler may pass the signal to any number of calls.
    this.extendAt = endsAt - (2 * leaseMs) / 3;
  }
}

export class Leases {
  readonly held = new Set<Lease>();
  readonly #extensions = new Set<Promise<void>>();
  #timer: NodeJS.Timeout | undefined;

  constructor(
    readonly leaseMs: number,
    private readonly post: Post,
    private readonly attemptTimeoutMs: number,
    private readonly report: (error: unknown) => void,
  ) {}

  add(receipt: string, endsAt: number): Lease {
    const lease = new Lease(receipt, endsAt, this.leaseMs);
    this.held.add(lease);
    this.#timer ??= setInterval(() => this.#tick(), TICK_MS);
    return lease;
  }

  /** Yield to the event loop once, then extend the leases that are due, and wait for all extension requests. */
  async catchUp(): Promise<void> {
    await new Promise(setImmediate);
    this.#tick();
    await Promise.all(this.#extensions);
  }

  /** Stop extending all leases. */
  clear(): void {
    this.held.clear();
    clearInterval(this.#timer);
    this.#timer = undefined;
  }

  #tick(): void {
    const now = performance.now();
    const due: Lease[] = [];
    for (const lease of this.held) {
      if (now + TICK_MS >= lease.endsAt)
        this.#lose(lease, "no extension succeeded in time, or the event loop was blocked");
      else if (now >= lease.extendAt) due.push(lease);
    }
    while (due.length) {
      const extension = this.#extend(due.splice(0, RECEIPTS_MAX)).finally(() => this.#extensions.delete(extension));
      this.#extensions.add(extension);
    }
    if (!this.held.size) this.clear();
  }

  async #extend(leases: Lease[]): Promise<void> {
    const { leaseMs } = this;
    for (const lease of leases) lease.extendAt = Infinity;
    const body = { receipts: leases.map((lease) => lease.receipt), lease_ms: leaseMs };
    // A frozen node never responds, so leave time for the others.
    const attemptTimeoutMs = Math.min(Math.ceil(leaseMs / 6), this.attemptTimeoutMs);
    try {
      const request = { route: "/extend", body, attemptTimeoutMs, retryTimeoutMs: leaseMs };
      const { document, startedAt } = await this.post<ResultsOut>(request);
      for (const [position, lease] of leases.entries()) {
        if (document.results[position]?.status !== "extended") this.#lose(lease, "it expired, or was cancelled");
        lease.endsAt = startedAt + leaseMs;
        lease.extendAt = startedAt + leaseMs / 3;
      }
    } catch (error) {
      if (error instanceof APIError) this.report(error);
      for (const lease of leases) {
        if (error instanceof APIError && error.type === "queue-not-found") this.#lose(lease, "its queue was deleted");
        lease.extendAt = performance.now() + leaseMs / 6;
      }
    }
  }

  #lose(lease: Lease, cause: string): void {
    if (this.held.delete(lease) && !lease.isSettling) {
      lease.aborter.abort(new LeaseLost(`The message's lease was lost: ${cause}.`));
    }
  }
}
