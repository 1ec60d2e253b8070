/** Every kind of request that the client makes. Each release freezes this program, for later servers and clients. */

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, DeadLetter, LeaseLost, type Message, type Queue, RetryLater } from "trimaran";

const client = new Client();

async function create(settings: object = {}): Promise<Queue> {
  const name = randomUUID();
  await client.request("PUT", `/v1/queues/${name}`, settings);
  return client.queue(name);
}

function stored(queue: Queue, id: number) {
  return client.request<Record<string, unknown>>("GET", `/v1/queues/${queue.name}/messages/${id}`);
}

async function receive(queue: Queue, count: number): Promise<Message[]> {
  const received: Message[] = [];
  const consumer = queue.consume((message) => void received.push(message), { name: "story" });
  while (received.length < count) await sleep(20);
  await consumer.stop();
  for (const { id } of received) await assert.rejects(stored(queue, id), { name: "APIError" });
  return received;
}

async function sends(): Promise<void> {
  const queue = await create({ dedup_window_ms: 600_000 });
  const at = new Date(Date.now() + 3_600_000);
  const options = { at, ttlMs: 5000, priority: 9, group: "g", key: "k", dedupId: "d", attributes: { n: 1 } };
  const id = await queue.send("first", { ...options, idempotencyKey: queue.name });
  const { state, priority, group, attributes } = await stored(queue, id);
  assert.deepEqual([state, priority, group, attributes], ["delayed", 9, "g", { n: 1 }]);
  assert.equal(await queue.send("again", { key: "k", unique: true }), id);
  assert.equal((await stored(queue, await queue.send("later", { delayMs: 3_600_000 }))).state, "delayed");
  await assert.rejects(queue.send("other", { idempotencyKey: queue.name }), { type: "idempotency-mismatch" });
  await assert.rejects(client.queue("nowhere").send(""), { status: 404, type: "queue-not-found", outcome: "not_done" });

  const bodies = ["", "é", "{}", Buffer.of(255), { oars: 2 }, null];
  for (const body of bodies) await queue.send(body);
  const received = (await receive(queue, bodies.length)).map(({ body }) => body);
  assert.deepEqual(received, bodies);
}

async function topics(): Promise<void> {
  const queue = await create();
  await client.request("PUT", `/v1/topics/${queue.name}`);
  await client.request("PUT", `/v1/topics/${queue.name}/subscriptions/de`, { queue: queue.name, pattern: "*.de" });
  assert.equal(await client.topic(queue.name).publish("routed", { routingKey: "orders.de" }), 1);
  const [message] = await receive(queue, 1);
  assert.deepEqual([message?.text, message?.raw.routing_key], ["routed", "orders.de"]);
}

async function settlements(): Promise<void> {
  const [orders, mails] = [await create(), await create()];
  const failures = [new RetryLater(0), new Error("no wind")];
  const handle = (message: Message) => {
    if (failures.length) throw failures.shift();
    if (message.body === "hopeless") throw new DeadLetter("no oars");
    if (message.body === "forward") message.sendWithAck(mails, "paid");
    return { attempt: message.attempt };
  };
  orders.consume(handle, { concurrency: 2, onError: () => undefined });
  assert.deepEqual(await orders.request("retried"), { attempt: 2 });
  assert.deepEqual(await orders.request("forward"), { attempt: 1 });
  assert.equal((await receive(mails, 1))[0]?.body, "paid");
  await assert.rejects(orders.request("hopeless"), { name: "NoReply", reason: /no oars/ });
}

async function leases(): Promise<void> {
  const queue = await create();
  await queue.send("held");
  const reason = await new Promise((resolve) => {
    const hold = async ({ id, signal }: Message) => {
      const leased = JSON.stringify(await stored(queue, id));
      while (JSON.stringify(await stored(queue, id)) === leased) await sleep(100);
      if (signal.aborted) return;
      const aborted = once(signal, "abort");
      await client.request("POST", `/v1/queues/${queue.name}/purge`);
      await aborted;
      resolve(signal.reason);
    };
    queue.consume(hold, { leaseMs: 3000, onError: () => undefined });
  });
  assert.ok(reason instanceof LeaseLost, "the lease is extended until its message is gone");
}

await Promise.all([sends(), topics(), settlements(), leases()]);
await client.close();
console.log("done");
