"""The README, as a package index shows it, has no link that only works in the repository."""

import re
import zipfile

import pytest

from deploy import release

SAMPLE = "A [guide](manual/a.md#b), [below](#c), [a site](https://example.org/d).\n\n![A picture](manual/e.png)\n"


def test_package_description_links_to_the_files_on_the_web():
    assert release.package_description(SAMPLE, "https://example.org/v1/") == (
        "A [guide](https://example.org/v1/manual/a.md#b), [below](#c), [a site](https://example.org/d).\n\n"
        "![A picture](https://example.org/v1/manual/e.png?raw=true)\n"
    )


def test_package_description_without_an_address_keeps_the_text_of_its_links():
    assert release.package_description(SAMPLE, "") == "A guide, [below](#c), [a site](https://example.org/d).\n\n\n"


@pytest.mark.extended
def test_wheel_description_has_only_absolute_links(tmp_path):
    _, wheel = release.build_python_packages(release.ROOT, tmp_path, "https://example.org/v1")
    with zipfile.ZipFile(wheel) as archive:
        (metadata,) = (archive.read(name).decode() for name in archive.namelist() if name.endswith("/METADATA"))
    links = re.findall(r"\]\(([^#][^)]*)\)", metadata)
    assert len(links) > 20
    assert [link for link in links if not link.startswith("https://")] == []
