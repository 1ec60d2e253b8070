"""Compare two surfaces: what could a program do with the old one that it cannot do with the new one?

A surface maps subjects, such as `POST /v1/keys request.note` or `trimaran.Queue.send`, to their aspects. The name of an
aspect selects the rule in `_is_kept`. Additions are never differences.
"""

import re

PATTERN_SAMPLES = [
    prefix + character * length + suffix
    for character in [*map(chr, range(32, 127)), "é"]
    for length in (1, 16, 32, 64, 80, 128, 256)
    for prefix, suffix in (("", ""), ("a", ""), ("", ".fifo"), ("String.", ""))
]
"""Regular expressions cannot be compared directly, so they are compared on these strings."""


def differences(old, new):
    """Map the name of each difference, `SUBJECT` or `SUBJECT: ASPECT`, to a description."""
    found = {}
    for subject, before in old.items():
        if subject not in new:
            found[subject] = "is gone"
            continue
        after = new[subject]
        for aspect in sorted({*before, *after}):
            if not _is_kept(aspect, before, after):
                found[f"{subject}: {aspect}"] = _describe(before.get(aspect), after.get(aspect))
    gone = tuple(subject + separator for subject in found for separator in " .[")
    return {name: text for name, text in found.items() if not name.startswith(gone)}


def _is_kept(aspect, before, after):
    old, new = before.get(aspect), after.get(aspect)
    if after.get("undocumented") or aspect == "undocumented":
        return True  # It was seen to work, and has no schema to compare.
    match aspect:
        case "types" | "values":  # accepted as input; absent means all
            return new is None or (old is not None and {*old} <= {*new})
        case "returns":  # the types of a response field; absent means all
            return old is None or (new is not None and {*new} <= {*old})
        case "requires":
            return {*(new or ())} <= {*(old or ())}
        case "provides" | "keywords":
            return {*(old or ())} <= {*(new or ())}
        case "default":  # of a request field; not every document states it
            return None in (old, new) or old == new
        case "positions":
            return (new or [])[: len(old or ())] == (old or [])
        case "pattern":
            longest = before.get("maxLength", 256)
            accepted = (text for text in PATTERN_SAMPLES if len(text) <= longest and re.search(old or "", text))
            return new in (None, old) or all(re.search(new, text) for text in accepted)
        case "maxLength" if old is None and "pattern" in before:
            return not re.search(before["pattern"], "a" * (new + 1))
        case "minimum" | "minLength" | "minItems" | "minProperties":
            return new is None or (old is not None and new <= old)
        case "maximum" | "maxLength" | "maxItems" | "maxProperties":
            return new is None or (old is not None and new >= old)
        case _:
            return aspect not in before or old == new


def _describe(old, new):
    if isinstance(old, list) and isinstance(new, list) and {*old} != {*new}:
        return f"lost {sorted({*old} - {*new})}, gained {sorted({*new} - {*old})}"
    return f"was {old!r}, is {new!r}"
