"""HTTP push: posts the messages of a queue to a URL, which the queue's push target names.

The process that sends these requests is called the pusher.
"""
