"""The map of a shard's state: every key, and the record under it. Keys are big-endian, so that order is meaning.

The records are in the files beside, and all of them are imported from here. Names of fields are free to change; their
order and types are not: a store of an older release is read with them.

    m                    Shard      what belongs to no queue: the clock, the next queue number, counts
    q NAME               number     the name of a queue → its number (u32)
    Q NAME               u64        the name of a deleted queue → until when it is kept from some who create queues
    n NUMBER             Queue      a queue: settings, counts, the next message id
    X NAME               Activity   until when a queue with `delete_unused_after_ms` was in use
    c NUMBER CHUNK       Chunk      messages of one queue that came in one log entry, and their states
    B NUMBER CHUNK       Lifetime   the time to live of a chunk's messages, and from when their retention counts
    r NUMBER RANK (PLACE) CHUNK  -  what may be received; the first such key is received next (below)
    g NUMBER GROUP CHUNK -          chunks of a group, in order (below)
    h NUMBER GROUP       Group      a group that has messages: how many are in flight, where its mark is
    i NUMBER KEY ID      -          the producer's own key → a message
    u NUMBER DEDUP       Dedup      a dedup id → the message that had it
    v NUMBER DUE ID DEDUP -         the same in order of age
    G NUMBER TOKEN ID    Forward    where messages were dead-lettered to while their receipts were valid
    y NUMBER CHUNK       History    what happened to messages of a chunk
    Y NUMBER GONE CHUNK  -          such a history whose messages have all gone, by when the last of them went
    I NUMBER KEY ID      -          the producer's own key → a message that has gone, and has a history
    N NUMBER ID          Note       what a consumer has left with a message, as long as it has a history
    j NAME               Schedule   a schedule: its plan, and what came of it
    a DUE NAME           -          an alarm: at DUE (cluster milliseconds) the leader has a schedule's time come
    z NUMBER TASK        Redrive    a task that moves dead letters of a queue
    Z DUE NUMBER TASK    -          such a task may take its next step at DUE: the leader proposes it, no timer does
    t NAME               Topic      a topic: its number, counts, the next id of a message published to it
    b NUMBER NAME        Subscription   which of a topic's messages go to which queue
    l NUMBER ID          Routes     where the messages of one publish, from ID on, were routed to
    P NUMBER DEDUP       Original   a dedup id of a fifo topic → the message that had it
    R NUMBER TIME DEDUP  -          the same in order of age
    p KIND ID            Party      a registered producer (KIND p) or consumer (KIND c)
    w NUMBER DIGEST      u32        the digest of a filter that consumers of a queue have asked with → its filter index
    x NUMBER FILTER      ConsumerFilter  that filter
    f NUMBER FILTER RANK (PLACE) CHUNK -  what may be received through the filter index; the first such key comes next
    F NUMBER CHUNK       u64        the chunk is to be indexed, since this log entry; CHUNK 0: a filter index is behind
    T LANE DUE SUBJECT   -          a timer: at DUE (cluster milliseconds) something is done (below); LANE: KIND NUMBER
    D DUE INDEX STEP LANE  -        the next turn of a lane of timers (`storage.work.lanes`)
    H LANE               key        a lane → its `D`
    d DUE KIND SUBJECT   -          a timer that was set at level 7
    e INDEX NUMBER CHUNK seal       the chunk has its bodies in the log entry INDEX, the one with this seal
    s SESSION            Session    a gateway's run: up to where it has its answers, when it was last heard
    o SESSION SEQ        [bytes]    outcomes of the session's operations SEQ, SEQ + 1, …
    k KEY                KeyMemory  the outcome of the operation a client named KEY
    K INDEX OWNER        [KEY u32]  keys under which the access key OWNER did something in log entry INDEX; their bytes
    O OWNER              u64        bytes of what is remembered under keys for the access key OWNER
    A                    Access     the access keys as a whole: how many, and when that last changed
    A ID                 AccessKey  an access key, by its id
    L                    [Quota]    the quotas, by pattern
    U HOLDER             Usage      what counts for an access key, or for the pattern of a quota
    M                    -          the members of the cluster: the engine's, not the rules' (`cluster.raft.membership`)
    V                    u32        the level of the rules (`storage.levels`); absent at level 7
    Vt                   u64        when an existing cluster was raised to level 8 (cluster milliseconds)
    W                    Migration  only in a state that was migrated from store format 2
    S                    SigningKey the key that signs SNS notifications

A *chunk* is named by the id of its first message: message `id` lies in the chunk with the greatest name ≤ `id`, at
position `id - name`. Its *segments* say in which state its messages are; a position in no segment is gone (acked or
expired).
Messages of a chunk share their `extras`: group, priority, key and so on; most have none. `blocks` name runs of messages
in blocks of the log, so that a moved message, or one that went to many queues, is not written again.

RANK is what comes first: 9 - priority, or a time if priorities age (`storage.work.ranks`), or a group's turn
(`storage.work.groups`). A chunk of its own has a mark of its own while it has ready messages. Of a group at most one
chunk is marked: its first, while the group may be served. In a fifo queue `g` has every chunk with messages that are
not dead, else those with ready ones.

A *filter index* says which messages of a queue match a filter that consumers ask with. The leader finds that out and
has it written into the chunks (`storage.rules.filter_indexes`): they are *indexed*.

Queues, topics and filter indexes are numbered by one count (`storage.work.numbers`). A queue's number changes when it
is purged, so that purging is instant; what the old number held is cleaned by timers.

Timers by kind:
    B NUMBER         remove what is left of a deleted topic
    C NUMBER CHUNK   leases or delays end in this chunk
    D NUMBER         forget dedup ids that are out of their window
    E NUMBER CHUNK   messages expire whose retention counts from later than their send
    F NUMBER GROUP   the group's rate lets it be served again
    G NUMBER         remove what is left of a purged or deleted queue
    H NUMBER CHUNK   forget the history of messages that have gone (of older releases; now it is Y)
    J NUMBER TOKEN ID  forget a forward
    K KEY            forget an idempotency key (set by releases that had a timer for each)
    L INDEX OWNER    forget idempotency keys
    M NUMBER GROUP   look at every group from GROUP on: the queue's settings have changed
    O NUMBER         move chunks to other ranks: the settings that these follow have changed
    N NAME           the name of a deleted queue is free
    P NUMBER         forget a topic's dedup ids that are out of their window
    Q NAME           delete the queue if it is unused
    R NAME           drop what was kept longer than the queue's retention
    S SESSION        forget a gateway that has been silent
    T NAME           forget where a topic's messages were routed to long ago
    U SESSION        forget more of the outcomes that a gateway has received
    W NUMBER FILTER  forget a filter index that nobody has asked with for long, and its marks
    X NUMBER CHUNK   the chunk's messages expire
    Y NUMBER         forget histories of messages that went long ago

Invariants, checked by the model test after every step:
    `r` exists for a chunk without a group ⇔ one of its segments is ready
    `r` exists for a group ⇔ it may be served and its first chunk is ready
    a timer C exists for exactly the `due_ms` of its segments
    a lane with a `T` has one `D`, which is due by its first timer or due already;  `H` names exactly the `D`
    a queue's ready + leased + delayed + dead = the messages in its chunks' segments;  bytes = the sum of their sizes
    `Z` exists for exactly the `due_ms` of the tasks that run, at most one of a queue
    a group's in_flight = its leased messages;  a queue's marks = its marked groups
    `f` exists for a filter index and a chunk ⇔ a ready message of the chunk matches
    a queue's unindexed = its `F` with a chunk, all of which exist;  `F NUMBER 0` exists ⇔ a filter index is behind
    a filter index has the matches of exactly the messages that match, of those that are indexed
    `a DUE NAME` exists for exactly the `next_ms` of schedules that are not paused and not at their end
    `A` = the number of access keys, and of those that are an admin's
    a queue's histories = its `Y`, each of which has its `y`;  a timer for them exists if there are any
    every `N` has the `y` of its chunk;  a queue's notes_bytes = the bytes of its `N`
    every `B` has its chunk;  a timer `E` exists for exactly their `check_ms`
    `e` exists for exactly the chunks, under their `index`;  a chunk without segments does not exist
"""

