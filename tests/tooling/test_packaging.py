"""Size, contents and metadata of the built wheels. Skipped if there are none; `make check` builds one."""

from __future__ import annotations

import re
from email.parser import Parser
from pathlib import Path
from zipfile import ZipFile

import pytest

import redlock

WHEELS = sorted((Path(__file__).parents[2] / "target" / "wheels").glob("*.whl"))
MAX_SIZE = 3_000_000  # bytes

pytestmark = [
    pytest.mark.check,
    pytest.mark.skipif(not WHEELS, reason="no wheel was built"),
    pytest.mark.parametrize("wheel", WHEELS, ids=lambda wheel: wheel.name),
]


def test_wheel_size(wheel):
    assert wheel.stat().st_size <= MAX_SIZE


def test_wheel_contents(wheel):
    names = set(ZipFile(wheel).namelist())
    assert {"redlock/__init__.py", "redlock/py.typed", "redlock/_redlock.pyi"} <= names
    assert len([name for name in names if re.fullmatch(r"redlock/_redlock\.(abi3|cpython-\w+-[\w-]+)\.so", name)]) == 1
    assert len([name for name in names if name.endswith(".dist-info/licenses/LICENSE")]) == 1
    assert {name.split("/")[0].rpartition(".")[2] for name in names} == {"redlock", "dist-info"}
    assert not [name for name in names if "__pycache__" in name]


def test_wheel_metadata(wheel):
    with ZipFile(wheel) as opened:
        (name,) = (name for name in opened.namelist() if name.endswith(".dist-info/METADATA"))
        metadata = Parser().parsestr(opened.read(name).decode())
    assert (metadata["Name"], metadata["Version"]) == ("redlock-rs", redlock.__version__)
    assert metadata["Requires-Python"] == ">=3.10"
    assert "redis>=4.3.4" in metadata.get_all("Requires-Dist")
    assert metadata["License-Expression"] == "MIT"
