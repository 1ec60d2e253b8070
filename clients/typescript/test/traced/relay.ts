/** Handles one message of the queue `relay-in`, sends two to `relay-out`, and prints the spans. */

import { subscribe } from "node:diagnostics_channel";
import type { ClientRequest } from "node:http";
import { trace } from "@opentelemetry/api";
import { InMemorySpanExporter, NodeTracerProvider, SimpleSpanProcessor } from "@opentelemetry/sdk-trace-node";
import { Client, RetryLater } from "trimaran";

const exporter = new InMemorySpanExporter();
new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] }).register();

// An instrumentation of `node:http` takes each request's trace from the active span.
const active: Record<string, string | null> = {};
subscribe("http.client.request.start", (event) => {
  const route = (event as { request: ClientRequest }).request.path.replace(/.*\//, "");
  active[route] ??= trace.getActiveSpan()?.spanContext().spanId ?? null;
});

let deliveries = 0;
const client = new Client();
const out = client.queue<{ oars: number }>("relay-out");
await trace.getTracer("relay").startActiveSpan("startup", () => {
  const consumer = client.queue<{ oars: number }>("relay-in").consume(async (message) => {
    if (!deliveries++) throw new RetryLater(0);
    void consumer.stop();
    await out.send({ oars: message.body.oars + 1 });
    message.sendWithAck(out, { oars: message.body.oars + 2 });
    return { ok: true };
  });
  return consumer.done;
});
const spans = exporter
  .getFinishedSpans()
  .map((span) => [span.name, span.parentSpanContext?.spanId, span.spanContext().spanId, span.status.code]);
console.log(JSON.stringify({ spans, active }));
