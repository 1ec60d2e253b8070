"""HTTP push: the pusher, which posts the messages of queues that have a target, and the endpoints that it may call."""
