/**
 * Converts the times and durations that callers give. Temporal's values are recognized by their members, so these types
 * need no library for Temporal, and the values may come from a polyfill.
 */

/** A `Temporal.Instant` or a `Temporal.ZonedDateTime`. */
interface ExactTime {
  readonly epochMilliseconds: number;
}

export type Time = Date | ExactTime;

/** A number of milliseconds, or a `Temporal.Duration`. */
export type Milliseconds = number | { total(unit: "milliseconds"): number };

export function isExactTime(value: unknown): value is ExactTime {
  return typeof (value as Partial<ExactTime> | undefined)?.epochMilliseconds === "number";
}

/** Return a time in the format of the HTTP API. `name` is that of the option or field. */
export function timestampOf(name: string, time: Time): string {
  if (isExactTime(time)) return new Date(time.epochMilliseconds).toISOString();
  if ((time as Partial<Date>).toISOString && !Number.isNaN(Number(time))) return time.toISOString();
  const kind = Object.prototype.toString.call(time).slice("[object ".length, -1);
  const cause = kind.startsWith("Temporal.Plain") ? ` A ${kind} is ambiguous, because it has no time zone.` : "";
  throw new TypeError(`${name} must be a valid Date, a Temporal.Instant or a Temporal.ZonedDateTime.${cause}`);
}

/**
 * Return the wait that a Retry-After header asks for, in seconds or as a date. It is `NaN` if the header is invalid.
 * `trimaran/common/retry_after.py` has the same rule.
 */
export function retryAfterMs(header: string): number {
  const text = header.trim();
  // `Date.parse` finds a date in almost any text. A date of HTTP has a time of day, and is in GMT even if it omits that.
  const at = /\d\d:\d\d:\d\d/.test(text) ? Date.parse(text.replace(/(:\d\d \d{4})$/, "$1 GMT")) : NaN;
  const waitMs = /^\d+(\.\d+)?$/.test(text) ? 1000 * Number(text) : at - Date.now();
  return waitMs < 1 ? 1000 : waitMs; // A limiter that rounds down sends zero in its last second.
}

/** Return a duration in milliseconds. A `Temporal.Duration` is rounded up, and its days have 24 hours. */
export function millisecondsOf(name: string, duration: Milliseconds): number {
  if (typeof duration === "number" || !(duration as { total?: unknown } | null)?.total) return duration as number;
  try {
    return Math.ceil(duration.total("milliseconds"));
  } catch (cause) {
    throw new RangeError(`${name} cannot have years, months or weeks, whose length depends on the date. Use days.`, {
      cause,
    });
  }
}
