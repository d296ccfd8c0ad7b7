"""There are no import cycles between modules, in Python or in Rust, and every module can be imported on Windows.

Python modules import at the top of the file, never inside functions. Only the top-level package and the CLI may import
lazily.
"""

from __future__ import annotations

import ast
import re
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import redlock
from support.programs import run, source_of

REPOSITORY = Path(__file__).parents[2]
ROOT = Path(redlock.__file__).parent
MODULES = {
    ".".join(path.relative_to(ROOT.parent).with_suffix("").parts).removesuffix(".__init__"): path
    for path in sorted(ROOT.rglob("*.py*"))
    if path.suffix in (".py", ".pyi")
}


def imported(statement: ast.AST) -> set[str]:
    """The package's modules that a statement imports, including imports that only type checkers see."""
    if isinstance(statement, ast.Import):
        return {alias.name for alias in statement.names} & MODULES.keys()
    if isinstance(statement, ast.ImportFrom) and statement.module in MODULES:
        submodules = {f"{statement.module}.{alias.name}" for alias in statement.names} & MODULES.keys()
        return submodules or {statement.module}
    return set()


def test_imports_have_no_cycle():
    graph = {}
    for name, path in MODULES.items():
        statements = ast.walk(ast.parse(path.read_text()))
        graph[name] = {each for statement in statements for each in imported(statement)}
    assert graph["redlock"] > {"redlock._threads.redlock"}
    assert graph["redlock.cli.doctor"] > {"redlock.cli.doctor.checks"}
    assert graph["redlock.cli.run"] > {"redlock.cli.run.child"}
    TopologicalSorter(graph).prepare()  # raises CycleError if there is a cycle


@pytest.mark.parametrize("name", [each for each in MODULES if each != "redlock" and not each.startswith("redlock.cli")])
def test_no_function_level_imports(name):
    """A child that is forked while another thread imports a module would wait for that import forever."""
    nodes = ast.walk(ast.parse(MODULES[name].read_text()))
    functions = [node for node in nodes if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))]
    inner = [node for function in functions for node in ast.walk(function)]
    assert [node.lineno for node in inner if isinstance(node, (ast.Import, ast.ImportFrom))] == []


def test_modules_import_without_posix_names():
    """`make test-windows` checks the real thing, but is not part of `make test`."""
    names = [name for name, path in MODULES.items() if path.suffix == ".py" and not name.endswith("__main__")]
    assert run(source_of("without_posix"), *names, prelude="").split() == names


def rust_layers() -> dict[str, int]:
    """The layer of each Rust module, counted from the top, as docs/design.md lists them."""
    design = (REPOSITORY / "docs" / "design.md").read_text()
    (listed,) = re.findall(r"^Each layer uses only the layers below it:\n\n(.*?)\n\n", design, re.MULTILINE | re.DOTALL)
    rows = re.findall(r"^ {4}(\S.*?)(?: {2}|$)", listed, re.MULTILINE)
    return {name: depth for depth, row in enumerate(rows) for name in re.findall(r"\w+", row.removeprefix("src/"))}


def rust_code(path: Path) -> str:
    """A Rust file without its comments and its tests."""
    return re.sub("//.*", "", path.read_text()).partition("#[cfg(test)]\nmod tests {")[0]


def rust_imports() -> dict[str, set[str]]:
    """The other modules that each Rust module uses, except in its tests."""
    graph: dict[str, set[str]] = {}
    for path in (path for path in (REPOSITORY / "src").rglob("*.rs") if path.name != "tests.rs"):
        name = path.relative_to(REPOSITORY / "src").parts[0].removesuffix(".rs")
        graph.setdefault(name, set()).update(re.findall(r"\bcrate::(\w+)", rust_code(path)))
    return {name: used - {name} for name, used in graph.items() if name != "lib"}


def test_rust_modules_use_only_lower_layers():
    layers, graph = rust_layers(), rust_imports()
    assert graph["engine"] > {"master", "quorum"}
    assert [(name, each) for name, used in graph.items() for each in used if layers[each] < layers[name]] == []
    TopologicalSorter(graph).prepare()  # raises CycleError if modules of one layer use each other


@pytest.mark.parametrize(
    "folder", ["python", "host", "host/driver", "engine", "engine/waiting", "master", "wire", "net/tls", "runtime"]
)
def test_rust_sibling_modules_have_no_cycle(folder):
    files = {path.stem: rust_code(path) for path in (REPOSITORY / "src" / folder).glob("*.rs")}
    for module in (REPOSITORY / "src" / folder).glob("*/mod.rs"):  # a subfolder counts as one file
        name, code = module.parent.name, "".join(map(rust_code, module.parent.glob("*.rs")))
        files[name] = code.replace(f"::{name}::", " ")
    siblings = rf"\b(?:super|crate::{folder.replace('/', '::')})::(\w+|{{[^}}]*}})"
    graph = {name: re.findall(r"\w+", " ".join(re.findall(siblings, code))) for name, code in files.items()}
    assert any(files.keys() & used for used in graph.values())
    TopologicalSorter(graph).prepare()  # raises CycleError if there is a cycle