from __future__ import annotations

import msgspec

from trimaran.storage.records.clients import (
    AccessKey,
    AccessSummary,
    IdempotencyRecord,
    Quota,
    Registration,
    Session,
    Usage,
    decode_access,
    decode_access_key,
    decode_idempotency_record,
    decode_outcomes,
    decode_quotas,
    decode_registration,
    decode_session,
    decode_usage,
)
from trimaran.storage.records.messages import (
    DEAD,
    NO_EXTRAS,
    RANK_DEFAULT,
    BlockSlice,
    Chunk,
    DeadLetterInfo,
    Event,
    Extras,
    Forward,
    History,
    Lifetime,
    Note,
    RetentionStart,
    Segment,
    decode_chunk,
    decode_forward,
    decode_history,
    decode_lifetime,
    decode_note,
)
from trimaran.storage.records.migration import Migration, decode_migration
from trimaran.storage.records.queues import (
    Activity,
    ConsumerFilter,
    Counts,
    Dedup,
    FilterIndex,
    Group,
    PartlyIndexed,
    Queue,
    decode_activity,
    decode_consumer_filter,
    decode_dedup,
    decode_group,
    decode_queue,
)
from trimaran.storage.records.tasks import (
    NEVER,
    Moved,
    Redrive,
    RedriveFilter,
    Schedule,
    decode_redrive,
    decode_schedule,
)
from trimaran.storage.records.topics import (
    Original,
    Placed,
    Routed,
    Routes,
    SigningKey,
    Subscription,
    Topic,
    decode_original,
    decode_routes,
    decode_signing_key,
    decode_subscription,
    decode_topic,
)

