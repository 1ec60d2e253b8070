"""The key map of a shard's state: every key, and the record under it. Numbers are big-endian, so keys sort by value.

The records are defined in the modules of this package and re-exported here. Field names may change. Field order and
types may not, because stores of older releases are decoded with them.

    m                    Shard      shard-wide state: the clock, the next queue number, counts
    q NAME               number     queue name → queue number (u32)
    Q NAME               u64        name of a deleted queue → until when it is reserved (see `PutQueue.pause`)
    n NUMBER             Queue      a queue: settings, counts, the next message id
    X NAME               Activity   the last use of a queue that has `delete_unused_after_ms`
    c NUMBER CHUNK       Chunk      messages of one queue that arrived in one log entry, and their states
    B NUMBER CHUNK       Lifetime   when a chunk's messages expire, and from when their age is measured
    Vi BUCKET            UsedIds    the message ids that deleted queues and topics used; without BUCKET, in other shards
    Ve NAME              u64        how many message ids a topic has skipped, because deleted topics may have used them
    Vl NAME              Losses     the messages that a queue has lost recently
    Vn NAME              Ledger     a queue's moves, which complete its counts to a balance
    VB NAME              BatchStart a queue's failures before its latest batch
    VD NAME              list[str]  the queues that hold copies which a queue could not take
    VT NAME              Throttle   until when a queue delivers nothing, at a consumer's request
    Vu NAME              TopicCounts  the messages of a topic that no queue has stored
    Vo NUMBER CHUNK      Origin     where the messages of a chunk were first sent, if they arrived by a move
    r NUMBER RANK (PLACE) CHUNK  -  a ready mark: the chunk with the first such key is received next (see below)
    g NUMBER GROUP CHUNK -          the chunks of a group, in order (see below)
    g NUMBER 0xfe        Sweep      how far changed limits have been applied to the queue's messages
    g NUMBER 0xff GROUP  RateWindow the recent deliveries under a group's rate limit; without GROUP, the queue's
    h NUMBER GROUP       Group      a group that has messages: how many are in flight, and where its mark is
    i NUMBER KEY ID      -          producer-assigned key → message
    u NUMBER DEDUP       Dedup      dedup id → the message that was sent with it, and any successors (`MovedDedup`)
    v NUMBER DUE ID DEDUP -         the dedup ids in order of expiry
    G NUMBER TOKEN ID    Forward    where messages were dead-lettered to while their receipts were valid
    y NUMBER CHUNK       History    the events of a chunk's messages
    Y NUMBER GONE CHUNK  -          a history whose messages have all been removed; GONE is the last removal's time
    Y NUMBER 0xff GONE CHUNK  -     the same for a history without notes, from level 14 on
    Y NUMBER 0xfe        u64        the number of those
    I NUMBER KEY ID      -          producer-assigned key → a removed message that has a history
    N NUMBER ID          Note       a consumer's note on a message, kept as long as the message's history
    N NUMBER 0xff ID     text       the traceback of a message's failure
    N NUMBER 0xff        u64        the total size of the queue's tracebacks
    E NUMBER ID          u64        the exclusive end of a range of ids, starting at ID, that a restore skipped
    C …                             workflows (`storage.records.workflows`), which also have chunks under their numbers
    j NAME               Schedule   a schedule: its plan and the results of its runs; a TrackedSchedule from level 11
                                    and, while a refused run is due, a RetryingSchedule from level 13
    a DUE NAME           -          an alarm: the leader fires the schedule at DUE (calendar milliseconds)
    z NUMBER TASK        Redrive    a task that moves dead letters of a queue; may be a SelectiveRedrive from level 13
    Z DUE NUMBER TASK    -          the task's next step is due at DUE; the leader proposes it, not a timer
    t NAME               Topic      a topic: its number, counts, the id of the next published message
    b NUMBER NAME        Subscription   which of a topic's messages go to which queue
    l NUMBER ID          Routes     where the messages of the publish that starts at ID were routed
    P NUMBER DEDUP       Original   dedup id of a fifo topic → the message that was published with it
    R NUMBER TIME DEDUP  -          the topic's dedup ids in order of age
    p KIND ID            Registration   a registered producer (KIND p) or consumer (KIND c)
    w NUMBER DIGEST      u32        digest of a consumer filter → the number of its filter index
    x NUMBER FILTER      ConsumerFilter  the filter of a filter index
    f NUMBER FILTER RANK (PLACE) CHUNK -  a ready mark of a filter index: the first such key is received next
    F NUMBER CHUNK       u64        the chunk awaits indexing since this log index; CHUNK 0: a filter index is behind
    T LANE DUE SUBJECT   -          a timer, due at DUE (cluster milliseconds; see below); LANE is KIND NUMBER
    D DUE INDEX STEP LANE  -        the next turn of a lane of timers (`storage.work.lanes`)
    H LANE               key        lane → its `D` key
    d DUE KIND SUBJECT   -          a timer that was set at level 7
    e INDEX NUMBER CHUNK fingerprint   the chunk's bodies are in the log entry at INDEX, which has this fingerprint
    s SESSION            Session    one run of a gateway: which outcomes it has received, and when it was last seen
    o SESSION SEQ        [bytes]    the outcomes of the session's operations SEQ, SEQ + 1, …
    k KEY                IdempotencyRecord  the outcome of the operation with the idempotency key KEY
    K INDEX OWNER        [KEY u32]  the idempotency keys that access key OWNER used in log entry INDEX, with their sizes
    O OWNER              u64        the total size of the idempotency records of access key OWNER
    ~ POSITION k|u|P …              a `k`, `u` or `P` record, stored in order of arrival (`storage.work.identifiers`)
    A                    AccessSummary  the number of access keys, and the log index of their last change
    A ID                 AccessKey  an access key, by id; a subclass if it has several grants, a trust or an edit
    L                    [Quota]    the quotas, sorted by pattern
    U HOLDER             Usage      the usage of an access key or a quota pattern
    U 0xff HOLDER        u32        the overhead that the quota counts for each message; absent if set at level 7
    U 0xfe HOLDER        Usage      in a data shard, the usage of the quota in all other data shards
    J NAME 0xff NAME     -          a link, stored in both directions (`storage.rules.links`)
    M                    -          the cluster membership, owned by the Raft engine (`cluster.raft.membership`)
    V                    u32        the level of the rules (`storage.levels`); absent at level 7
    Vt                   u64        when an existing cluster was raised to level 8 (cluster milliseconds)
    Vs                   u64        when an existing cluster was raised to level 9
    Vk                   KeyRecord  the ids of the storage keys and seal keys, and whether encryption is required
    Vy                   DigestSecrets  the secrets that key DEDUP and the KEY of `k`; absent if never encrypted
    Vc                   Calendar   the jumps of the wall clock relative to cluster time; absent if there were none
    Vb                   LastBackup the newest restore point that a backup process has reported
    Vr                   Restore    present only in a cluster that was restored from a backup
    Vm                   ShardMap   only in shard 0, once a change of the shards has been requested
    Vp                   Placement  the names that this shard serves; absent if it has never been split
    Vq                   u64        in a data shard, the version of its copy of the quotas
    Vh NAME              PushTarget the HTTP endpoint to which the queue's messages are delivered
    Vg                   u64        the last version that was given to a change of a push target
    VAh NAME             text       a holding queue of a stopped subscription → the queue whose quotas it uses
    VAr RESOURCE         Authority  the access keys on whose rights a resource runs
    VAc NAME             Sponsor    the access key that has created a queue, unless it is an admin key
    VAs ID               text       the id of an access key's successor
    VAk ID               KeyGrant[] in a data shard, the copy of an access key's grants
    VAv                  u64        in a data shard, the version of its copies of the grants and successors
    Vw RESOURCE          ResourceOwner  the definitions file or the application that manages a resource
    Vd DIGEST RESOURCE   Reference  a resource refers to the queue or topic with this digest (`storage.references`)
    Vf                   key        while `Vd` is being built: the last resource that it covers
    Vx PRINCIPAL         SignOuts   the console sessions that an access key or its holder has ended
    W                    Migration  present only in a state that was migrated from store format 2
    S                    SigningKey the key that signs SNS notifications, if it was created at level 8
    Ss                   [SealedSigningKey]  the later signing keys and the replaced certificates, oldest first

A *chunk* is identified by the id of its first message. Message `id` belongs to the chunk with the greatest chunk id ≤
`id`, at position `id - chunk id`. The chunk's *segments* give the state of its messages. A position that is in no
segment has been removed (acked or expired, for example).
The messages of a chunk share their `extras`: group, priority, key and so on. Most chunks have none. `blocks` refer to
runs of messages in the log, so a message that is moved, or published to many queues, is not written again.

RANK determines the delivery order. It is 9 - priority, or a time if priorities age (`storage.work.ranks`), or a group's
turn (`storage.work.groups`). An ungrouped chunk has a *ready mark* while it has ready messages. At most one chunk of a
group is marked: its first, while the group may be served. In a fifo queue, `g` lists every chunk with messages that are
not dead. In other queues, it lists the chunks with ready messages.

A *filter index* records which messages of a queue match a consumer filter. The leader computes the matches and proposes
them, and the rules store them in the chunks (`storage.rules.filter_indexes`). Such chunks are *indexed*.

Queues, topics, workflows and filter indexes are numbered from one counter (`storage.work.numbers`). A purge gives the
queue a new number, which makes purging instant. Timers delete the records under the old number.

Timers by kind:

    A CATALOG NUMBER continue or delete a workflow
    B NUMBER         delete the remaining records of a deleted topic
    C NUMBER CHUNK   end leases or delays in this chunk
    D NUMBER         delete dedup ids whose window has ended
    E NUMBER CHUNK   expire messages whose retention started after they were sent
    F NUMBER GROUP   mark a group whose rate limit allows deliveries again
    G NUMBER         delete the remaining records of a purged or deleted queue
    H NUMBER CHUNK   delete the history of removed messages (set by older releases; replaced by Y)
    I NAME           enqueue the steps that the queue has blocked
    J NUMBER TOKEN ID  delete a forward
    K KEY            delete an idempotency record (set by older releases, which had a timer for each)
    L INDEX OWNER    delete a batch of idempotency records
    M NUMBER GROUP   update the marks of every group from GROUP on, after a change of the queue's settings
    O NUMBER         recompute the ranks of chunks, after a change of the settings that determine them
    Z NUMBER ID MS   apply the queue's changed delay to the messages below ID that wait for a delay of MS
    N NAME           release the name of a deleted queue
    P NUMBER         delete a topic's dedup ids whose window has ended
    Q NAME           delete the queue if it is unused
    R NAME           expire messages that are older than the queue's retention
    S SESSION        delete an idle gateway session
    T NAME           delete a topic's old routing records
    U SESSION        continue deleting the outcomes that a gateway has received
    V CATALOG        delete the workflows of a deleted queue
    W NUMBER FILTER  delete an unused filter index and its marks
    X NUMBER CHUNK   expire the chunk's messages
    Y NUMBER         delete old histories of removed messages
    a (NUMBER CHUNK) update the due times of messages with `at` from this chunk on, after a jump of the wall clock
    h NAME           move the copies of a holding queue, if its subscription runs
    i (NAME)         review the holding queues from NAME on
    j (NAME)         plan the schedules from NAME on again, after the wall clock has jumped backwards
    r (INDEX KEY)    continue to build `Vd`, and then to apply the deletion at INDEX to the references from KEY on
    s NUMBER         continue to apply changed limits to the queue's messages
    t NAME           end the queue's throttle

Invariants, checked by the model test after every step:

    `r` exists for an ungrouped chunk ⇔ one of its segments is ready
    `r` exists for a group ⇔ it may be served and its first chunk is ready
    a chunk has a timer C for exactly the `due_ms` values of its segments
    a lane with a `T` has one `D`, which is due by its first timer or due already;  `H` refers to exactly the `D` keys
    a queue's ready + leased + delayed + dead = the messages in its chunks' segments;  bytes = the sum of their sizes
    `Z` exists for exactly the `due_ms` of the running tasks, of which a queue has at most one
    a group's in_flight = its leased messages;  a queue's marks = its marked groups
    `f` exists for a filter index and a chunk ⇔ a ready message of the chunk matches
    a queue's unindexed = its `F` keys with a chunk, all of which exist;  `F NUMBER 0` exists ⇔ a filter index is behind
    among indexed messages, a filter index contains exactly those that match its filter
    `a DUE NAME` exists for exactly the `alarm_ms` of schedules that are neither paused nor finished
    `A` = the number of access keys, and the number of admin keys without a trust
    a queue's histories = its `Y` keys, each of which has its `y`;  a timer for them exists if there are any
    every `N` with an ID has the `y` of its chunk;  a queue's notes_bytes = the total size of its Note records
    a timer `t` exists for exactly the `until_ms` of each `VT`
    every `B` has its chunk;  a timer `E` exists for exactly their `check_ms`
    `e` exists for exactly the chunks, under their `index`;  every chunk has at least one segment
"""

