"""Freeze today's TypeScript client with today's story, at a release: python -m tests.typescript.release"""

from tests.golden.archive import pack
from tests.typescript.package import INSTALLED, application
from tests.typescript.release.frozen import path_of
from trimaran import __version__

if __name__ == "__main__":
    if (target := path_of(__version__)).exists():
        raise SystemExit(f"The client of release {__version__} is already frozen. Set the new `__version__` first.")
    pack(target, application(), INSTALLED, "story.js")
