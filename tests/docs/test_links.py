"""References to the manual from outside it. `make docs` checks the links between its pages."""

import re
from pathlib import Path

import pytest
from markdown.extensions.toc import slugify

ROOT = Path(__file__).parents[2]
FOLDERS = ("api", "benchmarks", "cluster", "deploy", "docs", "examples", "storage", "tests", "trimaran")
SUFFIXES = {"", ".cfg", ".conf", ".html", ".js", ".md", ".py", ".service", ".sh", ".toml", ".yaml", ".yml"}
TOP_PAGES = ("README.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md")


def exists(base, link):
    """Whether a link's file exists, and has a heading for the link's anchor."""
    name, _, anchor = link.partition("#")
    path = base / name
    if not (anchor and path.is_file()):
        return path.exists()
    text = re.sub(r"```.*?```", "", path.read_text(encoding="utf-8"), flags=re.DOTALL)
    return anchor in {slugify(heading, "-") for heading in re.findall(r"^#+ (.*)", text, re.MULTILINE)}


@pytest.mark.parametrize("page", TOP_PAGES)
def test_links_in_top_level_pages_resolve(page):
    links = re.findall(r"\]\((?!\w+:)([^)\s]+)\)", (ROOT / page).read_text(encoding="utf-8"))
    assert [link for link in links if not exists(ROOT, page + link if link.startswith("#") else link)] == []


def test_readme_leads_to_every_manual_page_through_the_home_page():
    assert "](docs/index.md)" in (ROOT / "README.md").read_text(encoding="utf-8")
    home = (ROOT / "docs/index.md").read_text(encoding="utf-8")
    pages = [str(path.relative_to(ROOT / "docs")) for path in ROOT.glob("docs/*/*.md")]
    assert len(pages) > 20
    assert [page for page in pages if f"]({page})" not in home] == []


def test_home_page_has_the_sample_of_the_readme():
    """tests/examples runs the README's sample."""
    sample, _ = re.findall(r"```python\n.*?```", (ROOT / "README.md").read_text(encoding="utf-8"), re.DOTALL)
    assert sample in (ROOT / "docs/index.md").read_text(encoding="utf-8")


def test_tutorial_links_to_every_example():
    page = (ROOT / "docs/start/quickstart.md").read_text(encoding="utf-8")
    names = [path.name for path in (ROOT / "examples").glob("[a-z]*")]
    assert len(names) > 5
    assert [name for name in names if f"](../../examples/{name}" not in page] == []


@pytest.mark.slow
def test_mentioned_manual_pages_exist():
    files = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*") if "node_modules" not in path.parts]
    mentions = {
        (str(path.relative_to(ROOT)), mention)
        for path in (*files, *(ROOT / name for name in (*TOP_PAGES, "Makefile", "pyproject.toml")))
        if path.suffix in SUFFIXES and path.is_file()
        for mention in re.findall(r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?", path.read_text(encoding="utf-8", errors="replace"))
    }
    assert len(mentions) > 20
    assert sorted((path, mention) for path, mention in mentions if not exists(ROOT, mention)) == []
