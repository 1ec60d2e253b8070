"""Write the golden files of the open level: the newest one, which no release has yet."""

from __future__ import annotations

import argparse
import sys

from tests.golden import schema, symbols


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.golden", description=__doc__)
    parser.parse_args()
    level = symbols.LEVEL_MAX
    if level <= symbols.RELEASED_LEVEL:
        raise SystemExit(
            f"Level {level} is released, so its golden files are never written again. "
            "Add a level in storage/levels.py for your change. See CONTRIBUTING.md."
        )
    schema.write(level, schema.Description().schema)
    sys.stdout.write(f"Wrote {schema.path_of(level)}\n")


if __name__ == "__main__":
    main()
