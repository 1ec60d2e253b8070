/**
 * Keeps a message that kills the process from taking other messages with it. A message is a suspect after two expired
 * leases, or after one before its last attempt. A process holds only one suspect at a time, and postpones the others.
 * `trimaran/client/suspects.py` has the same rule, and explains the constants.
 */

import type { Post, Request } from "./calls.js";
import type { DeliveredOut, NackIn, QueueOut } from "./wire.js";

const POSTPONED = "waiting to run apart from other jobs whose worker died";
const SPACING_MS = 500;
const TURN_MS = 60_000;
const LAST_TURN_MS = 3_600_000;
const BACKOFF_MS = 5000;
const DOUBLINGS_MAX = 6;

interface History {
  events: { event: string; reason?: string }[];
  forgotten: number;
}

/** The suspect that keeps the others waiting. All consumers of the process share this. */
let turn: { receipt: string; until: number } | undefined;

/** Let the next suspect run, if the message with this receipt had the turn. */
export function endTurn(receipt: string): void {
  if (turn?.receipt === receipt) turn = undefined;
}

/** Checks the redelivered messages of one consumer. */
export class Screen {
  #returnAt = -Infinity;

  constructor(private readonly post: Post) {}

  /** Postpone the suspects that may not run now, and return their receipts. A first delivery needs no request. */
  async check(messages: DeliveredOut[]): Promise<Set<string>> {
    const redelivered = messages.filter(({ attempt }) => attempt > 1);
    const queue = redelivered.length ? await this.#try<QueueOut>({ method: "GET" }) : undefined;
    if (!queue?.counts.lease_ended) return new Set();
    const verdicts = await Promise.all(redelivered.map((message) => this.#verdict(message, queue)));
    const postponed = new Map<string, Promise<unknown>>();
    const now = performance.now();
    for (const { receipt, turnMs, backoffMs } of verdicts.filter((verdict) => verdict !== undefined)) {
      if (backoffMs || (turn && turn.until > now)) {
        this.#returnAt = Math.max(this.#returnAt, now) + SPACING_MS;
        const delay_ms = Math.round(this.#returnAt - now + backoffMs);
        const body: NackIn = { receipts: [receipt], failed: false, delay_ms, reason: POSTPONED };
        postponed.set(receipt, this.#try({ route: "/nack", body }));
      } else {
        turn = { receipt, until: now + turnMs };
      }
    }
    await Promise.all(postponed.values());
    return new Set(postponed.keys());
  }

  /** For a suspect, return how long it may have the turn, and how long it must wait before it may take it. */
  async #verdict({ attempt, message_id: id, receipt }: DeliveredOut, { settings, counts }: QueueOut) {
    const isLast = !!settings.attempts_max && settings.attempts_max <= attempt;
    if (attempt === 2 && !isLast) return undefined;
    const history = await this.#try<History>({ method: "GET", route: `/messages/${id}/history` });
    const ends = history?.events.filter(({ event }) => event === "lease_ended" || event === "nacked") ?? [];
    let expiries = ends.filter(({ event }) => event === "lease_ended").length;
    if (history?.forgotten) {
      // Messages that were sent together share a history of limited length. If nothing is left of this one's, judge by
      // how attempts usually end in the queue.
      const wasPostponed = ends.some(({ reason }) => reason === POSTPONED);
      if (expiries || wasPostponed || (!ends.length && counts.lease_ended > counts.nacked)) expiries = attempt - 1;
    }
    expiries = Math.min(expiries, attempt - 1); // A redrive resets the attempts, but keeps the history.
    if (expiries < (isLast ? 1 : 2)) return undefined;
    const further = Math.min(Math.max(0, expiries - 2), DOUBLINGS_MAX);
    const backoffMs = further && ends.at(-1)?.event === "lease_ended" ? BACKOFF_MS * 2 ** (further - 1) : 0;
    return { receipt, turnMs: Math.max(TURN_MS * 4 ** further, isLast ? LAST_TURN_MS : 0), backoffMs };
  }

  /** Make a request. A failure is ignored: the message then runs as usual, or returns when its lease expires. */
  async #try<D>(request: Request): Promise<D | undefined> {
    return (await this.post<D>(request).catch(() => undefined))?.document;
  }
}
