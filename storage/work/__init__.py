"""The unit of work of one log entry: what the rules share. It knows none of them.

unit_of_work    the records that the entry touches, decoded once and written once
chunks          messages: whoever changes them leaves the counts, marks and timers right
splits          messages that get a chunk of their own
lifetimes       when messages expire
forwards        late acks of dead letters
activity        until when a queue was in use
groups, ranks   what is delivered next
rates           how fast
sessions        outcomes that are remembered
history, notes  what happened to messages, and what their consumers say of it
usage           what counts for quotas
numbers         short names in keys
segments, bitmaps, deliveries   arithmetic on records
"""
