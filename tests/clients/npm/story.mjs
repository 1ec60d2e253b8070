// A producer and a message handler for the sample of docs/use/other-tools.md, which test_npm.py joins with this module.

import { once } from "node:events";
import { SendMessageBatchCommand, SendMessageCommand } from "@aws-sdk/client-sqs";

const SENDERS = 6;
const say = (value) => process.stdout.write(JSON.stringify(value) + "\n");
let hasStumbled = false;

/** Prints a line of JSON for the message. The message "5" fails once. */
export function handle(message) {
  if (message.Body === "5" && !hasStumbled) {
    hasStumbled = true;
    throw new Error("stumbled on purpose");
  }
  const raw = message.MessageAttributes?.raw?.BinaryValue;
  say({ id: message.MessageId, body: message.Body, receives: message.Attributes.ApproximateReceiveCount, raw: raw ? [...raw] : null });
}

/** Waits for SIGUSR2, sends the numbers below `count`, and then prints "sent". A failed call ends the process. */
export async function produce(sqs, QueueUrl, count) {
  async function send(first) {
    for (let number = first * 4; number < count; number += SENDERS * 4) {
      await sqs.send(
        new SendMessageCommand({
          QueueUrl,
          MessageBody: `${number}`,
          MessageAttributes: { "a-1.b": { DataType: "String", StringValue: "ö" }, raw: { DataType: "Binary", BinaryValue: Buffer.from([0, 255]) } },
        }),
      );
      const Entries = [1, 2, 3].map((more) => ({ Id: `${more}`, MessageBody: `${number + more}` }));
      const { Failed } = await sqs.send(new SendMessageBatchCommand({ QueueUrl, Entries }));
      if (Failed?.length) throw new Error(JSON.stringify(Failed));
    }
  }
  await once(process, "SIGUSR2");
  await Promise.all(Array.from({ length: SENDERS }, (_, first) => send(first)));
  say("sent");
}
