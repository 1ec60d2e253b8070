"""Settings shared by all tests."""

from __future__ import annotations

import os
import signal

from hypothesis import HealthCheck, settings

# Tests trust no public CA. Loading the system's would add a fifth to the start of every process that imports aiohttp.
os.environ["SSL_CERT_FILE"] = os.devnull

# A shell starts background jobs with Ctrl-C ignored, and the programs that tests interrupt would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# The time that generating inputs takes depends on machine load, and says nothing about correctness.
settings.register_profile("any-machine", suppress_health_check=[HealthCheck.too_slow], deadline=None)
settings.load_profile("any-machine")
