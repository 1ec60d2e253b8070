"""A web application that sends notifications in the background.

    browser → app → queue "notifications" → worker → outbox

The app responds as soon as a majority of the replicas has the notification on disk. Workers receive a batch, write it
to the outbox in one transaction, and only then ack it. If a worker dies, its unacked messages are redelivered, and the
outbox deduplicates them by id.

    trimaran local
    python -m examples.notifications.app
    python -m examples.notifications.worker
    python -m examples.notifications.feeder --count 100000

Try killing a node, or killing and restarting the worker, during the run. The feeder's final check still passes.
"""
