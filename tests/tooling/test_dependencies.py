"""The versions that the package requires are the versions that are tested."""

from __future__ import annotations

import re
from pathlib import Path

PYPROJECT = Path(__file__).parents[2] / "pyproject.toml"


def test_oldest_redis_py_is_the_lower_bound():
    text = PYPROJECT.read_text(encoding="utf-8")  # Python 3.10 has no tomllib
    (lower_bound,) = re.findall(r'"redis>=([\d.]+)"', text)
    assert f'oldest-redis-py = ["redis=={lower_bound}"]' in text
