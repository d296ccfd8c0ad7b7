"""A test that patches `sys.modules` does not affect the locks of the tests that follow it."""

from __future__ import annotations

import pytest

from support.programs import run

PRELUDE = "import asyncio, sys\nfrom unittest import mock\nurl = sys.argv[1]\n"


@pytest.mark.parametrize(
    "dlm, db",
    [("Redlock([url])", 0), ("Redlock([url + '?socket_timeout=9'])", 0), ("Redlock.from_url(url, db=2)", 2)],
)
def test_package_works_after_removal_from_sys_modules(masters, dlm, db):
    (server,) = masters(1)
    source = f"""
    with mock.patch.dict(sys.modules):
        from redlock import Redlock
    assert {dlm}.lock("r", 60_000)
    with {dlm}.mutex("other"):
        pass
    """
    run(source, server.url, prelude=PRELUDE)
    assert server.client(db=db).keys() == [b"r"]


def test_mocked_redis_module_affects_only_managers_created_with_it(masters):
    (server,) = masters(1)
    source = """
    from redlock import AsyncRedlock, Redlock
    older = Redlock([url])
    sys.modules["redis"] = mock.MagicMock()
    assert Redlock([url]).lock("mocked", 60_000)
    assert older.lock("during", 60_000)
    del sys.modules["redis"]
    assert older.lock("after", 60_000)
    assert Redlock([url + "?socket_timeout=9"]).lock("options", 60_000)
    assert Redlock([url]).lock("plain", 60_000)
    assert asyncio.run(AsyncRedlock([url + "?socket_timeout=9"]).lock("asyncio", 60_000))
    """
    run(source, server.url, prelude=PRELUDE)
    assert server.keys() == {b"during", b"after", b"options", b"plain", b"asyncio"}


def test_mock_with_spec_is_not_kept(masters):
    (server,) = masters(1)
    source = """
    import redis
    from redlock import Redlock
    sys.modules["redis"] = mock.MagicMock(spec=redis)
    Redlock([url])
    sys.modules["redis"] = redis
    assert Redlock([url]).lock("r", 60_000)
    """
    run(source, server.url, prelude=PRELUDE)
    assert server.keys() == {b"r"}
