/** The warehouse, which ships each order and notifies the shop. */

import { trace } from "@opentelemetry/api";
import { NodeTracerProvider, SimpleSpanProcessor, type SpanExporter } from "@opentelemetry/sdk-trace-node";
import { Client } from "trimaran";

interface Order {
  number: number;
  item: string;
}

interface Shipment {
  order: number;
  parcel: string;
}

// A real service would export its spans to a collector.
const printer: SpanExporter = {
  export(spans, done) {
    for (const span of spans) {
      console.log(`trace ${span.spanContext().traceId}  order ${String(span.attributes.order)}  Node.js  ${span.name}`);
    }
    done({ code: 0 });
  },
  shutdown: () => Promise.resolve(),
};
new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(printer)] }).register();

const client = new Client(); // reads TRIMARAN_URL and TRIMARAN_KEY
const shipments = client.queue<Shipment>("shipments");

// The handler runs in a span that continues the order's trace.
const consumer = client.queue<Order>("warehouse-orders").consume((message) => {
  const { number, item } = message.body;
  trace.getActiveSpan()?.setAttribute("order", number);
  // The ack and the shipment commit atomically, so a redelivery cannot send the shipment twice.
  message.sendWithAck(shipments, { order: number, parcel: `${item}-${String(number)}` });
});
process.on("SIGTERM", () => void client.close());
await consumer.done;
