"""Job handlers that send their status first, and stream progress while they work. "crash" fails its first attempt."""

import asyncio
import sys
import time

import fastapi
import flask
from fastapi.responses import StreamingResponse

STEP_S = 0.15
fastapi_app, flask_app = fastapi.FastAPI(), flask.Flask(__name__)


async def work_step():
    await asyncio.sleep(STEP_S)


def finish(job, attempt):
    if (job, attempt) == ("crash", "1"):
        raise RuntimeError("the handler has crashed")
    sys.stdout.write(f"done {job} {attempt}\n")
    sys.stdout.flush()


@fastapi_app.post("/")
async def fastapi_job(request: fastapi.Request):
    job = (await request.body()).decode()

    async def work():
        for _ in range(4):
            yield "." * 5000
            await work_step()
        finish(job, request.headers["trimaran-attempt"])

    return StreamingResponse(work())


@flask_app.post("/")
def flask_job():
    job, attempt = flask.request.get_data(as_text=True), flask.request.headers["trimaran-attempt"]

    def work():
        for _ in range(4):
            yield "." * 5000
            time.sleep(STEP_S)
        finish(job, attempt)

    return work()