import msgspec

from trimaran.storage.records.backup import LastBackup, Restore, decode_last_backup, decode_restore
from trimaran.storage.records.clients import (
    AccessKey,
    AccessSummary,
    EditedAccessKey,
    EmptiedAccessSummary,
    ExtendedAccessKey,
    IdempotencyRecord,
    KeyGrant,
    Quota,
    Registration,
    SaltedAccessKey,
    Session,
    SignOuts,
    Trust,
    Usage,
    decode_access,
    decode_access_key,
    decode_extended_access_key,
    decode_idempotency_record,
    decode_outcomes,
    decode_quotas,
    decode_registration,
    decode_session,
    decode_sign_outs,
    decode_usage,
)
from trimaran.storage.records.messages import (
    DEAD,
    NO_EXTRAS,
    RANK_DEFAULT,
    AgedLifetime,
    BlockSlice,
    Chunk,
    DatedLifetime,
    DeadLetterInfo,
    Event,
    Extras,
    Forward,
    History,
    Lifetime,
    Note,
    NoteWithSender,
    Origin,
    RetentionStart,
    Segment,
    decode_chunk,
    decode_forward,
    decode_history,
    decode_lifetime,
    decode_note,
    decode_origin,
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
    TrackedSchedule,
    decode_redrive,
    decode_schedule,
    decode_tracked_schedule,
)
from trimaran.storage.records.topics import (
    Original,
    Placed,
    Routed,
    Routes,
    SealedSigningKey,
    SigningKey,
    Subscription,
    Topic,
    decode_original,
    decode_routes,
    decode_sealed_signing_keys,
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
    "AgedLifetime",
    "BlockSlice",
    "Chunk",
    "ConsumerFilter",
    "Counts",
    "DatedLifetime",
    "DeadLetterInfo",
    "Dedup",
    "EditedAccessKey",
    "EmptiedAccessSummary",
    "Event",
    "ExtendedAccessKey",
    "Extras",
    "FilterIndex",
    "Forward",
    "Group",
    "History",
    "IdempotencyRecord",
    "KeyGrant",
    "LastBackup",
    "Lifetime",
    "Migration",
    "Moved",
    "Note",
    "NoteWithSender",
    "Origin",
    "Original",
    "PartlyIndexed",
    "Placed",
    "Queue",
    "Quota",
    "Redrive",
    "RedriveFilter",
    "Registration",
    "Restore",
    "RetentionStart",
    "Routed",
    "Routes",
    "SaltedAccessKey",
    "Schedule",
    "SealedSigningKey",
    "Segment",
    "Session",
    "Shard",
    "SignOuts",
    "SigningKey",
    "Subscription",
    "Topic",
    "TrackedSchedule",
    "Trust",
    "Usage",
    "decode_access",
    "decode_access_key",
    "decode_activity",
    "decode_chunk",
    "decode_consumer_filter",
    "decode_dedup",
    "decode_extended_access_key",
    "decode_forward",
    "decode_group",
    "decode_history",
    "decode_idempotency_record",
    "decode_last_backup",
    "decode_lifetime",
    "decode_migration",
    "decode_note",
    "decode_origin",
    "decode_original",
    "decode_outcomes",
    "decode_queue",
    "decode_quotas",
    "decode_redrive",
    "decode_registration",
    "decode_restore",
    "decode_routes",
    "decode_schedule",
    "decode_sealed_signing_keys",
    "decode_session",
    "decode_shard",
    "decode_sign_outs",
    "decode_signing_key",
    "decode_subscription",
    "decode_topic",
    "decode_tracked_schedule",
    "decode_usage",
    "encode",
]


class Shard(msgspec.Struct, array_like=True):
    """The clock and the shard-wide counters."""

    clock_ms: int = 0
    """Cluster time, which never decreases."""
    next_number: int = 1
    """The next number to assign to a new queue, topic, workflow or filter index (`storage.work.numbers`)."""
    queues: int = 0
    keys: int = 0
    """The number of idempotency records."""
    schedules: int = 0
    redrives: int = 0
    """The number of redrives ever started."""
    topics: int = 0
    registrations: int = 0
    dead_lettered: int = 0
    """The number of messages ever dead-lettered, including those of deleted queues."""
    quotas: int = 0


encode = msgspec.msgpack.Encoder().encode
decode_shard = msgspec.msgpack.Decoder(Shard).decode
