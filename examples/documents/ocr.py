"""A mock of a text recognition API. After every 100 pages, it refuses all calls for a second."""

import time

from fastapi import FastAPI, Request, Response

api = FastAPI()
api.state.pages = api.state.banned_until = 0


@api.post("/")
async def recognize(request: Request) -> Response:
    if time.monotonic() < api.state.banned_until:
        return Response(status_code=429, headers={"Retry-After": "1"})
    api.state.pages += 1
    if api.state.pages % 100 == 0:
        api.state.banned_until = time.monotonic() + 1
    return Response((await request.body()).upper())
