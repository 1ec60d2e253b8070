/** Ways to wait that end with the reason of an abort signal. */

import { setMaxListeners } from "node:events";
import { setTimeout as delay } from "node:timers/promises";

export async function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  await delay(ms, undefined, { signal }).catch(() => signal?.throwIfAborted());
}

/** Return a random time between half of `ms` and `ms`, so that clients that failed together do not retry together. */
export function jittered(ms: number): number {
  return ms * (0.5 + Math.random() / 2);
}

/** Wait for work that cannot be aborted itself. */
export function abortable<T>(work: Promise<T>, signal: AbortSignal): Promise<T> {
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal.reason as Error);
    if (signal.aborted) abort();
    signal.addEventListener("abort", abort);
    void work.then(resolve, reject).finally(() => signal.removeEventListener("abort", abort));
  });
}

/** Run `work`, which is aborted by `controller` or `parent`. It then rejects with their reason. */
export async function linked<T>(controller: AbortController, parent: AbortSignal | undefined, work: () => Promise<T>) {
  parent?.throwIfAborted();
  const abort = () => controller.abort(parent?.reason);
  try {
    if (parent) setMaxListeners(Infinity, parent); // Any number of calls may share a signal.
  } catch {
    // `setMaxListeners` refuses a polyfilled signal, which has no limit on listeners anyway.
  }
  parent?.addEventListener("abort", abort);
  try {
    return await work();
  } catch (error) {
    throw controller.signal.aborted ? controller.signal.reason : error;
  } finally {
    parent?.removeEventListener("abort", abort);
  }
}

/**
 * Run `work` with a signal that aborts after `ms` milliseconds, or when `parent` aborts. `work` can call `restart` to
 * start the timeout again.
 */
export function withTimeout<T>(
  ms: number,
  { parent, isBackground }: { parent?: AbortSignal; isBackground?: boolean },
  work: (signal: AbortSignal, restart: () => void) => Promise<T>,
): Promise<T> {
  const controller = new AbortController();
  const timer = setTimeout(() => controller.abort(new DOMException(`timed out after ${ms} ms`, "TimeoutError")), ms);
  if (isBackground) timer.unref();
  const restart = () => {
    if (!controller.signal.aborted) timer.refresh();
  };
  return linked(controller, parent, () => work(controller.signal, restart)).finally(() => clearTimeout(timer));
}

/**
 * Limits concurrency. Each task has a weight, and a task may start while the total weight of the running tasks is below
 * the limit. Tasks that cannot start yet wait in the order of their arrival.
 */
export class Semaphore {
  readonly #waiting: (() => void)[] = [];

  constructor(private free: number) {}

  /** Run `work` once there is capacity. If `isNext` is true, `work` goes ahead of all waiting tasks. */
  async run<T>(signal: AbortSignal, weight: number, isNext: boolean, work: (hasWaited: boolean) => Promise<T>) {
    const mustWait = this.free <= 0;
    const turn = new Promise((resolve) => {
      const start = () => resolve((this.free -= weight));
      if (!mustWait) start();
      else if (isNext) this.#waiting.unshift(start);
      else this.#waiting.push(start);
    });
    try {
      if (mustWait) await abortable(turn, signal);
      return await work(mustWait);
    } finally {
      // Give back the task's weight, but only after `turn` has taken that weight from `free`. A task that was aborted
      // while waiting stays in `#waiting`, so such a task takes and gives back its weight when its turn comes.
      void turn.then(() => {
        this.free += weight;
        while (this.free > 0 && this.#waiting.length) this.#waiting.shift()?.();
      });
    }
  }
}
