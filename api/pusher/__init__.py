"""The pusher: receives the messages of queues that have a push target, posts them, and settles them."""
