"""The check of the public surface can fail: it finds each break that is planted in a copy of a release."""

import shutil

import pytest

from tests.releases.checkout import Checkout, checkout
from tests.releases.surface import recorded
from tests.releases.surface.check import differences_in
from tests.releases.surface.intended import complaint

pytestmark = pytest.mark.slow

# The paths and texts are those of release 1ee666e. Do not update them when the working tree changes.
BREAKS = {
    # part: file, text, its replacement, and the differences that this must cause
    "commands": [
        ("api/cli/messages.py", 'Parameter(alias="-w", ', "Parameter(", ["trimaran receive -w"]),
        # `send` would take the unknown flag for the body, and still parse.
        ("api/cli/messages.py", "    unique: Annotated[", "    only: Annotated[", ["trimaran send --unique"]),
        ("api/cli/main.py", '"scrub": (', '"verify": (', ["trimaran scrub"]),
    ],
    "settings": [
        (
            "api/config.py",
            "ge=1, le=64)",
            "ge=1, le=8)",
            [f"setting gateways = 64 ({s})" for s in ("file", "environment")],
        ),
        (
            "api/config.py",
            '= "info"',
            '= "error"',
            [
                "default of log_level: value",
                *(f"setting log_level = error ({s}): has an effect" for s in ("file", "environment")),
            ],
        ),
    ],
    "errors": [("api/http/problem.py", "QUEUE_LIMIT: (409", "QUEUE_LIMIT: (507", ["error type queue-limit (409)"])],
    "python": [
        ("trimaran/client/blocking.py", "def purge(", "def clear(", ["trimaran.Queue.purge"]),
        (
            "trimaran/client/blocking.py",
            "def take(\n        self,\n        most",
            "def take(\n        self,\n        count",
            [f"trimaran.Queue.take: {aspect}" for aspect in ("keywords", "positions", "default of most")],
        ),
        (
            "trimaran/client/errors.py",
            "TooMany(Refused)",
            "TooMany(TrimaranError)",
            [
                "trimaran.TooMany: provides",
                *(
                    f"trimaran.TooMany.{name}"
                    for name in ("__init__", "status", "detail", "kind", "problem", "remedy", "title")
                ),
            ],
        ),
    ],
    "package": [("pyproject.toml", "\ntaskiq = ", "\nother = ", ["extra taskiq"])],
    "http": [
        ("api/terminal/output.py", " = 3\n", " = 5\n", ["trimaran receive inbox --json: exit code"]),
        ("api/native/quotas.py", 'Route("DELETE"', 'Route("POST"', ["DELETE /v1/quotas/{}"]),
        (
            "api/native/receive.py",
            "le=WAIT_MS_MAX",
            "le=19_000",
            ["POST /v1/queues/{}/receive request.wait_ms: maximum"],
        ),
        ("api/native/receive.py", "    indexing: Not", "    busy: Not", ["POST /v1/queues/{}/receive 200.indexing"]),
        ("api/node/metrics.py", '"trimaran_term"', '"trimaran_epoch"', ["metric trimaran_term"]),
        (
            "api/node/metrics.py",
            'is reached.", "peer"',
            'is reached.", "node"',
            ["metric trimaran_peer_connected: provides"],
        ),
    ],
}


@pytest.mark.processes
@pytest.mark.parametrize("part", BREAKS)
@pytest.mark.extended
async def test_surface_check_finds_exactly_the_planted_breaks(part, tmp_path):
    release = checkout("1ee666e")  # Unlike the working tree, its text never changes.
    copy = Checkout("a changed copy", tmp_path / "copy", release.module)
    shutil.copytree(release.tree, copy.tree, symlinks=True)
    for file, text, replacement, _ in BREAKS[part]:
        source = (copy.tree / file).read_text()
        assert text in source
        (copy.tree / file).write_text(source.replace(text, replacement, 1))
    [found] = (await differences_in(part, [release.name], copy, tmp_path)).values()
    assert sorted(found) == sorted(name for *_, names in BREAKS[part] for name in names)


def test_recorded_surface_is_refused_after_its_probe_has_changed(monkeypatch):
    assert recorded.read("1ee666e", "errors")
    monkeypatch.setitem(recorded.SOURCES, "errors", ["probes/settings.py"])
    with pytest.raises(AssertionError, match="not recorded with today's probe"):
        recorded.read("1ee666e", "errors")


def test_complaint_names_breaks_and_stale_entries_and_says_what_to_do():
    found = {"metric a[0]": "is gone", "metric b": "is gone"}
    assert complaint("1.0", found, ["metric a[0]", "* b"]) == ""
    broken, _, stale = complaint("1.0", found, ["metric a[0]", "metric c"]).partition("no longer differ")
    assert "metric b -- is gone" in broken
    assert "metric a[0]" not in broken
    assert "undocumented alias" in broken
    assert "metric c" in stale
    assert "remove them from tests/releases/intended.toml" in stale
