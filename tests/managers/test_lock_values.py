"""Lock values in Redis outlive an upgrade, so the stored format must stay readable."""

from __future__ import annotations

from datetime import datetime, timezone

from support.locks import manager

UNIQUE = b"q7ZkP0aLx3VbN8sTe1RwYc"
LEASE = b"redlock/web-1.a_b/7/1500/" + UNIQUE
FORGED = b"redlock/db-1/4242/1700000000000/x"  # an owner that looks like a lock value
PROCESS = ("web-1.a_b", 7, datetime.fromtimestamp(1.5, timezone.utc))
UNKNOWN = (None, None, None, None)

# Each stored value, and its holder's state, owner, host, process ID and acquisition time.
STORED = {
    LEASE: ("held", None, *PROCESS),
    LEASE + b":released": ("min_hold", None, *PROCESS),
    "a:b é:".encode() + LEASE: ("held", "a:b é", *PROCESS),
    b"redlock/ :" + LEASE: ("held", "redlock/ ", *PROCESS),
    b"ops:" + FORGED + b":" + LEASE: ("held", f"ops:{FORGED.decode()}", *PROCESS),
    FORGED + b":" + LEASE + b":released": ("min_hold", FORGED.decode(), *PROCESS),
    b"o" * 256 + b":" + LEASE + b":released": ("min_hold", "o" * 256, *PROCESS),
    b"o" * 257 + b":" + LEASE: ("foreign", *UNKNOWN),
    b"\n:" + LEASE: ("foreign", *UNKNOWN),
    b"redlock/web/7/" + UNIQUE: ("foreign", *UNKNOWN),
    UNIQUE: ("unverified", *UNKNOWN),
    UNIQUE + b":released": ("unverified", *UNKNOWN),
    UNIQUE[1:]: ("foreign", *UNKNOWN),
    b"1" * 15 + b"a" * 7: ("unverified", *UNKNOWN),
    b"1" * 16 + b"a" * 6: ("foreign", *UNKNOWN),
}


def test_stored_values_stay_readable(masters):
    (server,) = masters(1)
    dlm = manager([server])
    for value, expected in STORED.items():
        server.admin.set("r", value, px=60_000)
        (holder,) = dlm.status("r").holders
        assert (holder.state, holder.owner, holder.host, holder.pid, holder.since) == expected, value
