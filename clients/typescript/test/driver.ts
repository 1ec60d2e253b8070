/** The driver for the fault scenarios in `tests/scenarios`. It never calls `process.exit`. */

import { createInterface } from "node:readline";
import { APIError, Client, type Consumer, type Message, Unavailable } from "trimaran";

type Command =
  | { do: "send"; queue: string; body: string; group?: string }
  | { do: "consume"; queue: string; concurrency: number; lease_ms: number }
  | { do: "send_value"; queue: string; value: unknown; attributes: Message["attributes"] }
  | { do: "publish"; topic: string; body: string }
  | { do: "call"; method: string; path: string; body?: unknown }
  | { do: "request"; queue: string; body: string }
  | { do: "respond"; queue: string }
  | { do: "finish"; body: string }
  | { do: "stop"; timeout_ms: number };

const client = new Client({ retryTimeoutMs: Number(process.argv[2]) });
const holding = new Map<string, () => void>();
let consumer: Consumer | undefined;

function emit(event: string, fields: object = {}): void {
  console.log(JSON.stringify({ event, ...fields }, tagged));
}

function untagged(_: string, value: { $bytes?: string; $integer?: string; $map?: [] } | null): unknown {
  if (value?.$bytes !== undefined) return Buffer.from(value.$bytes, "base64");
  if (value?.$integer) return BigInt(value.$integer);
  return value?.$map ? new Map(value.$map) : value;
}

function tagged(this: Record<string, unknown>, name: string, value: unknown): unknown {
  const original = this[name]; // `value` is the result of a Buffer's `toJSON`.
  if (Buffer.isBuffer(original)) return { $bytes: original.toString("base64") };
  return typeof value === "bigint" ? { $integer: String(value) } : value;
}

function respond({ body, attributes }: Message): unknown {
  emit("received", { value: body, attributes });
  return JSON.parse(String(attributes.reply ?? null), untagged);
}

async function handle(queue: string, { body, attempt, signal, sendWithAck }: Message<string>): Promise<void> {
  emit("started", { body, attempt });
  if (body === "forward") sendWithAck(client.queue(queue), "forwarded");
  if (body.startsWith("fail")) throw new Error("\ud800" + "é".repeat(2000));
  if (!body.startsWith("hold")) return;
  // Returning after an abort must not ack the message.
  await new Promise<void>((resolve) => {
    holding.set(body, resolve);
    signal.addEventListener("abort", () => resolve());
  });
  if (signal.aborted) emit("aborted", { body });
}

async function perform(command: Command): Promise<void> {
  if (command.do === "send") {
    const { queue, body, group } = command;
    try {
      await client.queue(queue).send(body, { group });
      emit("sent", { body, outcome: "done" });
    } catch (error) {
      if (error instanceof APIError) emit("sent", { body, outcome: error.outcome, status: error.status });
      else if (error instanceof Unavailable) emit("sent", { body, outcome: error.outcome });
      else throw error;
    }
  } else if (command.do === "consume") {
    const onError = (error: unknown) => emit("reported", { text: String(error).slice(0, 500) });
    const options = { concurrency: command.concurrency, leaseMs: command.lease_ms, onError };
    consumer = client.queue<string>(command.queue).consume((message) => handle(command.queue, message), options);
    await consumer.done.catch((error: APIError) => emit("ended", { status: error.status }));
  } else if (command.do === "send_value") {
    const { queue, value, attributes } = command;
    emit("returned", { value: await client.queue(queue).send(value, { attributes }) });
  } else if (command.do === "publish") {
    emit("returned", { value: await client.topic(command.topic).publish(command.body) });
  } else if (command.do === "call") {
    emit("returned", { value: await client.request(command.method, command.path, command.body) });
  } else if (command.do === "request") {
    const queue = client.queue(command.queue);
    emit("returned", { value: await queue.request(command.body, { timeoutMs: 60_000 }) });
  } else if (command.do === "respond") {
    client.queue(command.queue).consume(respond);
  } else if (command.do === "finish") {
    holding.get(command.body)?.();
  } else {
    const stopped = consumer?.stop({ timeoutMs: command.timeout_ms });
    emit("stopping");
    await stopped;
    emit("stopped");
  }
}

emit("ready", { features: "progress order temporary_keys forward publish call request values loose_json".split(" ") });
for await (const line of createInterface(process.stdin)) void perform(JSON.parse(line, untagged) as Command);
