"""The Python client: a cluster's queues, topics and schedules, with blocking and asyncio interfaces."""
