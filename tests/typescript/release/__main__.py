"""Freeze today's TypeScript client and story, in place of the last release's: python -m tests.typescript.release"""

from tests.golden.archive import pack
from tests.typescript.package import INSTALLED, application
from tests.typescript.release.frozen import ARCHIVE
from trimaran import __version__

if __name__ == "__main__":
    if (target := ARCHIVE.with_name(f"{__version__}.tar.xz")).exists():
        raise SystemExit(f"The client of release {__version__} is already frozen. Set the new `__version__` first.")
    pack(target, application(), INSTALLED, "story.js")
    ARCHIVE.unlink()
