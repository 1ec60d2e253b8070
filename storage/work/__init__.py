"""The code and the caches that the state machine's rules (`storage.rules`) share while they apply one log entry.

This package does not import the rules. Below, a *chunk* is a stored batch of one queue's messages.

    unit_of_work    caches the records that the log entry touches, so that each is decoded once and written once
    interfaces      protocols through which the other modules use the unit of work, chunks and message groups
    chunks          changes messages, and keeps the queue's counts, delivery index and timers consistent
    splits          moves messages into separate chunks
    lifetimes       message expiry
    forwards        handles an ack that arrives after its message was moved to a dead-letter queue
    activity        records when a queue was last used
    groups, ranks   delivery order
    rates           rate limits
    lanes           schedules timers fairly between queues
    sessions        stores the outcomes of operations, so that a gateway can safely retry an operation
    identifiers     stores idempotency keys and dedup ids
    history, notes  the events of each message, and the progress and results that consumers attach to it
    workflows       changes workflows, and keeps their indexes, quota usage and timers consistent
    workflow_steps  updates a workflow's step when the step's message changes
    calendar_time   handles jumps of the wall clock, and messages that are delayed until a date
    backup          the records of the last backup and of restores
    usage           quota accounting
    numbers         the numbers that identify queues, topics and filter indexes in database keys
    segments, bitmaps, deliveries   pure functions on records
"""
