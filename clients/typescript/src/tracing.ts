/** Carries traces through messages, if the application has installed `@opentelemetry/api`. */

import { createRequire } from "node:module";
import type * as OpenTelemetry from "@opentelemetry/api";
import { RetryLater } from "./errors.js";
import type { DeliveredOut } from "./wire.js";

const TRACEPARENT = /^[\da-f]{2}-([\da-f]{32})-([\da-f]{16})-([\da-f]{2})/;
const api = load();

// A top-level `await import` would keep CommonJS programs from requiring this package.
function load(): typeof OpenTelemetry | undefined {
  try {
    return createRequire(import.meta.url)("@opentelemetry/api") as typeof OpenTelemetry;
  } catch {
    return undefined;
  }
}

/** Return the current span as W3C headers, which the node copies to the messages of a request. */
export function traceHeaders(): Record<string, string> {
  const span = api?.trace.getActiveSpan()?.spanContext();
  if (!span || !api?.isSpanContextValid(span)) return {};
  const traceparent = `00-${span.traceId}-${span.spanId}-${span.traceFlags.toString(16).padStart(2, "0")}`;
  const tracestate = span.traceState?.serialize();
  return tracestate ? { traceparent, tracestate } : { traceparent };
}

/** Run `work` outside the caller's span. Otherwise that span would be the parent of every request that `work` makes. */
export function outsideSpans<T>(work: () => T): T {
  return api ? api.context.with(api.ROOT_CONTEXT, work) : work();
}

/** Run `work` in a consumer span whose parent is the span that sent the message. */
export function inConsumerSpan<T>(queue: string, message: DeliveredOut, work: () => Promise<T>): Promise<T> {
  if (!api) return work();
  const { traceparent, tracestate = "" } = message.attributes;
  const [, traceId, spanId, flags = ""] = TRACEPARENT.exec(String(traceparent)) ?? [];
  let parent = api.ROOT_CONTEXT;
  if (traceId && spanId) {
    const traceState = api.createTraceState(String(tracestate));
    const traceFlags = parseInt(flags, 16);
    parent = api.trace.setSpanContext(parent, { traceId, spanId, traceFlags, traceState, isRemote: true });
  }
  const attributes = {
    "messaging.system": "trimaran",
    "messaging.destination.name": queue,
    "messaging.operation.type": "process",
    "messaging.operation.name": "process",
    "messaging.message.id": String(message.message_id),
  };
  const options = { kind: api.SpanKind.CONSUMER, attributes };
  return api.trace.getTracer("trimaran").startActiveSpan(`process ${queue}`, options, parent, async (span) => {
    try {
      return await work();
    } catch (error) {
      if (error instanceof RetryLater) throw error;
      span.setStatus({ code: api.SpanStatusCode.ERROR });
      if (error instanceof Error) span.recordException(error);
      throw error;
    } finally {
      span.end();
    }
  });
}
