// Ordinary calls, which must compile against the types that openapi-typescript generates. They are never run.
import createClient from "openapi-fetch";
import type { paths } from "./trimaran.js";

const api = createClient<paths>({ baseUrl: "http://localhost:7700" });
const params = { path: { queue: "orders" } };

await api.PUT("/v1/queues/{queue}", { params, body: { attempts_max: 5, backoff: { base_ms: 500 } } });
await api.POST("/v1/queues/{queue}/messages", {
  params: { ...params, header: { "Idempotency-Key": "order-7" } },
  body: { body_json: { item: "sloop" }, attributes: { colour: "red", oars: 2 }, delay_ms: 1000 },
});
await api.POST("/v1/queues/{queue}/messages", { params, body: { messages: [{ body: "a" }, { body_base64: "AP8=" }] } });

const { data, error } = await api.POST("/v1/queues/{queue}/receive", { params, body: { max: 10, wait_ms: 20_000 } });
if (error) throw new Error(`${error.status}: ${error.detail}`);
const receipts: string[] = data.messages.map((message) => message.receipt);
const leaseMs: number = data.lease_remaining_ms ?? 30_000;

await api.POST("/v1/queues/{queue}/receive", { params, body: { filter: { colour: ["red", { prefix: "dark " }] } } });
await api.POST("/v1/queues/{queue}/ack", { params, body: { receipts } });
await api.POST("/v1/queues/{queue}/nack", { params, body: { receipts, reason: "no wind" } });
await api.POST("/v1/queues/{queue}/extend", { params, body: { receipts, lease_ms: leaseMs } });
await api.POST("/v1/transactions", {
  body: { acks: [{ queue: "orders", receipts }], sends: [{ queue: "mails", messages: [{ body: "shipped" }] }] },
});
await api.POST("/v1/queues/{queue}/redrive", { params, body: { filter: { dead: { reason: ["no wind"] } } } });

await api.PUT("/v1/topics/{topic}/subscriptions/{subscription}", {
  params: { path: { topic: "news", subscription: "large" } },
  body: { queue: "orders", filter: { total: [{ numeric: [">", 100] }] } },
});
await api.POST("/v1/topics/{topic}/messages", {
  params: { path: { topic: "news" } },
  body: { body: "a new sloop", routing_key: "orders.de" },
});
await api.PUT("/v1/schedules/{schedule}", {
  params: { path: { schedule: "nightly" } },
  body: { queue: "orders", cron: "0 3 * * *", message: { body: "report" } },
});

// @ts-expect-error: the types still reject a wrong call.
await api.POST("/v1/queues/{queue}/ack", { params, body: { receipts: [7] } });
