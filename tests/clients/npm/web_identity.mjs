// A client that has only the environment's settings. It creates the queue that each line of its input names, sends a
// message to it, and prints the message's id.

import { createInterface } from "node:readline";
import { CreateQueueCommand, SendMessageCommand, SQSClient } from "@aws-sdk/client-sqs";

const sqs = new SQSClient({});
for await (const QueueName of createInterface({ input: process.stdin })) {
  const { QueueUrl } = await sqs.send(new CreateQueueCommand({ QueueName }));
  const { MessageId } = await sqs.send(new SendMessageCommand({ QueueUrl, MessageBody: "hello" }));
  console.log(MessageId);
}
sqs.destroy();
