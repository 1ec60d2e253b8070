/** The client's API, against the cluster in `TRIMARAN_URL`. `pytest tests/typescript` runs this with an admin's key. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { rm, writeFile } from "node:fs/promises";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { runInNewContext } from "node:vm";
import { APIError, Client, type ClientOptions, DeadLetter, type Message, NoReply, RetryLater } from "trimaran";
import { imitate, open, until } from "./setup.js";

const MIB = 1024 * 1024;

test("bodies arrive as they were sent", async (context) => {
  const { queue } = await open(context);
  const texts = ["", "x", "\0\r\n😀", "null", '{"looks": "like JSON"}', "x".repeat(MIB)];
  const sent = [...texts, Buffer.of(), Buffer.of(255), Buffer.alloc(MIB, 200), null, 0, false, [], { a: ["\ud800"] }];
  for (const body of sent) await queue.send(body);
  const received: unknown[] = [];
  queue.consume(({ body }) => void received.push(body));
  await until(() => received.length === sent.length);
  assert.deepEqual(received, sent);
});

test("JSON without a label is parsed, and a parser sees every digit", async (context) => {
  const { client, queue } = await open(context);
  const messages = [{ body: '{"item":"sloop"}' }, { body: "[INFO] not JSON" }, { body: "9007199254740993" }];
  await client.request("POST", `/v1/queues/${queue.name}/messages`, { messages });
  const received: Message[] = [];
  const consumer = queue.consume((message) => void received.push(message));
  await until(() => received.length === 3);
  await consumer.stop();
  assert.deepEqual(
    received.map(({ body }) => body),
    [{ item: "sloop" }, "[INFO] not JSON", "9007199254740993"],
  );
  assert.equal(received[0]?.text, '{"item":"sloop"}');
  client.queue(queue.name, { parse: BigInt }).consume(({ body }) => String(body + 1n));
  assert.equal(await queue.request("9007199254740993"), "9007199254740994");
});

test("the options of a send reach the message", async (context) => {
  const { client, queue, get } = await open(context, { dedup_window_ms: 60_000 });
  const at = new Date(Date.now() + 3_600_000);
  const options = { at, ttlMs: 5000, priority: 9, group: "g", key: "k", dedupId: "d", attributes: { n: 1 } };
  const id = await queue.send("first", { ...options, idempotencyKey: "ключ 7" });
  const stored = await get<Record<string, unknown>>(`/messages/${id}`);
  const fields = ["state", "priority", "group", "key", "dedup_id", "attributes"].map((name) => stored[name]);
  assert.deepEqual(fields, ["delayed", 9, "g", "k", "d", { n: 1 }]);
  assert.equal(Date.parse(String(stored.expires)) - Date.parse(String(stored.due)), 5000);
  await assert.rejects(queue.send("other", { idempotencyKey: "ключ 7" }), { type: "idempotency-mismatch" });
  assert.equal(await queue.send("second", { key: "k", unique: true }), id);
  await client.request("PUT", "/v1/topics/typescript");
  await client.request("PUT", `/v1/topics/typescript/subscriptions/de`, { queue: queue.name, pattern: "*.de" });
  const { owners } = await client.request<{ owners: { resource: string; by_program: boolean }[] }>("GET", "/v1/owners");
  assert.ok(owners.find((each) => each.resource === "subscription:typescript:de")?.by_program);
  await client.topic("typescript").publish("elsewhere", { routingKey: "orders.fr" });
  assert.equal(await client.topic("typescript").publish("routed", { routingKey: "orders.de", delayMs: 60_000 }), 2);
  const { body, state } = await get<Record<string, unknown>>(`/messages/${id + 1}`);
  assert.deepEqual([body, state], ["routed", "delayed"]);
});

test("a burst of sends and the largest concurrency handle each message once", async (context) => {
  const { queue, get } = await open<number>(context);
  const numbers = [...Array(2500).keys()];
  await Promise.all(numbers.map((number) => queue.send(number)));
  const received: number[] = [];
  let [running, most] = [0, 0];
  const handle = async ({ body }: Message<number>) => {
    most = Math.max(most, ++running);
    await until(() => most >= 1000);
    received.push(body);
    running--;
  };
  queue.consume(handle, { concurrency: 1000, onError: assert.ifError });
  await until(async () => (await get<{ backlog: number }>("")).backlog === 0);
  assert.deepEqual([most, received.sort((one, other) => one - other)], [1000, numbers]);
});

test("onDuplicate reports the duplicates of sends, bursts, publishes and transactions", async (context) => {
  const { client, queue, bodies } = await open<string>(context, { dedup_window_ms: 60_000 });
  const reported: string[] = [];
  const once = (name: string) => ({ dedupId: "d", onDuplicate: (id: number) => reported.push(`${name} ${id}`) });
  await queue.send("first", once("first"));
  await queue.send("second", once("second"));
  await Promise.all(["a", "b", "c"].map((body) => queue.send(body, { ...once(body), group: "g" })));
  await client.request("PUT", "/v1/topics/repeats");
  await client.request("PUT", "/v1/topics/repeats/subscriptions/all", { queue: queue.name });
  await client.topic("repeats").publish("published", once("published"));
  const { queue: inputs } = await open<string>(context);
  const consumer = inputs.consume((message) => (message.sendWithAck(queue, "output", once("output")), "done"));
  await inputs.request("input");
  await consumer.stop();
  assert.deepEqual(reported, ["second 1", "a 1", "b 1", "c 1", "published 1", "output 1"]);
  assert.deepEqual(await bodies(), ["first"]);
});

test("sendWithAck sends only with the ack", async (context) => {
  const { queue: mails, bodies } = await open<string>(context);
  const { client, queue } = await open<string>(context, { attempts_max: 1 });
  let late = () => undefined as unknown;
  const handle = (message: Message<string>) => {
    message.sendWithAck(mails, `${message.body} 1`);
    message.sendWithAck(message.body === "missing" ? client.queue("missing") : mails, `${message.body} 2`);
    late = () => message.sendWithAck(mails, "late");
    if (message.body === "failing") throw new Error("the bank is closed");
    return "reply";
  };
  queue.consume(handle, { onError: () => undefined });
  await assert.rejects(queue.request("failing"), { name: "NoReply", reason: "Error: the bank is closed" });
  await assert.rejects(queue.request("missing"), { name: "NoReply", reason: /missing/ });
  assert.equal(await queue.request("good"), "reply");
  assert.deepEqual(await bodies(), ["good 1", "good 2"]);
  assert.throws(late, /before the handler ends/);
  // @ts-expect-error A queue's type is checked.
  void ((message: Message) => message.sendWithAck(mails, 7));
});

test("a postponement with a negative or invalid delay returns at once, and does not count", async (context) => {
  const { queue } = await open(context, { attempts_max: 1 });
  const delays = [-500, NaN, Infinity, 1.8e12];
  const reported: unknown[] = [];
  const handle = ({ attempt }: Message) => {
    if (delays.length) throw new RetryLater(delays.shift() ?? 0);
    return attempt;
  };
  queue.consume(handle, { onError: (error) => reported.push(error instanceof RangeError) });
  assert.equal(await queue.request("order"), 1);
  assert.deepEqual(reported, [true, true, true]);
});

test("a handler throttles its queue for the time of a Retry-After, and no other message starts", async (context) => {
  const { client, queue, get } = await open(context);
  for (const body of [1, 2, 3, 4]) await queue.send(body);
  const started: unknown[] = [];
  const later = new RetryLater(new Date(Date.now() + 600_000).toUTCString(), { wholeQueue: true });
  const handle = ({ body }: Message) => {
    if (started.push(body) === 1) throw structuredClone(later);
  };
  queue.consume(handle, { concurrency: 3 });
  const info = () => get<{ ready: number; throttled?: { until: string } }>("");
  await until(async () => started.length > 1 || (started.length > 0 && (await info()).ready === 4));
  assert.deepEqual(started, [1]);
  assert.ok(Math.abs(Date.parse((await info()).throttled?.until ?? "") - Date.now() - 600_000) < 60_000);
  await client.request("POST", `/v1/queues/${queue.name}/resume`, {});
  await until(() => started.length === 5);
  const headers = [" 2.5 ", "0", "Sun Nov  6 08:49:37 1994", "soon 1", "-1"];
  assert.deepEqual(
    headers.map((header) => new RetryLater(header).delayMs),
    [2500, 1000, 1000, NaN, NaN],
  );
});

test("a cluster that cannot throttle still postpones the message", async (context) => {
  const message = {
    message_id: 1,
    receipt: "r",
    attempt: 1,
    attributes: {},
    body: "x",
    timestamp: "2026-01-01T00:00Z",
  };
  const responses: Record<string, [number, unknown][]> = {
    q: [[200, { settings: {} }]],
    receive: [[200, { messages: [message] }]],
    nack: [
      [409, { type: "urn:trimaran:upgrade-not-finished" }],
      [200, { results: [] }],
    ],
  };
  const { urls, requests } = await imitate(context, (path) => responses[path]?.shift());
  const client = new Client({ urls });
  context.after(() => client.close({ timeoutMs: 0 }));
  const reported: unknown[] = [];
  const handle = () => Promise.reject(new RetryLater(5000, { wholeQueue: true }));
  client.queue("q").consume(handle, { onError: (error) => reported.push(error) });
  await until(() => reported.length > 0);
  assert.match(String(reported[0]), /Only the message was postponed/);
  const nacks = requests.filter(({ path }) => path === "nack").map(({ body }) => body);
  assert.match(nacks[1] ?? "", /"failed":false,"delay_ms":5000}/);
});

test("a failure counts and waits, a postponement does not count, and a dead letter is final", async (context) => {
  const { queue } = await open(context, { attempts_max: 9 });
  const errors = [new RetryLater(0.5), Object.create(null), new DeadLetter("no such customer")];
  const deliveries: [number, number][] = [];
  const reported: unknown[] = [];
  const handle = ({ attempt }: Message) => {
    throw errors[deliveries.push([attempt, performance.now()]) - 1];
  };
  queue.consume(handle, { onError: (error, id) => reported.push(error, id) });
  await assert.rejects(queue.request("order"), { reason: "no such customer" });
  assert.deepEqual(
    deliveries.map(([attempt]) => attempt),
    [1, 1, 2],
  );
  assert.ok(deliveries[2][1] - deliveries[1][1] > 900);
  assert.deepEqual(reported, [errors[1], 1]);
});

test("a queue's own backoff is used, even if onError fails", async (context) => {
  const { queue, get } = await open(context, { backoff: { base_ms: 3_600_000, max_ms: 3_600_000 } });
  const logged = context.mock.method(console, "error", () => undefined);
  queue.consume(() => Promise.reject(new Error()), { onError: () => Promise.reject(new Error("no logger")) });
  await queue.send("order");
  await until(async () => (await get<{ delayed: number }>("")).delayed === 1);
  assert.ok(Date.parse((await get<{ due: string }>("/messages/1")).due) > Date.now() + 600_000);
  assert.match(String(logged.mock.calls[0]?.arguments), /onError failed.*no logger/);
});

test("a reply has up to 64 KiB, and a result that cannot be stored does not repeat the work", async (context) => {
  const { queue, bodies } = await open<string>(context);
  const circular: Record<string, unknown> = {};
  circular.self = circular;
  const largest = "x".repeat(64 * 1024 - 2);
  const quotes = '"'.repeat(32 * 1024 - 1);
  const results: Record<string, unknown> = { null: null, largest, larger: largest + "x", quotes, circular };
  const reported: unknown[] = [];
  queue.consume(({ body }) => results[body], { onError: (error) => reported.push(error) });
  assert.deepEqual([await queue.request("null"), await queue.request("largest")], [null, largest]);
  for (const body of ["larger", "quotes", "circular", "nothing"]) {
    await assert.rejects(queue.request(body), { reason: "it was acked without a result" });
  }
  assert.deepEqual([reported.length, await bodies()], [3, []]);
});

for (const [kind, size, refused, batches] of [
  ["share a request", 1, undefined, ["abc"]],
  ["stay within the size limit of a request", 50_000, undefined, ["ab", "c"]],
  ["are repeated singly if one is refused", 1, "b", ["a", "abc", "b", "c"]],
] as const) {
  test(`acks with results ${kind}`, async (context) => {
    const messages = [..."abc"].map((body, message_id) => ({
      message_id,
      receipt: body,
      attempt: 1,
      body,
      attributes: {},
    }));
    const polls: [number, unknown][] = [[200, { messages }]];
    const bodies = (path: string) =>
      requests
        .filter((request) => request.path === path)
        .map(({ body }) => JSON.parse(body) as { receipts: string[]; notes: Record<string, string> });
    const { urls, requests } = await imitate(context, (path): [number, unknown] | undefined => {
      if (path === "q") return [200, { settings: { lease_ms: 3_600_000 } }];
      if (path === "receive") return polls.shift();
      const [{ receipts }] = bodies(path).slice(-1);
      if (path === "ack" && refused && receipts.includes(refused)) return [403, ""];
      return [200, { results: receipts.map(() => ({ status: "acked" })) }];
    });
    const handle = ({ body }: Message) => String(body).repeat(size);
    const consumer = new Client({ urls }).queue("q").consume(handle, { concurrency: 3, onError: () => undefined });
    context.after(() => consumer.stop({ timeoutMs: 0 }));
    const notes = () => Object.assign({}, ...bodies("ack").map((body) => body.notes)) as object;
    const isDone = () => bodies("ack").length >= batches.length && Object.keys(notes()).length === 3;
    await until(() => isDone() && (!refused || bodies("nack").length > 0));
    assert.deepEqual(
      bodies("ack")
        .map(({ receipts }) => receipts.join(""))
        .sort(),
      batches,
    );
    assert.deepEqual(notes(), Object.fromEntries([..."abc"].map((name) => [name, `"${name.repeat(size)}"`])));
    assert.deepEqual(
      bodies("nack").flatMap(({ receipts }) => receipts),
      refused ? [refused] : [],
    );
  });
}

test("an unanswered request times out, and expires", async (context) => {
  const { queue, bodies } = await open(context);
  await assert.rejects(queue.request("anyone?", { timeoutMs: 2000 }), NoReply);
  await until(async () => (await bodies()).length === 0);
  await assert.rejects(queue.request("anyone?", { signal: AbortSignal.abort(new Error("mine")) }), /mine/);
});

test("a handler that ignores its signal does not delay stop, and keeps its message", async (context) => {
  const { queue, get } = await open(context);
  const reported: unknown[] = [];
  let signal: AbortSignal | undefined;
  const handle = (message: Message) => new Promise(() => (signal = message.signal));
  const consumer = queue.consume(handle, { onError: (error) => reported.push(error) });
  await queue.send("order");
  await until(() => signal !== undefined);
  await consumer.stop({ timeoutMs: 100 });
  await consumer.done;
  assert.deepEqual([signal?.aborted, (await get<{ leased: number }>("")).leased], [true, 1]);
  assert.match(String(reported), /Stopped with 1 unsettled/);
});

test("an error has its title once, names what is missing, and advises in this client's terms", async (context) => {
  const { client, queue } = await open(context, { messages_max: 1 });
  await assert.rejects(client.queue("absent").send("x"), { message: /^There is no such queue: absent\. Create it/ });
  await assert.rejects(client.request("GET", "/v1/topics/absent"), { message: /^There is no such topic: absent\. / });
  await queue.send("first");
  await assert.rejects(queue.send("second"), { message: /^The queue is full: its messages_max is 1\. Receive/ });
  const problem = { title: "Authentication failed", subtype: "key-required", remedy: "Use HTTP Basic." };
  const denied = new APIError(401, problem);
  assert.equal(denied.message, "Authentication failed. Set TRIMARAN_KEY to ID:SECRET, or pass the option key.");
  assert.equal(denied.problem.remedy, "Use HTTP Basic.");
});

test("errors name their cause and a remedy, and never a secret", async (context) => {
  const { client, queue } = await open(context);
  await assert.rejects(client.queue("absent").send("x"), { status: 404, type: "queue-not-found", outcome: "not_done" });
  await assert.rejects(client.queue("a/../b").send("x"), APIError);
  await assert.rejects(client.queue("absent").consume(String, { onError: String }).done, { status: 404 });
  await assert.rejects(queue.send(undefined), /a value of type undefined/);
  for (const body of [new ArrayBuffer(1), new Blob(["x"]), new Map([[1, 2]]), Promise.resolve(1), Uint16Array.of(1)]) {
    await assert.rejects(queue.send(body), new RegExp(`a value of type ${body.constructor.name}`));
  }
  await assert.rejects(client.request("GET", "@other.invalid/"), /path from the root/);
  assert.throws(() => queue.consume(String, { concurrency: 0 }), /concurrency must be an integer from 1/);
  const wrong: ClientOptions[] = [
    ...["", "n1:7700", "https://id:SECRET7@n1", "ID:SECRET7"].map((urls) => ({ urls })),
    ...[{ key: "SECRET7" }, { key: { id: "ID:SECRET7", tokenFile: "token" } }, { ca: "SECRET7" }],
  ];
  for (const options of wrong) {
    assert.throws(
      () => new Client(options),
      ({ message }: Error) => /must|Set/.test(message) && !message.includes("SECRET7"),
    );
  }
  const ca = process.env.TRIMARAN_CA;
  delete process.env.TRIMARAN_CA;
  const distrusting = new Client({ retryTimeoutMs: 180_000 });
  process.env.TRIMARAN_CA = ca;
  await assert.rejects(distrusting.request("GET", "/v1/queues"), {
    outcome: "not_done",
    message: /set ca or TRIMARAN_CA/,
  });
  const { urls } = await imitate(context, () => [200, "<html>"]);
  await assert.rejects(new Client({ urls }).queue("q").send("x"), /did not respond with JSON/);
});

test("clients that fail together do not retry together, and repeat the same request", async (context) => {
  const { urls, requests } = await imitate(context, () => [503, { outcome: "not_done" }]);
  const attemptsWith = async (random: number) => {
    context.mock.method(Math, "random", () => random);
    await assert.rejects(new Client({ urls, retryTimeoutMs: 90 }).queue("q").send("x"), { outcome: "not_done" });
    return requests.splice(0);
  };
  // The first pause is from 50 to 100 ms, so only a short one fits into the retry timeout.
  assert.equal((await attemptsWith(0.99)).length, 1);
  let attempts: typeof requests = [];
  await until(async () => (attempts = await attemptsWith(0)).length === 2);
  assert.deepEqual({ ...attempts[0], at: 0 }, { ...attempts[1], at: 0 });
});

test("sends that wait for a connection in an outage fail together", async (context) => {
  const { urls, requests } = await imitate(context, () => undefined);
  const queue = new Client({ urls, attemptTimeoutMs: 200, retryTimeoutMs: 0 }).queue("q");
  const send = (body: number) => queue.send(body, { idempotencyKey: `${body}` }).catch((error) => error);
  const failures = await Promise.all([...Array(1000).keys()].map(send));
  assert.ok(requests.length <= 64);
  assert.ok(failures.filter(({ outcome }) => outcome === "not_done").length >= 1000 - 64);
});

for (const [kind, remaining] of [
  ["with", { lease_remaining_ms: 30_000 }],
  ["without", {}],
] as const) {
  test(`the lease of a retried poll ${kind} its remaining time is extended at once`, async (context) => {
    const messages = [{ message_id: 1, receipt: "r", attempt: 1, body: "", attributes: {} }];
    const polls: [number, unknown][] = [
      [502, ""],
      [200, { messages, ...remaining }],
    ];
    const { urls, requests } = await imitate(context, (path) => {
      if (path === "q") return [200, { settings: { lease_ms: 3_600_000 } }];
      return path === "receive" ? polls.shift() : [200, { results: [{ status: "stale" }] }];
    });
    let lost: unknown;
    const handle = async ({ signal }: Message) => (lost = await once(signal, "abort").then(() => signal.reason));
    const consumer = new Client({ urls }).queue("q").consume(handle, { onError: () => undefined });
    await until(() => lost !== undefined);
    await consumer.stop({ timeoutMs: 0 });
    assert.match(String(lost), /LeaseLost.*cancelled/);
    assert.deepEqual(
      requests.slice(0, 4).map(({ path }) => path),
      ["q", "receive", "receive", "extend"],
    );
    assert.equal(requests[1].key, requests[2].key);
  });
}

test("stop collects its poll under the same key, and releases the messages", async (context) => {
  const { urls, requests } = await imitate(context, (path) => {
    if (path !== "receive") return [200, { settings: {} }];
    return requests.length > 2 ? [200, { messages: [{ receipt: "r" }] }] : undefined;
  });
  const consumer = new Client({ urls }).queue("q").consume(() => assert.fail());
  await until(() => requests.length === 2);
  await consumer.stop();
  const [, poll, repeated, release] = requests;
  assert.equal(repeated.key, poll.key);
  assert.deepEqual(JSON.parse(repeated.body), { ...JSON.parse(poll.body), wait_ms: 0 });
  assert.match(release.body, /"receipts":\["r"\],"failed":false/);
});

test("a caller with a short deadline leaves a frozen node", async (context) => {
  const { queue } = await open(context);
  queue.consume(() => "reply");
  const frozen = await imitate(context, () => undefined);
  const behindFrozen = () => new Client({ urls: `${frozen.urls},${process.env.TRIMARAN_URL}` }).queue(queue.name);
  assert.equal(await behindFrozen().request("x", { timeoutMs: 14_000 }), "reply");
  const impatient = behindFrozen();
  await assert.rejects(impatient.send("x", { signal: AbortSignal.timeout(200) }), { name: "TimeoutError" });
  await impatient.send("x", { signal: AbortSignal.timeout(14_000) });
});

test("a send that waits for a connection can be aborted, and close waits for sends or ends them", async (context) => {
  const { urls } = await imitate(context, () => undefined);
  const client = new Client({ urls });
  let failures = 0;
  const pending = [...Array(100).keys()].map((body) =>
    client
      .queue("q")
      .send(body)
      .finally(() => failures++),
  );
  const closed = Promise.all(pending.map((send) => assert.rejects(send, /closed during the call/)));
  await assert.rejects(client.queue("q").send("x", { signal: AbortSignal.timeout(1) }), { name: "TimeoutError" });
  assert.equal(failures, 0);
  await client.close({ timeoutMs: 0 });
  await closed;
  const healthy = await open(context);
  const sent: number[] = [];
  for (let body = 0; body < 100; body++) void healthy.queue.send(body).then((id) => sent.push(id));
  await healthy.client.close();
  assert.equal(sent.length, 100);
});

test("a key function is asked once more after any 401", async (context) => {
  const statuses = [401, 200, 401, 401, 401];
  const { urls } = await imitate(context, () => [statuses.shift() ?? 200, { type: "urn:trimaran:unauthorized" }]);
  let asked = 0;
  const request = (key: ClientOptions["key"]) => {
    const client = new Client({ urls, key });
    return client.request("GET", "/v1/queues").finally(() => client.close());
  };
  const current = () => `ID:${++asked}`;
  await request(current);
  await assert.rejects(request(current), { status: 401 });
  await assert.rejects(request("ID:fixed"), { status: 401 });
  assert.equal(asked, 4);
});

test("a new client borrows the program's temporary key while there is no token", async (context) => {
  const issued = { id: "ID", secret: "s", lifetime_ms: 3_600_000 };
  const { urls } = await imitate(context, () => [200, issued]);
  const other = await imitate(context, () => [200, issued]);
  const use = (options: ClientOptions) => {
    const client = new Client({ urls, retryTimeoutMs: 0, ...options });
    return client.request("GET", "/v1/queues").finally(() => client.close());
  };
  const tokenFile = `token-${process.pid}`;
  const wide = Buffer.from("\ufeffa.b.c\r\n", "utf16le");
  for (const [id, content] of Object.entries({ little: wide, big: Buffer.from(wide).swap16() })) {
    await writeFile(tokenFile, content);
    await use({ key: { id, tokenFile } });
    await rm(tokenFile);
    await use({ key: { id, tokenFile } });
  }
  const tokens = ["a.b.c"];
  const key = { id: "big", token: () => tokens.pop() ?? "" };
  await use({ key });
  await use({ key });
  await assert.rejects(use({ key: { ...key } }), /JSON Web Token/);
  await assert.rejects(use({ key, urls: other.urls }), /JSON Web Token/);
  await assert.rejects(use({ key: { id: "other", tokenFile } }), /ENOENT/);
});

const range = (count: number) => [...Array(count).keys()];

test("a group's burst shares requests, leaves out an aborted send, and is awaited by close", async (context) => {
  const sent = (): { body: string }[][] =>
    requests.map(({ body }) => JSON.parse(body)).map((each) => each.messages ?? [each]);
  const { urls, requests } = await imitate(context, () => [
    201,
    {
      messages: sent()
        .at(-1)
        ?.map(({ body }) => ({ message_id: Number(body) })),
    },
  ]);
  const [client, aborter] = [new Client({ urls }), new AbortController()];
  const publish = (body: number) =>
    client.topic("t").publish(body, { group: "g", signal: body === 7 ? aborter.signal : undefined });
  const results = Promise.all(range(1000).map((body) => publish(body).catch(() => [])));
  aborter.abort();
  await client.close();
  const expected = range(1000).filter((body) => body !== 7);
  assert.deepEqual(
    sent()
      .flat()
      .map(({ body }) => Number(body)),
    expected,
  );
  assert.deepEqual((await results).flat(), expected);
  assert.equal(requests.length, 4);
});

test("a burst shares requests from the first one on, two at a time unless a group forbids it", async (context) => {
  for (const [group, expected] of [
    [() => undefined, [256, 256]],
    [(body: number) => `g${body}`, [256, 256]],
    [(body: number) => `g${body % 300}`, [256, 44]],
    [() => "g", [256]],
  ] as const) {
    const { urls, requests } = await imitate(context, (path) => (path === "healthz" ? [200, {}] : undefined));
    const client = new Client({ urls });
    const sends = Promise.allSettled(range(2000).map((body) => client.queue("q").send(body, { group: group(body) })));
    await until(() => requests.length >= expected.length);
    await client.request("GET", "/healthz");
    const sizes = requests.filter(({ body }) => body).map(({ body }) => JSON.parse(body).messages?.length);
    await client.close({ timeoutMs: 0 });
    await sends;
    assert.deepEqual(
      sizes.sort((one, other) => other - one),
      expected,
    );
  }
});

test("a bad message of a burst fails only its own send, and each group stays in order", async (context) => {
  const { queue, get } = await open<string>(context, { body_bytes_max: 1024 });
  const send = (number: number) =>
    queue.send(number === 77 ? "x".repeat(2000) : `${number}`, {
      group: number % 2 ? `g${Math.floor(number / 100)}` : undefined,
      priority: number === 300 ? 99 : undefined,
    });
  const results = await Promise.allSettled(range(600).map(send));
  assert.deepEqual(
    range(600).filter((number) => results[number]?.status === "rejected"),
    [77, 300],
  );
  assert.equal((await get<{ ready: number }>("")).ready, 598);
  const ids = results.map((result) => (result.status === "fulfilled" ? result.value : 0));
  for (const number of [0, 78, 599])
    assert.equal((await get<{ body: string }>(`/messages/${ids[number]}`)).body, `${number}`);
  for (const start of [0, 100, 200, 300, 400, 500]) {
    const ofGroup = ids.slice(start, start + 100).filter((id, position) => id && position % 2);
    assert.deepEqual(
      ofGroup,
      [...ofGroup].sort((one, other) => one - other),
    );
  }
});

test("a group's waiting sends fail together in an outage, and end with close", async (context) => {
  const { urls, requests } = await imitate(context, () => undefined);
  const burst = (client: Client) =>
    Promise.all(
      range(600).map((body) =>
        client
          .queue("q")
          .send(body, { group: "g" })
          .catch((error) => error),
      ),
    );
  const failures = await burst(new Client({ urls, attemptTimeoutMs: 200, retryTimeoutMs: 0 }));
  assert.ok(failures.slice(256).every(({ outcome }) => outcome === "not_done"));
  assert.ok(requests.length <= 1);
  const responses: [number, unknown][] = [[201, { messages: [] }]];
  const other = await imitate(context, () => responses.pop());
  const client = new Client({ urls: other.urls, retryTimeoutMs: 180_000 });
  const closed = burst(client);
  await until(() => other.requests.length === 2);
  await client.close({ timeoutMs: 0 });
  assert.ok((await closed).slice(256).every((error) => /closed during the call/.test(error)));
});

test("a group's burst is deduplicated, and fills its queue, as single sends would", async (context) => {
  const { queue, bodies } = await open(context, { fifo: true, messages_max: 4, dedup_window_ms: 60_000 });
  const send = (body: string) => queue.send(body, { group: "g", dedupId: body }).catch(({ type }) => type);
  assert.deepEqual(await Promise.all([..."abbcdef"].map(send)), [1, 2, 2, 3, 4, "queue-full", "queue-full"]);
  assert.deepEqual(await bodies(), [..."abcd"]);
});

test("a group's burst to a full queue fails together, except for smaller messages", async (context) => {
  const { urls, requests } = await imitate(context, () => [507, { type: "urn:trimaran:queue-full" }]);
  const queue = new Client({ urls }).queue("q");
  const send = (body: string) => queue.send(body, { group: "g" }).catch(({ status }) => status);
  assert.deepEqual(new Set(await Promise.all([...range(300).map(() => "large"), "s"].map(send))), new Set([507]));
  assert.equal(requests.flatMap(({ body }) => JSON.parse(body).body ?? []).join(), "large,s");
  assert.ok(requests.length <= 10);
});

test("blocking handlers keep their leases, and one that ignores its lost lease is acked", async (context) => {
  const now = performance.now.bind(performance);
  let blockedMs = 0;
  context.mock.method(performance, "now", () => now() + blockedMs);
  const { queue, get } = await open<number>(context, { lease_ms: 600_000 });
  const reported: unknown[] = [];
  const acked = (count: number) =>
    until(async () => reported.length > 0 || (await get<{ counts: { acked: number } }>("")).counts.acked === count);
  await Promise.all(range(10).map(() => queue.send(150_000)));
  const handle = async (message: Message<number>) => {
    blockedMs += await Promise.resolve(message.body);
    await sleep(200, undefined, message.body < 600_000 ? { signal: message.signal } : {});
  };
  queue.consume(handle, { concurrency: 10, onError: (error) => reported.push(error) });
  await acked(10);
  await queue.send(700_000);
  await acked(11);
  assert.deepEqual(reported, []);
});

test("requests share a signal and a limited number of long polls, and none waits for another", async (context) => {
  const warn = context.mock.method(process, "emitWarning", () => undefined);
  const { urls, requests } = await imitate(context, (path) => {
    if (path === "messages") return [201, { messages: range(150).map(() => ({ message_id: 1 })) }];
    return path.endsWith("wait_ms=0") ? [200, { state: "gone", fate: { event: "acked" }, note: "1" }] : undefined;
  });
  const [client, { signal }] = [new Client({ urls }), new AbortController()];
  let replies = 0;
  for (const body of range(150))
    client
      .queue("q")
      .request(body, { signal, timeoutMs: 600_000 })
      .then(() => replies++, String);
  const polls = () => requests.filter(({ path }) => path !== "messages").length;
  await until(() => polls() >= 150 && replies === requests.filter(({ path }) => path.endsWith("=0")).length);
  await client.close({ timeoutMs: 0 });
  assert.deepEqual([replies, warn.mock.callCount()], [150 - 128, 0]);
});

test("an option that would have no effect is refused", async (context) => {
  const { client, queue, bodies } = await open(context);
  const refusal = { name: "TypeError", message: /no option/ };
  for (const options of [{ delay: 60 }, { routingKey: "a" }, { timeoutMs: 1 }])
    await assert.rejects(queue.send("x", options as never), refusal);
  await assert.rejects(queue.request("x", { timeout: 1 } as never), refusal);
  await assert.rejects(client.topic("t").publish("x", { routing_key: "a" } as never), refusal);
  assert.throws(() => queue.consume(String, { lease: 60 } as never), refusal);
  assert.throws(() => new Client({ url: "http://127.0.0.1:1" } as never), refusal);
  await queue.send("unset", { delay: undefined, timeout: null } as never);
  assert.deepEqual(await bodies(), ["unset"]);
});

test("errors keep their meaning across threads, and a cause does not change a reason", async (context) => {
  const { queue } = await open(context, { attempts_max: 1 });
  const errors = [new RetryLater(0), new DeadLetter("final"), new TypeError("failed", { cause: new Error("refused") })];
  queue.consume(() => Promise.reject(structuredClone(errors.shift())), { onError: String });
  await assert.rejects(queue.request("x"), { reason: "final" });
  await assert.rejects(queue.request("x"), { reason: "TypeError: failed" });
});

test("a traceback has the causes of an error, but not its properties", async (context) => {
  const { queue, get } = await open(context, { attempts_max: 1 });
  const connect = () => Object.assign(new RangeError("\ud800" + "x".repeat(MIB)), { token: "hunter2" });
  const members = Array.from({ length: 20 }, connect);
  const error = new TypeError("failed", { cause: new AggregateError(members, "all refused") });
  members[0].cause = error;
  queue.consume(() => Promise.reject(error), { onError: String });
  await assert.rejects(queue.request("x"), { reason: "TypeError: failed" });
  const { traceback } = await get<{ traceback: string }>("/messages/1");
  assert.match(traceback, /^TypeError: failed\n +at .*Caused by: AggregateError.*Caused by: RangeError.*at connect/s);
  assert.doesNotMatch(traceback, /hunter2/);
});

test("an error from another realm has a traceback, and keeps its properties out of the reason", async (context) => {
  const { queue, get } = await open(context, { attempts_max: 1 });
  const error = runInNewContext('Object.assign(new Error("failed"), { token: "hunter2" })');
  queue.consume(() => Promise.reject(error), { onError: String });
  await assert.rejects(queue.request("x"), { reason: "Error: failed" });
  assert.match((await get<{ traceback: string }>("/messages/1")).traceback, /^Error: failed\n +at /);
});

test("a nack is repeated without its traceback if a proxy refuses that", async (context) => {
  const messages = [{ message_id: 1, receipt: "r", attempt: 1, body: "x", attributes: {} }];
  const nacks = () => requests.filter(({ path }) => path === "nack").map(({ body }) => body.includes('"traceback":'));
  const { urls, requests } = await imitate(context, (path): [number, unknown] | undefined => {
    if (path === "nack")
      return nacks().at(-1) ? [400, { type: "urn:trimaran:invalid-request" }] : [200, { results: [] }];
    if (path !== "receive") return [200, { settings: {} }];
    return messages.length ? [200, { messages: messages.splice(0) }] : undefined;
  });
  const client = new Client({ urls });
  context.after(() => client.close({ timeoutMs: 100 }));
  client.queue("q").consume(() => Promise.reject(new Error("failed")), { onError: String });
  await until(() => nacks().length === 2);
  assert.deepEqual(nacks(), [true, false]);
});

test("messages whose leases expired twice run one at a time, beside those that only failed", async (context) => {
  const { client, queue, get } = await open<string>(context, { attempts_max: 5 });
  const post = <D>(route: string, body: object) => client.request<D>("POST", `/v1/queues/${queue.name}/${route}`, body);
  for (const body of ["suspect", "suspect", "suspect", "failed", "failed"]) await queue.send(body);
  for (let round = 0; round < 2; round++) {
    const { messages } = await post<{ messages: Message["raw"][] }>("receive", { max: 5, lease_ms: 1000 });
    const receipts = messages.filter(({ body }) => body === "failed").map(({ receipt }) => receipt);
    await post("nack", { receipts, delay_ms: 0, reason: "failed" });
    await until(async () => (await get<{ ready: number }>("")).ready === 5);
  }
  const started: string[] = [];
  const { promise, resolve } = Promise.withResolvers<undefined>();
  const handle = ({ body, attempt }: Message<string>) => {
    started.push(`${body} ${attempt}`);
    return promise;
  };
  queue.consume(handle, { concurrency: 10, onError: assert.ifError });
  await until(() => started.length >= 3);
  assert.deepEqual(started.toSorted(), ["failed 3", "failed 3", "suspect 3"]);
  resolve(undefined);
  await until(() => started.length === 5);
  assert.deepEqual(started.slice(3), ["suspect 3", "suspect 3"]);
});

test("a single-active queue asks for the option name", async (context) => {
  const { queue } = await open(context, { single_active: true });
  await queue.send("x");
  await assert.rejects(queue.consume(String, { onError: String }).done, {
    type: "consumer-required",
    message: /{ name }/,
  });
});
