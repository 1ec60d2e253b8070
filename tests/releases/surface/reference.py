"""The commands, node settings, error types, problem codes and metrics in the reference, generated afresh."""

import re

from docs.generate.pages import render

UNITS = {"second": 1000, "minute": 60_000, "hour": 3_600_000, "day": 86_400_000}
UNITS |= {"KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40}


def sections(page):
    """Yield each heading of a generated page, with the text below it."""
    _, *parts = re.split(r"^#{2,} (.*)\n", render(page), flags=re.MULTILINE)
    return zip(parts[::2], parts[1::2], strict=True)


def rows(text):
    """Yield the rows of all tables. Each maps the column headings to the cells, and also 0 to the first cell."""
    for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        header, _, *body = (
            [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in table.splitlines()
        )
        yield from ({0: cells[0], **dict(zip(header, cells, strict=True))} for cells in body)


def codes(text):
    return re.findall(r"`([^`]+)`", text)


def names():
    yield from _commands()
    yield from _node_settings()
    for row in rows(render("errors.md")):
        if "Status" in row:
            yield f"urn:trimaran:{codes(row['Type'])[0]}", {"status": row["Status"]}
    for row in rows(render("problems.md")):
        yield f"problem {codes(row[0])[0]}", {}
    for row in rows(render("metrics.md")):
        yield codes(row["Metric"])[0], {"type": row["Type"], "provides": codes(row["Labels"])}


def _sentence(opening, row):
    """Return the rest of the sentence that the generator has appended to a description."""
    return "".join(re.findall(rf"{opening} (.*?)\.(?: |$)", row.get("Description", ""))[-1:])


def _commands():
    found = dict(sections("cli.md"))
    common = {row["Argument"]: row for row in rows(found.pop("Common options"))}
    for heading, text in found.items():
        command = heading if heading.startswith("trimaran ") else "trimaran"
        shared = codes("".join(re.findall(r"^\[Common options\].*", text, re.MULTILINE)))
        listed = [*rows(text), *(row for name, row in common.items() if codes(name)[0] in shared)]
        arguments = [(codes(row["Argument"]), row) for row in listed]
        required = [spellings[0] for spellings, row in arguments if row.get("Default") == "required"]
        positions = [name for (name, *_), _ in arguments if not name.startswith("-")]
        yield command, {"requires": required, "positions": positions}
        for (name, *others), row in arguments:
            aspects = {"provides": others + codes(_sentence("Environment:", row))}
            aspects["values"] = codes(_sentence("One of", row)) or None
            default = {} if name in required else {"default": row.get("Default", "").strip("`")}
            yield f"{command} {name}", aspects | default


def _node_settings():
    for row in rows(render("configuration.md")):
        if row[0].startswith("`--"):
            flag, variable, key = codes(row[0])
            yield variable, {}
            allowed = _sentence("Allowed:", row)
            aspects = {
                "provides": [key],
                "default": row.get("Default", "").strip("`"),
                "values": codes(allowed) or None,
            }
            numbers = re.findall(r"(\d[\d,]*)(?: (\w+?)s?\b)?", "" if codes(allowed) else allowed)
            bounds = [int(digits.replace(",", "")) * UNITS.get(unit, 1) for digits, unit in numbers]
            ends = ["maximum"] if allowed.startswith("at most") else ["minimum", "maximum"]
            yield f"trimaran serve {flag}", aspects | dict(zip(ends, bounds, strict=False))
