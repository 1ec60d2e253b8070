// Generated from the OpenAPI document by `make typescript-types`. Do not edit.

export type paths = Record<string, never>;
export type webhooks = Record<string, never>;
export interface components {
  schemas: {
    Backoff: {
      kind?: "exponential" | "fixed";
      base_ms?: number;
      max_ms?: number;
      jitter_percent?: number;
    };
    Balance: {
      entered: number;
      left: number;
      held: number;
      entered_by: {
        [key: string]: number;
      };
      left_by: {
        [key: string]: number;
      };
      before_batch?: {
        [key: string]: number;
      };
    };
    Committed: {
      acked: number;
      nacked: number;
      extended: number;
      sends: components["schemas"]["Sends"][];
    };
    Counts: {
      sent: number;
      delivered: number;
      acked: number;
      nacked: number;
      lease_ended: number;
      expired: number;
      given_up: number;
      cancelled: number;
      dropped: number;
      purged: number;
      moved_in?: number;
      moved_out?: number;
    };
    Dead: {
      attempts: number;
      consumer: string;
      given_up: string;
      message_id: number;
      queue: string;
      reason: string;
      sent: string;
    };
    Delivered: {
      attempt: number;
      attribute_types?: {
        [key: string]: string;
      };
      attributes: {
        [key: string]: string | number | boolean;
      };
      body?: string;
      body_base64?: string;
      body_json?: unknown;
      dead?: components["schemas"]["Dead"];
      dedup_id?: string;
      expires?: string;
      first_delivered?: string;
      group?: string;
      key?: string;
      message_id: number;
      occurrence?: string;
      priority?: number;
      producer?: string;
      receipt: string;
      routing_key?: string;
      schedule?: string;
      timestamp: string;
      topic?: string;
      topic_message_id?: number;
    };
    Effect: {
      affects_others: boolean;
      description: string;
      kind: string;
      messages: number;
      needs_confirmation: boolean;
      resource: string | null;
    };
    End: {
      message_id: number;
      state: "ready" | "leased" | "delayed" | "dead" | "gone";
      reason?: string;
      note?: string;
      task_checksum?: number;
      fate?: components["schemas"]["Fate"];
      workflow?: string;
      task?: string;
    };
    Fate: {
      event: "acked" | "cancelled" | "dropped" | "expired" | "moved" | "purged" | "forgotten";
      timestamp?: string;
      reason?: string;
      queue?: string;
      message_id?: number;
      state?: string;
      link?: string;
    };
    GivenUp: {
      message_id: number;
      detail: string;
    };
    Message: {
      delay_ms?: number;
      at?: string;
      ttl_ms?: number;
      priority?: number;
      group?: string;
      key?: string;
      dedup_id?: string;
      producer?: string;
      unique?: boolean;
      body?: string;
      body_base64?: string;
      body_json?: unknown;
      attributes?: {
        [key: string]: string | number | boolean;
      };
      attribute_types?: {
        [key: string]: string;
      };
    };
    Nack: {
      receipts: string[];
      delay_ms?: number;
      reason?: string;
      failed?: boolean;
      give_up?: boolean;
      traceback?: string;
      whole_queue?: boolean;
    };
    Placed: {
      queue: string;
      subscription: string;
      message_id: number;
      duplicate?: boolean;
    };
    Problem: {
      confirm?: string;
      detail: string;
      effects?: components["schemas"]["Effect"][];
      fate?: components["schemas"]["Fate"];
      field?: string;
      id?: string;
      limit?: number;
      outcome?: "not_done" | "unknown";
      queue?: string;
      quota?: string;
      remedy?: string;
      stale?: string[];
      status: number;
      subtype?: string;
      title: string;
      type: string;
      used?: number;
    };
    Published: {
      messages: components["schemas"]["Routed"][];
    };
    Queue: {
      queue: string;
      settings: components["schemas"]["Settings"];
      created: string;
      ready: number;
      leased: number;
      delayed: number;
      bytes: number;
      dead: number;
      backlog: number;
      oldest: string | null;
      counts: components["schemas"]["Counts"];
      balance?: components["schemas"]["Balance"];
      last_id: number;
      old_default_retention?: boolean;
      dead_letter_queues?: string[];
      stopped?: components["schemas"]["Stopped"];
      throttled?: components["schemas"]["Throttled"];
      active?: string;
      filters?: components["schemas"]["QueueFilter"][];
    };
    QueueFilter: {
      filter: {
        [key: string]: unknown;
      };
      filter_on: "attributes" | "body";
      last_used: string;
      unindexed: number;
      given_up?: components["schemas"]["GivenUp"];
    };
    Rate: {
      messages: number;
      per_ms?: number;
      burst?: number;
    };
    Receive: {
      lease_ms?: number;
      consumer?: string;
      filter?: {
        [key: string]: unknown;
      } | null;
      filter_on?: "attributes" | "body";
      body_json?: boolean;
      one_per_group?: boolean;
      max?: number;
      bytes_max?: number;
      wait_ms?: number;
      ack?: string[];
    };
    Received: {
      ack_results?: components["schemas"]["Result"][];
      given_up?: components["schemas"]["GivenUp"];
      indexing?: boolean;
      lease_remaining_ms?: number;
      messages: components["schemas"]["Delivered"][];
    };
    Result: {
      receipt: string;
      status: "acked" | "extended" | "invalid" | "nacked" | "stale";
    };
    Results: {
      results: components["schemas"]["Result"][];
    };
    Routed: {
      message_id: number;
      timestamp: string;
      queues: components["schemas"]["Placed"][];
      duplicate?: boolean;
    };
    Sends: {
      queue: string;
      messages: components["schemas"]["SentMessage"][];
    };
    SendsIn: {
      queue: string;
      messages: components["schemas"]["Message"][];
    };
    Sent: {
      messages: components["schemas"]["SentMessage"][];
    };
    SentMessage: {
      message_id: number;
      timestamp?: string;
      duplicate?: boolean;
    };
    Settings: {
      fifo?: boolean;
      lease_ms?: number;
      attempts_max?: number;
      dead_letter_queue?: string | null;
      backoff?: components["schemas"]["Backoff"] | null;
      body_bytes_max?: number;
      retention_ms?: number;
      on_expiry?: "dead_letter" | "drop";
      delay_ms?: number;
      messages_max?: number;
      bytes_max?: number;
      overflow?: "dead_letter" | "drop_oldest" | "reject";
      dedup_window_ms?: number;
      dedup_max?: number;
      dedup_by?: "content" | "id" | "required_id";
      dedup_scope?: "group" | "queue";
      fair?: boolean;
      ageing_ms?: number;
      concurrency_max?: number;
      group_concurrency_max?: number;
      rate?: components["schemas"]["Rate"] | null;
      group_rate?: components["schemas"]["Rate"] | null;
      single_active?: boolean;
      history_ms?: number;
      wait_ms?: number;
      dead_letters_from?: string[] | null;
      tags?: {
        [key: string]: string;
      };
      sqs?: {
        [key: string]: string;
      };
      delete_unused_after_ms?: number;
      paused?: boolean;
      count_only_ready?: boolean;
      lease_warning_ms?: number;
      loss_warning?: boolean;
      age_warning_ms?: number;
    };
    Stopped: {
      cause: "right-ended" | "new-queue";
      detail: string;
    };
    TemporaryKey: {
      id: string;
      secret: string;
      holder: string;
      expires: string;
      lifetime_ms: number;
    };
    Throttled: {
      until: string;
      message_id: number;
      consumer?: string;
      reason?: string;
    };
  };
  responses: never;
  parameters: never;
  requestBodies: never;
  headers: never;
  pathItems: never;
}
export type $defs = Record<string, never>;
export type operations = Record<string, never>;

export type MessageIn = components["schemas"]["Message"];
export type NackIn = components["schemas"]["Nack"];
export type ReceiveIn = components["schemas"]["Receive"];
export type SendsIn = components["schemas"]["SendsIn"];
export type CommittedOut = components["schemas"]["Committed"];
export type DeliveredOut = components["schemas"]["Delivered"];
export type EndOut = components["schemas"]["End"];
export type ProblemOut = components["schemas"]["Problem"];
export type PublishedOut = components["schemas"]["Published"];
export type QueueOut = components["schemas"]["Queue"];
export type ReceivedOut = components["schemas"]["Received"];
export type ResultsOut = components["schemas"]["Results"];
export type SentOut = components["schemas"]["Sent"];
export type TemporaryKeyOut = components["schemas"]["TemporaryKey"];
