/** The driver for the fault scenarios in `tests/scenarios`. It never calls `process.exit`. */

import { createInterface } from "node:readline";
import { APIError, Client, type Consumer, type Message, Unavailable } from "trimaran";

type Command =
  | { do: "send"; queue: string; body: string; group?: string }
  | { do: "consume"; queue: string; concurrency: number; lease_ms: number }
  | { do: "finish"; body: string }
  | { do: "stop"; timeout_ms: number };

const client = new Client({ retryTimeoutMs: Number(process.argv[2]) });
const holding = new Map<string, () => void>();
let consumer: Consumer | undefined;

function emit(event: string, fields: object = {}): void {
  console.log(JSON.stringify({ event, ...fields }));
}

async function handle({ body, attempt, signal }: Message<string>): Promise<void> {
  emit("started", { body, attempt });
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
    consumer = client.queue<string>(command.queue).consume(handle, options);
    await consumer.done.catch((error: APIError) => emit("ended", { status: error.status }));
  } else if (command.do === "finish") {
    holding.get(command.body)?.();
  } else {
    const stopped = consumer?.stop({ timeoutMs: command.timeout_ms });
    emit("stopping");
    await stopped;
    emit("stopped");
  }
}

emit("ready");
for await (const line of createInterface(process.stdin)) void perform(JSON.parse(line) as Command);
