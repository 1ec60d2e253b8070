"""Export of spans by OTLP over HTTP, with OpenTelemetry's SDK. Imported only by a gateway that traces.

A thread sends them from a bounded queue. When the collector is slow or gone, spans are lost, and nobody waits.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import structlog
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.sampling import ALWAYS_ON
from opentelemetry.trace import Tracer

from trimaran import __version__
from trimaran.cluster.runtime.process import RateLimitedWarning

PATH = "/v1/traces"
BATCH_SPANS = 128
"""Spans in one request to the collector. While they are encoded, the loop shares the interpreter with that thread."""
FLUSH_S = 1.0
"""How long a gateway that stops waits for its last spans to leave: less than the supervisor has to spare."""


class _Complaints(logging.Handler):
    """Passes the SDK's warnings on to the node's log, rarely: it has one for every span that is lost."""

    def __init__(self) -> None:
        super().__init__()
        self._rarely = RateLimitedWarning("spans cannot be exported")
        self._context = structlog.contextvars.get_contextvars()
        """The names of node and process, which the SDK's thread does not inherit."""

    def emit(self, record: logging.LogRecord) -> None:
        self._rarely.warn(
            cause=record.getMessage(), remedy="see whether --otlp-url takes OTLP over HTTP", **self._context
        )


@contextmanager
def exporting(url: str, node: str) -> Iterator[Tracer]:
    """Make a tracer whose spans all go to the collector at `url`."""
    for library in ("opentelemetry", "urllib3"):
        logging.getLogger(library).addHandler(_Complaints())
    own = {"service.name": "trimaran", "service.instance.id": node, "service.version": __version__}
    resource = Resource.create(own).merge(OTELResourceDetector().detect())  # the environment has the last word
    provider = TracerProvider(ALWAYS_ON, resource, shutdown_on_exit=False)
    exporter = OTLPSpanExporter(url.rstrip("/").removesuffix(PATH) + PATH)
    provider.add_span_processor(BatchSpanProcessor(exporter, max_export_batch_size=BATCH_SPANS))
    yield provider.get_tracer("trimaran", __version__)
    flush = threading.Thread(target=provider.shutdown, daemon=True)  # by itself it would wait for 30 s
    flush.start()
    flush.join(FLUSH_S)
