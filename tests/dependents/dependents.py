"""Run third-party packages that depend on redlock-py against our wheel, using their own tests or a typical use case.

pytest does not collect this file by default: `make test-dependents` and `make test-timing-dependents` run it.
Requires the wheel and access to PyPI.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from support.programs import source_of

ROOT = Path(__file__).parents[2]
NO_NETWORK = re.compile("NewConnectionError|ConnectTimeout|ReadTimeout|ProxyError|name resolution", re.IGNORECASE)
PACKAGES = [  # installed without their dependencies, which include redlock-py itself
    "Flask-Redlock==0.0.3",
    "tilecloud-chain==1.13.9",
    "tilecloud==1.6.6",
]
FIFO = "redlock-fifo==1.3.0"  # its source distribution, which contains the tests
FIFO_NEEDS = ["fakeredis==0.6.2", "mock==5.2.0", "PyHamcrest==2.1.0"]


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """The oldest installed interpreter, in an environment with the wheel and the packages."""
    wheels = list(ROOT.glob("target/wheels/*.whl"))
    assert len(wheels) == 1, f"expected one wheel in target/wheels: {wheels}"
    oldest = subprocess.run([ROOT / ".ci/pythons"], capture_output=True, text=True, check=True).stdout.split()[0]
    environment = tmp_path_factory.mktemp("dependents") / "env"
    subprocess.run([oldest, "-m", "venv", environment], check=True)
    found = environment / "bin/python"
    pip(found, "install", str(wheels[0]), *FIFO_NEEDS)
    pip(found, "install", "--no-deps", *PACKAGES)
    return found


def pip(python, *words):
    done = subprocess.run([python, "-m", "pip", *words, "--quiet"], capture_output=True, text=True, check=False)
    if done.returncode and NO_NETWORK.search(done.stderr) and not os.environ.get("CI"):
        pytest.skip("PyPI cannot be reached")
    assert done.returncode == 0, done.stderr


def run(python, program, *words, cwd=None):
    done = subprocess.run(
        [python, "-W", "ignore", "-c", program, *map(str, words)],
        capture_output=True,
        text=True,
        cwd=cwd,
        timeout=280,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize("installer", ["pip", "uv"])
def test_redlock_py_conflict_is_reported_and_avoidable(installer, masters, tmp_path):
    """Follows "Packages that require redlock-py" in docs/migrating.md."""

    def call(*words, code=0):
        done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def packages(verb, *words):
        if installer == "uv":
            return call(ROOT / ".venv/bin/uv", "pip", verb, "--python", "env", *words)
        return call("env/bin/pip", verb, *(["--yes"] if verb == "uninstall" else []), *words)

    (wheel,) = ROOT.glob("target/wheels/*.whl")
    doctor = ("env/bin/redlock", "doctor", "--redis", masters(1)[0].url)
    call(sys.executable, "-m", "venv", "env")
    packages("install", wheel)
    packages("install", PACKAGES[0])
    repair = re.search("has overwritten the files.*`pip uninstall (.*?)`", call(*doctor, code=2), re.DOTALL)
    assert repair
    packages("uninstall", *repair[1].split())

    for_uv, for_pip = re.findall("```toml\n(.*?)```", (ROOT / "docs/migrating.md").read_text(), re.DOTALL)
    requirements = [str(wheel), PACKAGES[0]]
    if installer == "uv":
        (tmp_path / "pyproject.toml").write_text(for_uv)
    else:
        (tmp_path / "no-redlock-py").mkdir()
        (tmp_path / "no-redlock-py/pyproject.toml").write_text(for_pip)
        requirements.append("./no-redlock-py")
    (tmp_path / "requirements.txt").write_text("\n".join(requirements))
    packages("install", "-r", "requirements.txt")
    packages("install", "--upgrade", PACKAGES[0], "redlock-py")
    call("env/bin/python", "-c", "import flask_redlock; from redlock import AsyncRedlock")
    assert "ok installed" in call(*doctor, code=1)  # it warns of a single master


FLASK = """
import sys
from types import SimpleNamespace
from flask_redlock import RedisLock

locks = RedisLock()
locks.init_app(SimpleNamespace(config={"REDIS_HOST": "127.0.0.1", "REDIS_PORT": int(sys.argv[1]), "REDIS_DB": 0}))
with locks.lock("r", 10_000) as lock:
    assert lock.resource == "r", lock
    assert locks.dlm.servers[0].get("r") == lock.key
    with locks.lock("r", 10_000, retry=2, interval=0.01) as second:
        assert second is False, second
with locks.lock("r", 10_000) as lock:
    assert lock
assert locks.dlm.servers[0].get("r") is None
"""


def test_flask_redlock(python, masters):
    assert run(python, FLASK, masters(1)[0].port) == (0, "")


TILES = source_of("tilecloud_locks")


def test_tilecloud_chain(python, masters):
    code, output = run(python, TILES, masters(1)[0].url)
    assert code == 0, output


# This old fakeredis needs names that Python 3.10 removed from `collections`.
FIFO_TESTS = """
import collections, collections.abc, sys, unittest
vars(collections).update({name: getattr(collections.abc, name) for name in collections.abc.__all__})
sys.path.insert(0, ".")
unittest.TestCase.assertEquals = unittest.TestCase.assertEqual
result = unittest.main(module=None, argv=["fifo", *sys.argv[1:]], exit=False).result
print(f"RAN {result.testsRun}")
for test, _ in result.failures + result.errors:
    print("FAILED " + test.id())
"""


def fifo(python, source, *tests):
    """Run the tests; return how many ran and which failed."""
    _, output = run(python, FIFO_TESTS, *tests, cwd=source)
    ran = re.search(r"^RAN (\d+)$", output, re.MULTILINE)
    assert ran, output
    # unittest itself also prints `FAILED (failures=3)`.
    return int(ran[1]), set(re.findall(r"^FAILED (tests\S+)$", output, re.MULTILINE))


def lengthen_short_ttls(source):
    """Replace the suite's 10 ms TTLs, because calling its 100 mock servers can take that long."""
    module = source / "tests/test_extendable_redlock.py"
    text = module.read_text()
    short, long = '.lock("shorts", 10)', '.lock("shorts", 60_000)'
    assert text.count(short) == 3
    module.write_text(text.replace(short, long))


@pytest.mark.timing
def test_redlock_fifo_suite(python, tmp_path, capsys, pytestconfig):
    pip(python, "download", "--no-deps", "--no-binary", ":all:", "--dest", str(tmp_path), FIFO)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as archive:
        archive.extractall(tmp_path, filter="data")
    (source,) = (path for path in tmp_path.iterdir() if path.is_dir())
    lengthen_short_ttls(source)
    ran, failed = fifo(python, source, "tests.test_extendable_redlock", "tests.test_fifo_redlock")
    assert ran == 44
    # The tests expect to wake up within 30 ms, so they may need several attempts.
    for _ in range(4):
        if failed:
            with capsys.disabled():
                pytestconfig.get_terminal_writer().line(f"\nRETRY {', '.join(sorted(failed))}")
            failed = fifo(python, source, *failed)[1]
    assert not failed