__all__ = [
    "DEAD",
    "NEVER",
    "NO_EXTRAS",
    "RANK_DEFAULT",
    "AccessKey",
    "AccessSummary",
    "Activity",
    "BlockSlice",
    "Chunk",
    "ConsumerFilter",
    "Counts",
    "DeadLetterInfo",
    "Dedup",
    "Event",
    "Extras",
    "FilterIndex",
    "Forward",
    "Group",
    "History",
    "IdempotencyRecord",
    "Lifetime",
    "Migration",
    "Moved",
    "Note",
    "Original",
    "PartlyIndexed",
    "Placed",
    "Queue",
    "Quota",
    "Redrive",
    "RedriveFilter",
    "Registration",
    "RetentionStart",
    "Routed",
    "Routes",
    "Schedule",
    "Segment",
    "Session",
    "Shard",
    "SigningKey",
    "Subscription",
    "Topic",
    "Usage",
    "decode_access",
    "decode_access_key",
    "decode_activity",
    "decode_chunk",
    "decode_consumer_filter",
    "decode_dedup",
    "decode_forward",
    "decode_group",
    "decode_history",
    "decode_idempotency_record",
    "decode_lifetime",
    "decode_migration",
    "decode_note",
    "decode_original",
    "decode_outcomes",
    "decode_queue",
    "decode_quotas",
    "decode_redrive",
    "decode_registration",
    "decode_routes",
    "decode_schedule",
    "decode_session",
    "decode_shard",
    "decode_signing_key",
    "decode_subscription",
    "decode_topic",
    "decode_usage",
    "encode",
]


class Shard(msgspec.Struct, array_like=True):
    """The clock and the counts of a shard, which belong to no queue."""

    clock_ms: int = 0
    """Cluster time, which never runs back."""
    next_number: int = 1
    """See `storage.work.numbers`."""
    queues: int = 0
    keys: int = 0
    """Idempotency keys that are remembered."""
    schedules: int = 0
    redrives: int = 0
    """Redrives that were started so far."""
    topics: int = 0
    parties: int = 0
    given_up: int = 0
    """Messages that were given up so far, in all queues there were."""
    quotas: int = 0


encode = msgspec.msgpack.Encoder().encode
decode_shard = msgspec.msgpack.Decoder(Shard).decode
