"""The Sentry recipe of docs/reference/python-details.md, in a real worker."""

import json
import sys
from pathlib import Path

import pytest

from tests.manual.guides.runner import blocks
from tests.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.extended

PAGE = "../reference/python-details.md"
APPLICATION = '''
import json, threading, uuid
from pathlib import Path

from sentry_sdk.transport import Transport
from trimaran.tasks import App

app = App()
events = []

class Buffered(Transport):
    """Like Sentry's own transport, this loses the events that are not flushed."""

    def capture_envelope(self, envelope):
        events.extend(filter(None, [envelope.get_event()]))

    def flush(self, timeout, callback=None):
        while events:
            Path(f"{uuid.uuid4()}.event").write_text(json.dumps(events.pop()))

@app.task
async def on_loop():
    raise KeyError("a")

@app.task
def in_thread():
    raise ValueError("b")

@app.task(timeout=600)
def in_process():
    raise OSError("c")

@app.task(timeout=0.1)
def hangs():
    threading.Event().wait()

@app.task
def succeeds():
    pass
'''
FAILURES = {"hangs": "TimeoutError", "on_loop": "KeyError", "in_thread": "ValueError", "in_process": "OSError"}
"""`hangs` comes first, because its process is killed, with the unsent events of earlier tasks."""


@pytest.mark.processes
def test_sentry_recipe_reports_each_failure_once(client, programs):
    (recipe,) = blocks(PAGE, "python", "Sentry")
    # Importing every framework that is installed for other tests would take seconds in each process.
    recipe = recipe.replace(".init(", ".init(transport=Buffered, auto_enabling_integrations=False, ")
    (programs.folder / "shop.py").write_text(APPLICATION + recipe)
    dsn = {"SENTRY_DSN": "http://key@127.0.0.1:1/1"}
    queue = client.queue("tasks").create(attempts_max=1)
    programs.run("-c", "import shop;" + "".join(f"shop.{name}.enqueue();" for name in [*FAILURES, "succeeds"]), **dsn)
    worker = programs.start(
        str(Path(sys.executable).with_name("trimaran")), "work", "shop:app", "--concurrency", "1", **dsn
    )
    programs.wait_until(lambda: not queue.info()["backlog"])
    worker.terminate()
    assert worker.wait(WAIT_TIMEOUT_S) == 0, programs.errors
    events = [json.loads(path.read_text()) for path in programs.folder.glob("*.event")]
    found = [(each["extra"]["task_name"], each["exception"]["values"][-1]["type"]) for each in events]
    assert sorted(found) == sorted(FAILURES.items()), programs.errors
