"""The input and the result of a doctor check, and the wording that several checks share."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

from redlock.cli.doctor.facts import Facts

Level = Literal["ok", "unknown", "warning", "error"]

# Parts of remedies. See `Finding.remedy` for the rule that all remedies follow.
CHANGE_SERVERS = (
    'adding or removing only one server per deployment (see "Change the list of servers" in the production checklist)'
)
ON_EVERY_NODE = "on every node, including any replicas"


class Finding(NamedTuple):
    """One result of a doctor check.

    Attributes:
        check: the check's name, as accepted by ``--ignore``.
        level: the severity.
        server: the affected server, or ``None`` if the finding applies to the whole deployment.
        message: what the check found. Printed after the server's name, if there is one.
        impact: why the finding matters.
        remedy: how to fix the problem, in lines that are printed without wrapping. Following it literally must not lose
            data, expose a secret or give a lock two holders, and each alternative states its cost or precondition.
    """

    check: str
    level: Level
    server: str | None
    message: str
    impact: str = ""
    remedy: str = ""


class Deployment(NamedTuple):
    """Input to a check: the facts about each server, and the lock TTL that the user plans to use."""

    servers: Sequence[Facts]
    ttl_ms: int

    @property
    def reachable(self) -> list[Facts]:
        """The servers that responded."""
        return [server for server in self.servers if server.error is None]


def unknown_finding(check: str, server: Facts, message: str) -> Finding:
    """Return the finding for a check that could not be made on ``server``."""
    return Finding(
        check,
        "unknown",
        server.name,
        f"could not be checked: {message}",
        "",
        f"connect as a user with more permissions, or check manually and pass --ignore {check}",
    )
