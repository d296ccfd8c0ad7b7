"""The CLI's only access to the private attributes of managers and leases."""

from redlock import Lease, Redlock
from redlock._redlock import LeaseState
from redlock._threads.route import Route


def route_of(manager: Redlock) -> Route:
    """Return a route for one call. Unlike the public API, its operations report each server's reply."""
    return manager._redlock_route()


def state_of(lease: Lease) -> LeaseState:
    """Return the engine's state of a lease, which has its keys, its age, its TTL and the cause of its loss."""
    return lease._state


def mark_supervised(lease: Lease) -> None:
    """Record that ``redlock run`` supervises the job that holds this lease."""
    lease._is_supervised = True
