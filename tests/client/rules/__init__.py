"""The rules of docs/reference/writing-a-client.md, tested on the Python client with scripted nodes and a stepped clock.

The client and aiohttp run unchanged, but without sockets and threads. A test therefore takes milliseconds, and can
assert the exact time of each request.
"""
