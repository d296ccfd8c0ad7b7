"""Run every documentation example against real servers. A skipped example must state the reason."""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest

import redlock
from redlock import instrumentation, otel, prometheus, testing
from support.pages import blocks, run
from support.tools import require_modules

pytestmark = pytest.mark.check

ROOT = Path(__file__).parents[2]
PAGES = {"README.md": ROOT / "README.md"}
PAGES |= {page.relative_to(ROOT / "docs").as_posix(): page for page in sorted((ROOT / "docs").rglob("*.md"))}
BLOCKS = {name: blocks(page) for name, page in PAGES.items()}

# Other packages that the pages use. They are in the group `check`, so some test environments do not have them.
NEEDS = {
    "asyncio.md": ("httpx",),
    "celery.md": ("celery",),
    "fastapi.md": ("fastapi", "httpx"),
    "monitoring.md": ("prometheus_client", "opentelemetry"),
    "scheduling.md": ("apscheduler", "celery", "django"),
}


def addresses(servers):
    return [f"{server.host}:{server.port}" for server in servers]


@pytest.mark.parametrize("name", [name for name, found in BLOCKS.items() if any(not each.reason for each in found)])
def test_page_examples_run(name, masters):
    require_modules(*NEEDS.get(name, ()))
    run(PAGES[name], addresses(masters(5)))


@pytest.mark.parametrize(
    "wrong",
    [
        "```python\nassert False\n```",
        "    ```python\n    1 / 0\n    ```",
        "<!-- python\nassert False\n-->",
        "```sh\nfalse | true\n```",
        "<!-- raises: KeyError -->\n```python\n1\n```",
        "<!-- raises: KeyError -->\n```python\n1 / 0\n```",
        "```python\nawait undefined()\n```",
        "```python\n1",
        "> [!WARNING]\n> ```python\n> 1 / 0\n> ```",
        "<!-- not run: there is no such example -->",
    ],
)
def test_broken_page_fails(wrong, tmp_path):
    page = tmp_path / "page.md"
    page.write_text(f"{wrong}\n")
    with pytest.raises(AssertionError):
        run(page, [])


def test_blocks_share_state_and_use_named_servers(masters, tmp_path):
    page = tmp_path / "page.md"
    page.write_text(
        "```python\nfrom redlock import Redlock\ndlm = Redlock(['redis://b:6379'])\n```\n"
        "<!-- raises: LookupError -->\n```python\ndlm.lock('r', 60_000)\nraise KeyError\n```\n"
        "<!-- python\nimport asyncio\nawait asyncio.sleep(0)\n-->\n"
    )
    servers = masters(2)
    run(page, addresses(servers))
    assert [server.get("r") is None for server in servers] == [True, False]


@pytest.mark.parametrize("example", sorted((ROOT / "examples").glob("*.*")), ids=lambda path: path.name)
def test_recipe_shows_or_links_to_example(example):
    """An include directive would show no code in a checkout or on GitHub."""
    pattern = rf'^```\w+ title="examples/{re.escape(example.name)}"\n(.*?)^```$'
    pages = "".join(page.read_text() for page in PAGES.values())
    copies = re.findall(pattern, pages, re.MULTILINE | re.DOTALL)
    is_linked = f"](../examples/{example.name})" in pages
    assert copies == [example.read_text()] or (is_linked and not copies)


def test_tutorial_prints_what_it_says(masters, monkeypatch, capsys):
    monkeypatch.setenv("REDIS_URL", masters(1)[0].url)
    exec("\n".join(block.code for block in BLOCKS["index.md"] if block.language == "python"), {})
    _, contended, lost = capsys.readouterr().out.splitlines()
    assert re.fullmatch(r"lock 'invoices' is held by \S+:\d+, which acquired it .* ago", contended)
    assert f"prints `{lost}`" in PAGES["index.md"].read_text()


def test_readme_has_no_hidden_code():
    """A reader can paste its examples and run them."""
    assert not [block for block in BLOCKS["README.md"] if block.hidden]


def test_readme_starts_with_demo_and_tests():
    first_section = PAGES["README.md"].read_text().split("\n## ")[1]
    assert re.findall(r"^make \w+", first_section, re.MULTILINE) == ["make demo", "make test"]


