"""Layout rules: one package, imports that point down, one adapter for each library, and no crowded folder."""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from trimaran.cluster.runtime.process import python

ROOT = Path(__file__).parent.parent
PACKAGES = ("storage", "cluster", "api")
"""Top-level folders that are installed inside the package `trimaran`."""
LAYERS = (*PACKAGES, "node", "cli")
"""The server's packages, lowest first."""
SOURCES = sorted(
    path
    for layer in LAYERS
    for path in (ROOT / layer if layer in PACKAGES else ROOT / "trimaran" / layer).rglob("*.py")
)
OTHERS = sorted(
    {path for folder in ("trimaran", "tests", "benchmarks", "examples") for path in (ROOT / folder).rglob("*.py")}
    - set(SOURCES)
)
LINES_MAX = 800
FILES_MAX = 25


@cache
def imports(path: Path) -> set[str]:
    """Return the imported modules. `from a import b` gives both `a` and `a.b`, because `b` may be a module."""
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found |= {name.name for name in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            found |= {node.module} | {f"{node.module}.{name.name}" for name in node.names}
    return found


def tops(path: Path) -> set[str]:
    return {name.partition(".")[0] for name in imports(path)}


def place_of(path: Path) -> tuple[str, ...]:
    """The parts of the module's name after `trimaran`."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    return parts[1:] if parts[0] == "trimaran" else parts


def package(path: Path) -> str:
    return place_of(path)[0]


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: str(path.relative_to(ROOT)))
def test_imports_point_down(path: Path) -> None:
    above = {f"trimaran.{floor}" for floor in LAYERS[LAYERS.index(package(path)) + 1 :]}
    assert not {".".join(name.split(".")[:2]) for name in imports(path)} & above
    assert "tests" not in tops(path)
    assert len(path.read_text().splitlines()) <= LINES_MAX


def loaded(node: ast.AST) -> Iterator[str]:
    """Return the names imported at run time, without those imported only for type checking."""
    if isinstance(node, ast.Import):
        yield from (name.name for name in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from (f"{node.module}.{name.name}" for name in node.names)
    elif not isinstance(node, ast.expr) and not (isinstance(node, ast.If) and "TYPE_CHECKING" in ast.dump(node.test)):
        for child in ast.iter_child_nodes(node):
            yield from loaded(child)


def test_no_import_cycles_between_files_or_between_folders_of_a_layer() -> None:
    places = {path: place_of(path) for path in SOURCES}
    modules = {".".join(("trimaran", *place)).removesuffix(".__init__"): place for place in places.values()}
    files, folders = defaultdict(set), defaultdict(set)
    for path, place in places.items():
        for name in loaded(ast.parse(path.read_text())):
            if other := modules.get(name) or modules.get(name.rpartition(".")[0]):
                files[place].add(other)
                folders[place[:2]] |= {other[:2]} - {place[:2]}
    assert ("storage", "log") in folders["storage", "database"]
    for graph in (files, folders):
        TopologicalSorter(graph).prepare()  # raises `CycleError`, which names the cycle


def test_storage_work_has_no_import_cycle_even_for_types() -> None:
    graph = {f"trimaran.storage.work.{path.stem}": imports(path) for path in (ROOT / "storage/work").glob("*.py")}
    assert "trimaran.storage.work.chunks" in graph["trimaran.storage.work.unit_of_work"]
    TopologicalSorter(graph).prepare()  # raises `CycleError`, which names the cycle


def test_unit_of_work_does_not_import_the_rules() -> None:
    shared = [path for path in SOURCES if path.parent == ROOT / "storage" / "work"]
    assert shared
    assert not [path for path in shared if any(name.startswith("trimaran.storage.rules") for name in imports(path))]


@pytest.mark.parametrize(
    ("library", "homes"),
    [
        ("lmdb", {"storage/database/lmdb_tables.py"}),
        ("obstore", {"cluster/backup/s3.py"}),
        ("pysyncobj", {"cluster/raft/pysyncobj_adapter.py"}),
    ],
)
def test_library_is_imported_only_by_its_adapter(library: str, homes: set[str]) -> None:
    assert {str(path.relative_to(ROOT)) for path in SOURCES if library in tops(path)} <= homes


def test_access_control_does_not_import_the_apis() -> None:
    """All APIs share the same access control."""
    known = {name for path in (ROOT / "api/access").glob("*.py") for name in imports(path)}
    assert not [name for name in known if name.startswith(("trimaran.api.aws", "trimaran.api.native"))]


@pytest.mark.parametrize("step", [r"grant\.missing\(", r"grant\.excess\(", r"Keyed\([^)]", r"\.withhold_if_revoked\("])
def test_only_the_submitter_authorizes_and_applies_idempotency(step: str) -> None:
    homes = {str(path.relative_to(ROOT)) for path in (ROOT / "api").rglob("*.py") if re.search(step, path.read_text())}
    assert homes == {"api/gateway/submitter.py"}


def test_aiohttp_is_imported_only_by_the_api_and_the_gateway_process() -> None:
    assert {package(path) for path in SOURCES if "aiohttp" in tops(path)} == {"api", "node"}


def test_client_does_not_import_the_server() -> None:
    floors = {f"trimaran.{layer}" for layer in LAYERS}
    sources = [path for folder in ("client", "tasks") for path in (ROOT / "trimaran" / folder).rglob("*.py")]
    found = {name for path in sources for name in imports(path)}
    assert not {".".join(name.split(".")[:2]) for name in found} & floors


def test_everything_is_in_one_package() -> None:
    assert {path.name: str(path.readlink()) for path in (ROOT / "trimaran").iterdir() if path.is_symlink()} == {
        floor: f"../{floor}" for floor in PACKAGES
    }
    assert not [path for path in SOURCES if not (path.parent / "__init__.py").exists()], "it would not be installed"


BARE = re.compile(
    rf"""^[ ]*(?:from|import)[ ](?:{"|".join(PACKAGES)})\b|["'](?P<floor>{"|".join(PACKAGES)})\.(?P<module>\w+)""",
    re.MULTILINE,
)


def test_every_module_has_one_name() -> None:
    """A module imported without the `trimaran.` prefix would be a second copy, with its own classes and state."""
    bare = [
        f"{path.relative_to(ROOT)}: {found[0].strip()}"
        for path in [*SOURCES, *OTHERS]
        for found in BARE.finditer(path.read_text())
        if found["floor"] is None or found["module"] in {each.stem for each in (ROOT / found["floor"]).iterdir()}
    ]
    assert not bare, "say `trimaran.` before it"


def test_folder_size_is_limited() -> None:
    folders = [path.parent for path in SOURCES if path.name != "__init__.py"]
    assert {str(folder.relative_to(ROOT)) for folder in folders if folders.count(folder) > FILES_MAX} == set()


def test_subprocesses_do_not_import_from_the_current_directory() -> None:
    homes = {str(path.relative_to(ROOT)) for path in SOURCES if "sys.executable" in path.read_text()}
    assert homes == {"cluster/runtime/process.py"}
    assert "-P" in python("a.module")
    assert "PYTHONSAFEPATH=1" in (ROOT / "deploy/compose/Dockerfile").read_text()


def test_levels_are_compared_with_named_constants() -> None:
    number = re.compile(r"level\w*(\(\w*\))? (<|<=|>|>=) \d")
    files = [*SOURCES, *(ROOT / "api/console").glob("*.html")]
    assert not [str(path.relative_to(ROOT)) for path in files if number.search(path.read_text())]


def test_nothing_is_unpickled() -> None:
    assert not [path for path in SOURCES if {"pickle", "marshal", "shelve"} & tops(path)]


@pytest.mark.parametrize("path", sorted((ROOT / "tests").rglob("*.py")), ids=lambda path: str(path.relative_to(ROOT)))
def test_tests_wait_on_conditions_and_never_sleep(path: Path) -> None:
    calls = {
        ast.unparse(node.func)
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and not (node.args and ast.unparse(node.args[0]) in ("POLL_S", "0"))
    }
    assert not calls & {"time.sleep", "asyncio.sleep", "sleep"}
