/** Tells the sender of a message that the message was a duplicate. */

import type { DuplicateOptions } from "./options.js";
import type { MessageIn, PublishedOut, SentOut } from "./wire.js";

/** The part of a response that describes one message. */
export type SentMessage = (SentOut | PublishedOut)["messages"][number];

const listeners = new WeakMap<MessageIn, DuplicateOptions["onDuplicate"]>();

/** Remember the `onDuplicate` of a message, for `reportDuplicate`. */
export function watchForDuplicate(message: MessageIn, { onDuplicate }: DuplicateOptions): void {
  if (onDuplicate) listeners.set(message, onDuplicate);
}

/** Call the message's `onDuplicate` if a topic or a queue has discarded the message. */
export function reportDuplicate(message: MessageIn, sent: SentMessage | undefined): void {
  if (sent?.duplicate || (sent && "queues" in sent && sent.queues.some((each) => each.duplicate))) {
    listeners.get(message)?.(sent.message_id);
  }
}
