/** How the client writes values and times. `pytest tests/typescript` runs this as it runs `client.test.ts`. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { Client, type Message, NoReply, RetryLater } from "trimaran";
import { open, until } from "./setup.js";

const { rawJSON } = JSON;

class Money {
  constructor(readonly digits: string) {}

  toJSON() {
    return rawJSON(this.digits);
  }
}

class Boat {
  oars = 2;

  get [Symbol.toStringTag]() {
    return "Boat";
  }
}

test("JSON is written as JSON.stringify writes it", async (context) => {
  const { queue, bodies } = await open(context);
  const shared = { at: new Date(0) };
  const tree = { toJSON: (key: string): unknown => (key === "parent" ? 7 : { parent: tree }) };
  const values = [
    ...[rawJSON("19.990"), new Money("1e400"), { toJSON: (key: string) => `key ${key}` }, tree, [shared, shared]],
    ...[Object(1.5), Object("text"), Object(false), Object.assign(Object.create(null), { a: 1 }), new Boat()],
    { hidden: { toJSON: () => undefined }, "": Object.assign(String.bind(null), { toJSON: () => 1 }) },
    [Object.assign(Buffer.of(1), { toJSON: () => "AQ==" })],
    runInNewContext("({ list: [new Date(0), Object(1), { a: null }] })"),
    [Temporal.Now.zonedDateTimeISO("Europe/Berlin"), Temporal.Now.plainDateISO(), Temporal.Duration.from("P1M")],
    {
      secret: "s",
      toJSON() {
        return { ...this, secret: undefined };
      },
    },
  ].flatMap((value) => [value, { value }]);
  await Promise.all(values.map((value) => queue.send(value)));
  assert.deepEqual(
    await bodies(),
    values.map((value) => JSON.stringify(value)),
  );
});

test("a Date or an instance of a class does not need the slow replacer", async (context) => {
  const { queue } = await open(context);
  const stringify = context.mock.method(JSON, "stringify");
  class Line {
    at = new Date(0);
  }
  const value = { lines: [new Line()] };
  await queue.send(value);
  const calls = stringify.mock.calls.filter((call) => call.arguments[0] === value);
  assert.deepEqual(
    calls.map((call) => [call.arguments[1], call.result]),
    [[undefined, '{"lines":[{"at":"1970-01-01T00:00:00.000Z"}]}']],
  );
});

test("what JSON.stringify would lose keeps its content and order, also from another realm", async (context) => {
  const { queue, bodies } = await open(context);
  const source = '[new Map([[2, new Set([1n])], ["__proto__", 0], [1, Object(2n)]]), Object(2 ** 60)]';
  await queue.send(runInNewContext(source));
  assert.deepEqual(await bodies(), ['[{"2":[1],"__proto__":0,"1":2},1.152921504606847e+18]']);
});

test("every request that carries a value honours toJSON and rawJSON", async (context) => {
  Object.defineProperty(BigInt.prototype, "toJSON", {
    configurable: true,
    value(this: bigint) {
      return String(this);
    },
  });
  context.after(() => Reflect.deleteProperty(BigInt.prototype, "toJSON"));
  const [value, text] = [{ id: 5n, price: new Money("19.990") }, '{"id":"5","price":19.990}'];
  const { client, queue, bodies } = await open(context);
  await client.request("PUT", `/v1/topics/${queue.name}`);
  await client.request("PUT", `/v1/topics/${queue.name}/subscriptions/all`, { queue: queue.name });
  await Promise.all([queue.send(value), queue.send(value), client.topic(queue.name).publish(value)]);
  await client.request("POST", `/v1/queues/${queue.name}/messages`, { body_json: value });
  const inputs = client.queue((await open(context)).queue.name, { parseReply: String });
  inputs.consume((message) => (message.sendWithAck(queue, value), [value, message.attributes.id]));
  assert.equal(await inputs.request("x", { attributes: { id: 5n } }), `[${text},"5"]`);
  assert.deepEqual(await bodies(), Array(5).fill(text));
  const schedule = { cron: "0 0 1 1 *", queue: queue.name, message: { body_json: value } };
  await client.request("PUT", `/v1/schedules/${queue.name}`, schedule);
  const stored = await client.request<{ message: { body: string } }>("GET", `/v1/schedules/${queue.name}`);
  assert.equal(stored.message.body, text);
  const polled = await client.request("POST", `/v1/queues/${queue.name}/receive`, { wait_ms: rawJSON("0") });
  assert.ok(polled);
});

test("an attribute is sent in its JSON form", async (context) => {
  const { queue, get } = await open(context);
  const attributes = { at: new Date(0), price: new Money("19.99"), name: { toJSON: String }, boxed: Object(true) };
  await queue.send("x", { attributes });
  await queue.send("x", { attributes: new Map([["a", 1]]) as never });
  const { messages } = await get<{ messages: Message[] }>("/messages");
  assert.deepEqual(
    messages.map((message) => message.attributes),
    [{ at: "1970-01-01T00:00:00.000Z", price: 19.99, name: "name", boxed: true }, { a: 1 }],
  );
});

test("a value that JSON would change is refused", async (context) => {
  const { client, queue, bodies } = await open(context);
  const cyclic: unknown[] = [];
  cyclic.push(cyclic);
  const opaque = [Promise.resolve(), new Error(), /x/, new URLSearchParams(), new WeakMap(), String, Symbol()];
  const bytes = [Buffer.of(1), new Float32Array(1), new ArrayBuffer(1)];
  const maps = [
    new Map([[{}, 1]]),
    new Map<unknown, number>([
      [1, 1],
      ["1", 2],
    ]),
  ];
  const others = [NaN, Infinity, new Set([-Infinity]), [undefined], new Array(1), new Date(NaN), cyclic];
  for (const value of [...opaque, ...bytes, ...maps, ...others]) {
    await assert.rejects(queue.send({ value }), { name: "TypeError", message: /at \.value/ });
    await assert.rejects(
      client.request("POST", `/v1/queues/${queue.name}/messages`, { body_json: [value] }),
      TypeError,
    );
  }
  for (const body of [undefined, NaN, new Set(), new Error()]) await assert.rejects(queue.send(body), TypeError);
  for (const attributes of [
    { a: NaN },
    { a: [1] },
    { a: new Date(NaN) },
    { a: rawJSON("1.50") },
    { "content-type": "image/png" },
  ])
    await assert.rejects(queue.send({}, { attributes: attributes as never, group: "g" }), TypeError);
  const value = { set: new Set([1n]), map: new Map([[1, 2]]), at: new Date(0), absent: undefined, large: 2 ** 60 };
  await queue.send(value, { ttlMs: 600_000.5, delayMs: 600_000.5 });
  const text = '{"set":[1],"map":{"1":2},"at":"1970-01-01T00:00:00.000Z","large":1.152921504606847e+18}';
  assert.deepEqual(await bodies(), [text]);
  const errors: unknown[] = [];
  queue.consume(() => [NaN], { onError: (error) => errors.push(error) });
  await assert.rejects(queue.request("x"), NoReply);
  assert.equal(errors.length, 1);
});

test("a refusal names the place, and fails no other send of its batch", async (context) => {
  const { queue, bodies } = await open(context);
  const [set, copying] = [new Set(), { toJSON: (): unknown => ({ copying }) }];
  set.add(set);
  const foreign = runInNewContext("[new Date(NaN), new Error(), new Uint8Array(1), Promise.resolve()]");
  const hidden = [Object.assign(new Blob([]), { name: "a" }), { toJSON: () => new Date(0) }, [].values()];
  const values = [set, copying, ...foreign, ...hidden, Object(NaN), Object(Symbol()), { toJSON: () => undefined }];
  const message = /at \.rows\[1\]\.cells\[0\]/;
  const bodyWith = (value: unknown) => ({ rows: [{ other: [{}] }, new Map([["cells", [value]]])] });
  await Promise.all([
    ...values.map((value) => assert.rejects(queue.send(bodyWith(value)), { name: "TypeError", message })),
    queue.send("good"),
  ]);
  assert.deepEqual(await bodies(), ["good"]);
});

test("large integers and bytes survive in bodies, attributes and replies", async (context) => {
  const { queue } = await open(context);
  const body = { id: 2n ** 63n + 1n, text: "[12345678901234567890]", others: [-(2n ** 80n), 2 ** 60, 2 ** 53 - 1] };
  const attributes = { id: body.id, raw: Buffer.of(255), toString: "x" };
  const received: Message[] = [];
  queue.consume((message) => received.push(message) && message.body);
  assert.deepEqual(await queue.request(body, { attributes, group: "g" }), body);
  assert.deepEqual(received[0]?.attributes, { ...attributes, "content-type": "application/json" });
});

test("a Temporal time works wherever a Date does, unless it has no zone", async (context) => {
  const { client, queue, get, bodies } = await open(context);
  const date = new Date(Date.now() + 3_600_000);
  const zoned = date.toTemporalInstant().toZonedDateTimeISO("Asia/Kathmandu");
  const body_json = { at: zoned };
  for (const at of [runInNewContext(`new Date(${Number(date)})`) as Date, zoned.toInstant(), zoned]) {
    await queue.send(body_json, { at });
    await client.request("POST", `/v1/queues/${queue.name}/messages`, { at, body_json });
    await client.request("POST", "/v1/transactions", { sends: [{ queue: queue.name, messages: [{ at, body_json }] }] });
  }
  for (const at of [zoned.toPlainDateTime(), zoned.toPlainDate()]) {
    // @ts-expect-error The types refuse it too.
    await assert.rejects(queue.send("x", { at }), { name: "TypeError", message: /no time zone/ });
  }
  for (const at of [new Date(NaN), 0, "tomorrow"])
    await assert.rejects(queue.send("x", { at: at as Date }), { name: "TypeError", message: /^at must be/ });
  const { messages } = await get<{ messages: { due: string }[] }>("/messages");
  assert.deepEqual(new Set(messages.map(({ due }) => due)), new Set([date.toISOString()]));
  assert.deepEqual(await bodies(), Array(9).fill(JSON.stringify(body_json)));
});

test("a Temporal.Duration works wherever milliseconds do, unless its length depends on the date", async (context) => {
  const { queue: created, get } = await open(context);
  const [brief, hour, day] = ["PT20.0000005S", "PT1H", "P1D"].map((text) => Temporal.Duration.from(text));
  const client = new Client({ attemptTimeoutMs: brief, retryTimeoutMs: brief });
  context.after(() => client.close({ timeoutMs: brief }));
  const queue = client.queue(created.name);
  const stored = (id: number) => get<Record<string, string>>(`/messages/${id}`);
  const { timestamp, due, expires } = await stored(await queue.send("x", { delayMs: hour, ttlMs: day }));
  assert.deepEqual(
    [Date.parse(due) - Date.parse(timestamp), Date.parse(expires) - Date.parse(due)],
    [3_600_000, 86_400_000],
  );
  const handle = ({ body }: Message) => body === "now" || Promise.reject(new RetryLater(hour));
  const consumer = queue.consume(handle, { leaseMs: hour });
  const postponed = await queue.send("later");
  assert.equal(await queue.request("now", { timeoutMs: hour }), true);
  await until(async () => (await stored(postponed)).state === "delayed");
  assert.ok(Date.parse((await stored(postponed)).due) > Date.now() + 3_000_000);
  await consumer.stop({ timeoutMs: brief });
  const delayMs = Temporal.Duration.from("P1M");
  await assert.rejects(queue.send("x", { delayMs }), { name: "RangeError", message: /^delayMs .*months/ });
});
