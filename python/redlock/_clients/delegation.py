"""The reason for calling a client's methods instead of connecting to its server natively."""

from typing import NamedTuple


class Delegation(NamedTuple):
    """Why the engine cannot replace a client with a native connection.

    Attributes:
        reason: a description for the log. Never includes the value of a setting.
        is_setting: whether the cause is an unsupported setting, as opposed to custom or patched code.
    """

    reason: str
    is_setting: bool = False


UNCONFIGURED = Delegation("not configured yet")
"""A client without an address. Calling its methods raises the same errors as with redlock-py."""
