export { Client } from "./client.js";
export type { Attributes, MessageOptions } from "./codec.js";
export type { ConsumeOptions, Consumer, Handler, StopOptions } from "./consumer.js";
export type { Key, TemporaryKey } from "./credentials.js";
export { APIError, DeadLetter, LeaseLost, NoReply, RetryLater, TrimaranError, Unavailable } from "./errors.js";
export type { Outcome } from "./errors.js";
export type { Message } from "./message.js";
export type { CallOptions, PublishOptions, Queue, QueueOptions, RequestOptions, SendOptions, Topic } from "./queue.js";
export type { ClientOptions } from "./settings.js";
