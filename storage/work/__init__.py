"""The unit of work of one log entry: the code and caches that the rules share. It does not import the rules.

unit_of_work    the records that the entry touches, decoded once and written once
interfaces      protocols through which the other modules use the unit of work, chunks and groups
chunks          changes to messages, which keep counts, marks and timers consistent
splits          moving messages into separate chunks
lifetimes       message expiry
forwards        late acks of dead letters
activity        the last use of a queue
groups, ranks   delivery order
rates           rate limits
lanes           fair scheduling of timers
sessions        stored outcomes for retries
identifiers     where idempotency keys and dedup ids are stored
history, notes  message events and consumer notes
workflows       open workflows, which keep their indexes, quota usage and timer consistent
workflow_steps  keeping a step up to date with its message
calendar_time   steps of the calendar, and messages that wait for a date
backup          the records of the last backup and of restores
usage           quota accounting
numbers         the numbers that identify queues, topics and filter indexes in keys
segments, bitmaps, deliveries   pure functions on records
"""
