"""The three ways to send a request to a node. Each implements the protocol `attempts.Transport`.

- `http` sends HTTP requests through aiohttp.
- `connections` sends requests over the WebSocket in `stream` when it can, and falls back to `http`.
- `direct` sends HTTP requests over a plain socket, in the thread that called a blocking send.
"""