def test_readme_has_all_commands_on_first_screen():
    screen = "\n".join(PAGES["README.md"].read_text().splitlines()[:25])
    commands = re.findall(r"^(?:make \w+|pip install)", screen, re.MULTILINE)
    assert commands == ["make demo", "make test", "pip install"]


def links(page):
    """The targets of a page's links and images."""
    return re.findall(r'(?:\]\(|^\[[^\]]+\]: |(?:src|href)=")([^\s")]+)', page.read_text(), re.MULTILINE)


@pytest.mark.parametrize("name", ["README.md", "CONTRIBUTING.md", "SECURITY.md"])
def test_relative_links_resolve(name):
    """mkdocs checks the pages of the site."""
    relative = [link.partition("#") for link in links(ROOT / name) if not link.startswith("https://")]
    assert relative
    for path, _, anchor in relative:
        headings = re.findall(r"^#+ (.*)", (ROOT / (path or name)).read_text(), re.MULTILINE)
        assert not anchor or anchor in [re.sub(r"[^\w-]", "", each.lower().replace(" ", "-")) for each in headings]


def test_pypi_readme_has_pip_install_and_absolute_links(tmp_path):
    readme = tmp_path / "README.md"
    readme.write_text(PAGES["README.md"].read_text())
    project = tmp_path / "pyproject.toml"
    project.write_text("[project]\n")
    github = {"GITHUB_SERVER_URL": "https://example.org", "GITHUB_REPOSITORY": "a/b", "GITHUB_SHA": "c"}
    subprocess.run([sys.executable, ROOT / ".ci" / "pypi_readme.py"], cwd=tmp_path, env=github, check=True)
    assert re.findall(r"pip install .*|not on PyPI", readme.read_text()) == ["pip install redlock-rs"]
    assert re.findall(r"pip install|Rust \d|\bmake\b", readme.read_text())[0] == "pip install"
    assert "The library is in beta" in readme.read_text()
    assert "Only Linux is tested natively" in readme.read_text()
    assert project.read_text().startswith('[project]\n\n[project.urls]\nSource = "https://example.org/a/b"\n')
    assert [link for link in links(readme) if not link.startswith(("https://", "#"))] == []
    assert set(links(readme)) >= {
        "https://example.org/a/b/raw/c/docs/img/demo.svg",
        "https://example.org/a/b/blob/c/docs/platforms.md",
        "https://github.com/SPSCommerce/redlock-py",
    }


def public_names(module):
    """What the API reference must contain: a module's public names, and the public attributes of its classes."""
    for name in set(module.__all__) - {"__version__"}:
        thing = getattr(module, name)
        if isinstance(thing, type):
            ours = [kind for kind in thing.__mro__ if kind.__module__.startswith("redlock")]
            attributes = {each for kind in ours for each in (*vars(kind), *inspect.get_annotations(kind))}
            if issubclass(thing, Exception):
                attributes |= vars(thing([], [])).keys()
            yield from (f"{module.__name__}.{name}.{each}" for each in attributes if not each.startswith("_"))
        yield f"{module.__name__}.{name}"


@pytest.fixture(scope="module")
def reference():
    """The articles of all pages of the reference, as HTML."""
    site = ROOT / "target" / "site"
    if not site.exists():
        pytest.skip("`make docs-site` builds the site")
    return "".join(page.read_text().partition("<article")[2] for page in (site / "reference").glob("*.html"))


def test_reference_covers_public_api(reference):
    shown = re.findall(r'<h\d id="(redlock[\w.]+)"', reference)
    modules = (redlock, instrumentation, otel, prometheus, testing)
    missing = {name for module in modules for name in public_names(module)} - set(shown)
    assert {name.replace(".AsyncRedlock.", ".Redlock.") for name in missing} - set(shown) == set()


def test_figures_are_up_to_date(tmp_path):
    subprocess.run([sys.executable, ROOT / "docs" / "scripts" / "figures.py", tmp_path], check=True)
    made = {path.name: path.read_text() for path in tmp_path.iterdir()}
    assert made
    assert made == {name: (ROOT / "docs" / "img" / name).read_text() for name in made}
