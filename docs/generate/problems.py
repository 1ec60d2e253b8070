"""problems.md: every problem code, from the catalogue."""

from docs.generate.markup import inline, prose, table
from trimaran.cluster.problems.catalogue import CATALOGUE, fill, template

_SEVERITIES = {
    "critical": "Some clients are not being served, or a node would not survive a restart.",
    "warning": "Another failure, or a few hours, could make the problem critical.",
    "note": "The problem is reported for information, and does not make `doctor` exit with 1.",
}


def blocks() -> list[str]:
    """Return the page."""
    entries = {code: entry for code, entry in CATALOGUE.items() if code not in entry.alerts}
    page = [
        "# Problem codes",
        prose("""Each problem of [`doctor`](../operate/monitoring.md#find-problems-with-doctor), `GET /v1/problems`,
            `/readyz?verbose=1` and the console has a severity, and a code that scripts can match. An `N` in a code is
            the number of a shard. The tables give the usual remedy. `doctor` gives the one for your case, with the
            names filled in."""),
    ]
    for severity, meaning in _SEVERITIES.items():
        rows = [_row(code) for code, entry in sorted(entries.items()) if entry.severity == severity]
        page += [f"## {severity.title()}", meaning, table(("Code and runbook", "Meaning", "Remedy"), rows)]
    return page


def _row(code: str) -> tuple[str, str, str]:
    entry = CATALOGUE[code]
    advice = template(code, {})
    remedy = advice.remedy + (f" `{advice.command}`" if advice.command else "")
    link = f"[`{code}`](../{entry.runbook.removeprefix('docs/')})"
    return link, inline(entry.meaning), inline(fill(remedy, (), str.upper))
