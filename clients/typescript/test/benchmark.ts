/** The loads of `make bench NAME=typescript`. It prints their rates as JSON. */

import { Client } from "trimaran";

const BODY = Object.fromEntries([...Array(16).keys()].map((number) => [`field${number}`, "x".repeat(51)]));
const url = `${process.env.TRIMARAN_URL?.split(",")[0]}/v1/queues/benchmark`;
const headers = { "content-type": "application/json", authorization: `Basic ${btoa(process.env.TRIMARAN_KEY ?? "")}` };
const queue = new Client().queue("benchmark");

async function post(route: string, body: object) {
  const response = await fetch(`${url}/${route}`, { method: "POST", headers, body: JSON.stringify(body) });
  if (!response.ok) throw new Error(await response.text());
  return (await response.json()) as { messages: { body: string; receipt: string }[] };
}

async function repeat(count: number, concurrency: number, work: () => Promise<unknown>): Promise<void> {
  const loop = async () => {
    while (count-- > 0) await work();
  };
  await Promise.all(Array.from({ length: concurrency }, loop));
}

async function receiveAndAck(): Promise<void> {
  const [message] = (await post("receive", { wait_ms: 1000 })).messages;
  JSON.parse(message.body);
  await post("ack", { receipts: [message.receipt] });
}

async function consume(count: number, concurrency: number): Promise<void> {
  const consumer = queue.consume(() => void (--count || consumer.stop()), { concurrency });
  await consumer.done;
}

const rates: Record<string, number[][]> = {};
for (let round = -1; round < Number(process.argv[2]); round++) {
  for (const [concurrency, count] of [
    [1, 200],
    [64, 2000],
  ]) {
    const client = [() => repeat(count, concurrency, () => queue.send(BODY)), () => consume(count, concurrency)];
    const send = () => post("messages", { body: JSON.stringify(BODY) });
    const loop = [() => repeat(count, concurrency, send), () => repeat(count, concurrency, receiveAndAck)];
    for (const side of round % 2 ? [1, 0] : [0, 1]) {
      for (const [step, name] of ["Send", "Consume"].entries()) {
        const began = performance.now();
        await [client, loop][side][step]();
        if (round < 0) continue; // The first round only warms up.
        const rounds = (rates[`${name}, ${concurrency} at a time`] ??= []);
        (rounds[round] ??= [])[side] = (1000 * count) / (performance.now() - began);
      }
    }
  }
}
console.log(JSON.stringify(rates));
