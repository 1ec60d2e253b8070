"""The threads and events with which blocking callers wait for the client."""

import sys
import threading
from types import SimpleNamespace

import pytest

from trimaran.common import threads


def test_event_wakes_a_waiting_thread_and_can_be_cleared() -> None:
    event = threads.Event()
    assert (event.is_set(), event.wait(0), event.wait(-1)) == (False, False, False)
    assert threads.start_thread(event.set, "setter")
    assert (event.wait(), event.is_set(), event.wait(0)) == (True, True, True)
    event.clear()
    assert not event.wait(0)


async def test_thread_call_returns_the_result_or_the_error() -> None:
    thread = await threads.call_in_thread(threading.current_thread, "named")
    assert (thread.name, thread.daemon) == ("named", True)
    with pytest.raises(ZeroDivisionError):
        await threads.call_in_thread(lambda: 1 / 0, "failing")


@pytest.mark.parametrize("role", ["master", "worker_id", "mule_id", "i_am_the_spooler"])
def test_thread_is_not_started_in_the_master_of_uwsgi(monkeypatch: pytest.MonkeyPatch, role: str) -> None:
    functions = {"worker_id": int, "mule_id": int, role: lambda: 1}
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(**functions))
    assert threads.start_thread(int, "idle") == (role != "master")


def test_thread_that_python_refuses_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        assert threads.start_thread(int, "idle") is False


@pytest.mark.parametrize("patched", ["socket", "threading", "time"])
def test_thread_is_native_under_gevent(monkeypatch: pytest.MonkeyPatch, patched: str) -> None:
    started = []
    originals = {("_thread", "start_new_thread"): lambda run, arguments: started.append(run)}
    monkey = SimpleNamespace(is_module_patched=patched.__eq__, get_original=lambda *name: originals[name])
    monkeypatch.setitem(sys.modules, "gevent.monkey", monkey)
    assert threads.start_thread(int, "idle")
    assert started == ([] if patched == "time" else [int])


def test_event_wakes_a_caller_that_is_already_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    event = threads.Event()
    lock = threading.Lock()
    timeouts = []

    def acquire(timeout: float | None = None) -> bool:
        if timeout is not None:
            timeouts.append(timeout)
            event.set()
        return lock.acquire(blocking=False)

    monkeypatch.setattr(threads, "native_lock", lambda: SimpleNamespace(acquire=acquire, release=lock.release))
    for timeout_s in (None, 5, -2):
        event.clear()
        assert event.wait(timeout_s)
        lock.release()
    assert timeouts == [-1, 5, 0]
