/** Sends concurrently to one group of the queue `burst`. Each body is the id of its trace, or empty. */

import { trace } from "@opentelemetry/api";
import { NodeTracerProvider } from "@opentelemetry/sdk-trace-node";
import { Client } from "trimaran";

new NodeTracerProvider().register();
const queue = new Client().queue("burst");
const send = () => queue.send(trace.getActiveSpan()?.spanContext().traceId ?? "", { group: "g" });
await Promise.all([1, 2, 3].flatMap(() => [send(), trace.getTracer("burst").startActiveSpan("send", send)]));
