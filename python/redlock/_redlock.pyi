"""The Rust engine, which asks the masters and renews leases.

It is private: the public names are in :mod:`redlock`. Times are in milliseconds if the name ends in ``_ms``, otherwise
in seconds. Deadlines are on the clock of :func:`now`.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, Generic, TypeVar, final

from redlock._types import NotExtended, NotGranted, NotReleased, RawView, Reason

__all__ = [
    "UNLOCK_SCRIPT",
    "Endpoint",
    "Engine",
    "Events",
    "ExitGuard",
    "Held",
    "LeaseState",
    "LoopSession",
    "Operation",
    "Vote",
    "__version__",
    "close_unused",
    "finish",
    "forget_parents",
    "majority",
    "now",
    "pause",
    "prepare_fork",
    "random_key",
    "resume_driver",
    "validity",
    "why_not_extended",
    "why_not_granted",
    "why_not_released",
]

_T = TypeVar("_T")
_T_co = TypeVar("_T_co", covariant=True)

__version__: str

UNLOCK_SCRIPT: str
"""The Lua script that releases a lock, the same as redlock-py's."""

@final
class Endpoint:
    """The address of one Redis master, and how to log in there. It is immutable, and its repr shows no secret.

    All settings have the names and meanings of redis-py, unless described otherwise.

    Args:
        host: a name or an IP address.
        port: the TCP port.
        path: a Unix domain socket, instead of ``host`` and ``port``.
        db: the number of the database.
        username: the ACL user; ``None``: the default user.
        password: the password; ``None``: no password.
        credentials: provides username and password for each connection instead. It is called in a thread of its own
            with one argument, a callback. It must call that with username, password and ``None``, or with ``None``,
            ``None`` and an error message.
        client_name: the name in ``CLIENT LIST``.
        protocol: 2 for RESP2 only; 3 or ``None``: RESP3 if the server supports it.
        socket_timeout: how long to wait for an answer, in seconds; ``None``: 0.5. A longer timeout also makes the
            rounds longer.
        socket_connect_timeout: how long making a connection may take, in seconds; ``None``: 5. A call may end earlier.
            The connection is then still made, for the next call.
        socket_keepalive: whether to use TCP keep-alive.
        socket_keepalive_options: the values for ``setsockopt`` by the name of the option, such as ``TCP_KEEPIDLE``.
        health_check_interval: seconds without an answer after which a connection is asked ``PING`` before it is used;
            ``None``: never.
        tls: the TLS settings below; ``None``: no TLS.
        service: what the sentinels call the master, instead of ``host`` and ``port``.
        sentinels: host and port of each sentinel. They are asked for the master's address before each connection.
            ``tls`` applies to them as well.
        sentinel_username: the ACL user at the sentinels.
        sentinel_password: the password at the sentinels.

    The keys of ``tls`` correspond to redis-py's ``ssl_*`` arguments. All are optional:

    - ``cert_reqs``: ``"required"``, ``"optional"`` or ``"none"``
    - ``check_hostname``: whether the certificate must name the host
    - ``ca_certs``, ``ca_path``, ``ca_data``: a file, a directory, and PEM text or DER bytes with CA certificates
    - ``certfile``, ``keyfile``: the client's certificate and its private key
    - ``min_version``: ``"1.2"`` or ``"1.3"``
    - ``partial_chain``, ``strict``: whether to set Python's ``VERIFY_X509_PARTIAL_CHAIN`` and ``VERIFY_X509_STRICT``

    Raises:
        ValueError: a value that cannot be used. The message names it, but never contains a password.
        TypeError: an unknown key in ``tls``.
    """

    def __new__(
        cls,
        *,
        host: str = "localhost",
        port: int = 6379,
        path: str | None = None,
        db: int = 0,
        username: str | None = None,
        password: str | None = None,
        credentials: Callable[[Callable[[str | None, str | None, str | None], None]], object] | None = None,
        client_name: str | None = None,
        protocol: int | None = None,
        socket_timeout: float | None = None,
        socket_connect_timeout: float | None = None,
        socket_keepalive: bool = False,
        socket_keepalive_options: Mapping[str, int] | None = None,
        health_check_interval: float | None = None,
        tls: Mapping[str, object] | None = None,
        service: str | None = None,
        sentinels: Sequence[tuple[str, int]] | None = None,
        sentinel_username: str | None = None,
        sentinel_password: str | None = None,
    ) -> Endpoint: ...
    @property
    def address(self) -> str:
        """``host:port/db``, ``path/db`` or ``sentinel(service)@host:port,.../db``, as in logs."""

@final
class Engine:
    """Sessions to N masters, and the operations on them, for callers that block.

    Threads can share an engine, and forked processes as well. Engines of one process with the same endpoints and guards
    share their sessions. When the last of them is dropped, some sessions are kept for the next engine. Any call of any
    engine closes those that were not used for a minute.

    Args:
        endpoints: one for each master, at least one.
        log: called with ``(level, message)`` when the state of a master changes, in the thread of the call that noticed
            it. The levels are those of :mod:`logging`.
        restart_guard_ms: for how many milliseconds to ignore the votes of a master that may have lost its data. If a
            longer TTL is in use here, they are ignored for that time. ``None``: no guard.
        clock_guard: ignore the votes of a master whose clock has jumped.
        min_replicas: how many replicas must confirm a grant or an extension.
        shares: whether to share sessions with other engines.

    Raises:
        ValueError: no endpoints.
    """

    def __new__(
        cls,
        endpoints: Sequence[Endpoint],
        log: Callable[[int, str], None],
        restart_guard_ms: int | None = None,
        clock_guard: bool = False,
        min_replicas: int = 0,
        *,
        shares: bool = True,
    ) -> Engine: ...
    def run(self, operation: Operation[_T]) -> _T:
        """Run an operation in this thread and return its result. Other Python threads can run meanwhile.

        A lock that is returned is valid for at least a millisecond more. If less is left, the operation has failed, and
        a lock that was acquired is released.

        Raises:
            BaseException: what a signal handler raised, what another thread has set to be raised in this one, or what
                ``log`` raised if that is not an ``Exception``. A lock that was acquired is released first.
            RuntimeError: this is a child that was forked during the call, which goes on in the parent process alone.
        """

    def close(self) -> None:
        """Keep no idle connections from now on, unless another engine shares them. Operations still work."""

    def health(self) -> list[tuple[str | None, int, int]]:
        """Return how often each master has failed since the engine was made, or since the process was forked.

        This includes the calls of other engines that share the sessions.

        Returns:
            For each master its last failure (``None`` if it has answered since, or never failed), the number of errors
            and failed connections, and the number of missing answers.
        """

    @property
    def waiting(self) -> int:
        """How many calls of this process wait for a lock on these masters."""

    def renewals(self) -> tuple[int, list[int], float]:
        """Return what has become of the leases that this engine renews.

        Returns:
            How many extensions succeeded; how many leases were released since nothing referred to them any more; how
            many extensions took how long, for each bucket of ``_stats.BOUNDS``; and how many seconds they took in all.
        """

    @property
    def home(self) -> int:
        """Identifies the masters. Engines of the same process that share sessions have the same number."""

    def lease(self, held: Held, quorum: int, ttl_ms: int, drift_ms: int) -> LeaseState:
        """Return a lease of a lock that this engine has acquired. See :class:`LeaseState` for the arguments."""

    def write_log(self) -> None:
        """Log what was noticed about the masters since the last call.

        Raises:
            BaseException: what ``log`` raised, if that is not an ``Exception``.
        """

@final
class LoopSession:
    """One connection to each master, and any number of operations on them, for a caller that must not block.

    Operations make progress only in :meth:`turn`. The caller has to call it after :meth:`start` and :meth:`cancel`,
    when the descriptor is readable, and when the time is over. Only one thread at a time may do so.

    When the session is dropped, the operations in progress are cancelled. The releases are sent, but their answers are
    not waited for.
    """

    def __new__(cls, engine: Engine) -> LoopSession: ...
    def is_closed(self) -> bool:
        """Return whether the pool is closed, so that idle connections are not to be kept."""

    def disconnect(self) -> None:
        """Close the connections and the descriptor that the loop watched. The next operation makes new ones."""

    def start(self, operation: Operation[Any]) -> int:
        """Start an operation. Return its number for :meth:`turn` and :meth:`cancel`."""

    def turn(self) -> tuple[list[tuple[int, Any]], int | None, float | None, bool]:
        """Let all operations continue until each of them waits for something.

        Returns:
            The numbers and results of the operations that have finished; the descriptor to watch for reading, which
            stays the same (``None`` if there is nothing to watch); the seconds until the next turn is due (``None`` if
            none is); and whether there is something to log. If an operation has panicked, its result is an exception.
        """

    def is_busy(self) -> bool:
        """Return whether there is work left for which no operation waits."""

    def write_log(self) -> None:
        """Do the same as :meth:`Engine.write_log`."""

    def cancel(self, operation: int) -> None:
        """Cancel an operation, unless it has finished.

        It finishes after it has released what it took. If it is too late to cancel it, it finishes with its usual
        result.
        """

@final
class Operation(Generic[_T_co]):
    """Something to do at the masters. It can be run several times.

    All methods take and return masters in the order of the endpoints.

    Raises:
        ValueError: no resources, or a negative time.
        OverflowError: a number that is negative or too large.
    """

    @staticmethod
    def acquire(
        resources: Sequence[bytes],
        ttl_ms: int,
        quorum: int,
        drift_ms: int,
        tries: int,
        retry_delay: float,
        timeout: float | None = None,
        unlock_script: str | None = None,
        key: bytes | None = None,
        fencing: bool = False,
        owner: bytes | None = None,
        full_pauses: bool = False,
    ) -> Operation[Held | list[Vote]]:
        """Acquire all resources with one key, or none of them.

        Args:
            resources: their names, at least one.
            ttl_ms: how long the masters keep the lock, in milliseconds.
            quorum: how many masters must grant the lock.
            drift_ms: how much of the TTL to leave for the drift between the masters' clocks, in milliseconds.
            tries: how often to try; at least once.
            retry_delay: the longest pause between two tries, in seconds.
            timeout: seconds for all tries and pauses together; ``None``: no limit.
            unlock_script: the script that releases the lock; ``None``: :data:`UNLOCK_SCRIPT`.
            key: the caller's own key; ``None``: each try has a new random key.
            fencing: get a fencing token as well. The masters must run scripts for this.
            owner: what stands before the random part of a new key.
            full_pauses: as in redlock-py, each pause takes all of ``retry_delay``, and one follows the last try.

        Returns:
            The lock; otherwise each master's vote in the last round: granted, refused, not asked, not awaited (the
            round was decided without it) or its failure.
        """

    @staticmethod
    def release(resources: Sequence[bytes], key: bytes, unlock_script: str | None = None) -> Operation[list[Vote]]:
        """Release on every master. This waits only for the masters that are well.

        Args:
            resources: their names.
            key: the proof of ownership.
            unlock_script: the script that releases the lock; ``None``: :data:`UNLOCK_SCRIPT`.

        Returns:
            Each master's answer: released, absent (not held with this key) or its failure. That is "no answer" also for
            a master that is known to be down and was not waited for.
        """

    @staticmethod
    def extend(
        resources: Sequence[bytes],
        key: bytes,
        ttl_ms: int,
        quorum: int,
        drift_ms: int,
        valid_until: float | None = None,
    ) -> Operation[Held | list[Vote]]:
        """Set a new TTL on the masters that still have the key. A key that is gone is not set again.

        Args:
            resources: their names.
            key: the proof of ownership.
            ttl_ms: how long the masters keep the lock from now on, in milliseconds.
            quorum: how many masters must still have the lock.
            drift_ms: how much of the TTL to leave for the drift between the masters' clocks, in milliseconds.
            valid_until: until when the lock is known to be held, on :func:`now`. An extension that is not granted by
                then fails, and masters that have lost the lock get it again. ``None``: they do not.

        Returns:
            The lock; otherwise each master's answer: extended, taken (another client holds it), absent, not awaited or
            its failure. Then the lock ends at its old deadline.
        """

    @staticmethod
    def inspect(resource: bytes) -> Operation[list[RawView]]:
        """Ask every master which client holds ``resource``.

        Returns:
            For each master ``(key, ttl_ms, error, waiting)``: the holder's key, the milliseconds until it expires, the
            master's error, and how many calls wait in the queue that it keeps. ``key`` and ``error`` are ``None`` if
            the lock is free there. ``ttl_ms`` is also ``None`` if the key never expires.
        """

    @property
    def place(self) -> int:
        """The place that the call first had in the queue for the lock; 0: it did not wait there."""

    def rest(self, elapsed: float) -> Operation[_T_co] | None:
        """Return the rest of an ``acquire`` after ``elapsed`` seconds; ``None`` if no try or no time is left."""

    @property
    def rounds(self) -> int:
        """How often the masters were asked for the lock, in all runs so far; 0 if this is not an acquire."""

    @staticmethod
    def release_lease(lease: LeaseState) -> Operation[list[Vote] | None]:
        """Release a lease on every master, once. This waits for an extension in progress.

        Returns:
            As :meth:`release`; ``None`` if the lease was released before.
        """

    @staticmethod
    def extend_lease(lease: LeaseState, ttl_ms: int, drift_ms: int) -> Operation[Reason | None]:
        """Extend a lease when no other call extends or releases it.

        Args:
            lease: the lease.
            ttl_ms: how long the masters keep it from now on, in milliseconds.
            drift_ms: how much of the TTL to leave for the drift between the masters' clocks, in milliseconds.

        Returns:
            Why it was not extended; ``None`` if it was.
        """

@final
class LeaseState:
    """A lease: how long it can be relied on, and how it ended. It belongs to the process that made it.

    If it is renewed, it is released when this object is dropped. The constructor is for leases of clients' own
    methods; :meth:`Engine.lease` makes all others.

    Args:
        quorum: how many masters must agree.
        ttl_ms: how long the masters keep it, in milliseconds.
        drift_ms: how much of the TTL to leave for the drift between the masters' clocks, in milliseconds.
        expires_at: when its validity ends, on :func:`now`.
    """

    def __new__(cls, quorum: int, ttl_ms: int, drift_ms: int, expires_at: float) -> LeaseState: ...
    @property
    def remaining_ms(self) -> int:
        """Milliseconds for which it can still be relied on; 0 after its end, and in a forked child."""

    @property
    def why_not(self) -> Reason | None:
        """Why it cannot be relied on; ``None`` while it can."""

    @property
    def ttl_ms(self) -> int:
        """The TTL that was set last, in milliseconds."""

    @property
    def validity_ms(self) -> int:
        """Milliseconds for which it could be relied on when it was granted or last extended."""

    @property
    def expires_at(self) -> float:
        """When its validity ends, on :func:`now`."""

    def is_at(self, master: int) -> bool:
        """Return whether the master with this index has the lock, by its last answer to the engine."""

    @property
    def is_renewed(self) -> bool:
        """Whether it is renewed."""

    @property
    def released_in_time(self) -> bool | None:
        """Whether it could still be relied on when it was released; ``None`` before."""

    def renew(self, events: Events, number: int, max_hold: float | None) -> None:
        """Renew the lease from now on, in the thread of the engine, which does not need the interpreter.

        Args:
            events: gets the events of the lease.
            number: identifies the lease in ``events``.
            max_hold: seconds after which the lease ends; ``None``: no limit.

        Raises:
            RuntimeError: the thread cannot be started.
        """

    def capped_ttl(self, ttl_ms: int) -> int:
        """Return the TTL for an extension by clients' own methods: ``ttl_ms``, but at most the rest of ``max_hold``."""

    def advance(self, seconds: float) -> None:
        """Have the validity end earlier, since the clock of masters in memory was advanced."""

    def end_extension(
        self, ttl_ms: int, drift_ms: int, expires_at: float | None, reason: Reason | None
    ) -> Reason | None:
        """Note the result of clients' own methods that have extended the lease.

        Args:
            ttl_ms: the new TTL in milliseconds.
            drift_ms: how much of it to leave for the drift between the masters' clocks, in milliseconds.
            expires_at: when the new validity ends, on :func:`now`; ``None`` if they failed.
            reason: why they failed.

        Returns:
            Why the lease was not extended; ``None`` if it was.
        """

    def begin_release(self) -> bool:
        """Note that clients' own methods are about to release the lease.

        Returns:
            Whether they must do so: ``False`` if it was released before.
        """

    def end_release(self, was_held: bool) -> None:
        """Note that clients' own methods have released the lease, and whether a quorum still had it."""

    def release_later(self) -> None:
        """Have the thread that renews leases release this one, unless it was released before."""

@final
class Events:
    """The events of leases that are renewed, for one Python thread."""

    def __new__(cls) -> Events: ...
    def wait(self, seconds: float) -> list[tuple[int, str, int]]:
        """Wait for events. Other Python threads can run meanwhile.

        Args:
            seconds: how long to wait at most.

        Returns:
            For each event the number of the lease; ``"lost"``, ``"renew"`` (clients' own methods must extend it) or
            ``"log"`` (there is something to log); and for ``"renew"`` the TTL in milliseconds.
        """

@final
class Vote:
    """The answer of one master to a lock, a release or an extension, or its failure. ``str`` returns it as text.

    A failure is never equal to an answer, whatever its text.
    """

    GRANTED: ClassVar[Vote]
    REFUSED: ClassVar[Vote]
    NOT_ASKED: ClassVar[Vote]
    NOT_AWAITED: ClassVar[Vote]
    RELEASED: ClassVar[Vote]
    ABSENT: ClassVar[Vote]
    EXTENDED: ClassVar[Vote]
    TAKEN: ClassVar[Vote]

    @staticmethod
    def failure(text: str) -> Vote:
        """Return a failure with this text."""

    @staticmethod
    def unfenced(text: str) -> Vote:
        """Return the failure of a master that runs no fencing scripts, with this text."""

    @property
    def is_failure(self) -> bool:
        """Whether the master failed: it was asked, and gave no vote."""

    @property
    def is_unfenced(self) -> bool:
        """Whether the master runs no fencing scripts."""

    def __hash__(self) -> int: ...

@final
class Held:
    """A lock that was acquired or extended."""

    @property
    def validity_ms(self) -> int:
        """Milliseconds for which it can be relied on from now on; 0 when its validity is over."""

    @property
    def expires_at(self) -> float:
        """When its validity ends, on :func:`now`: ttl - drift after the time before the first byte was sent."""

    @property
    def key(self) -> bytes:
        """The proof of ownership."""

    @property
    def token(self) -> int | None:
        """The fencing token, greater than all before it for these resources; ``None`` if none was asked for."""

    @property
    def token_at_once(self) -> bool:
        """Whether the masters accepted the first token that was proposed, so that it took no second round."""

    @property
    def votes(self) -> list[Vote]:
        """Each master's vote when the quorum was reached."""

def finish(seconds: float) -> None:
    """Release the leases that are still renewed, since the process ends, and wait for that.

    Args:
        seconds: how long to wait for the next answer, at most.
    """

def close_unused(*, used_too: bool = False) -> None:
    """Close the connections to masters that no engine uses any more. Without this, some are kept for later ones.

    Args:
        used_too: engines that are made later also share nothing with the present ones. This keeps tests independent of
            each other.
    """

def forget_parents() -> None:
    """Drop what belongs to the parent process, in a child that was just forked."""

def prepare_fork(pause: bool) -> None:
    """Note that the process is about to fork. With ``pause``, end the driver's thread until :func:`resume_driver`."""

@final
class ExitGuard:
    """Calls :func:`finish` when it is freed."""

    def __new__(cls) -> ExitGuard: ...

def resume_driver() -> None:
    """Start the thread that renews leases again after a fork, in the parent process.

    Raises:
        RuntimeError: this is not possible. The holders of all leases that it renewed are told of the loss.
    """

def now() -> float:
    """Return the time in seconds on a clock that cannot be set, and that goes on while the machine is suspended."""

# The rules of the algorithm, for backends that call clients' own methods, and for exceptions.

def majority(masters: int) -> int:
    """Return how many of ``masters`` must agree: ``masters // 2 + 1``."""

def random_key() -> bytes:
    """Return a new proof of ownership: 22 letters and digits (131 random bits) from the operating system's generator.

    redlock-py uses :mod:`random`: there, two workers that both call ``random.seed(42)`` have the same keys.
    """

def pause(delay: float, left: float) -> tuple[float, bool]:
    """Return how long to pause before the next try. The time is random, so that contenders do not stay in step.

    Args:
        delay: the longest pause in seconds; the shortest is half of it.
        left: the seconds that are left for all tries; may be infinite.

    Returns:
        The pause in seconds, ``left`` at most, and whether there is time for another try after it.

    Raises:
        ValueError: a delay that is negative or too long.
    """

def validity(
    replies: Sequence[Vote], quorum: int, ttl_ms: int, drift_ms: int, start: float, now: float
) -> tuple[int, float] | None:
    """Return the validity of a lock that was granted or extended.

    Args:
        replies: the masters' votes.
        quorum: how many masters must agree.
        ttl_ms: how long the masters keep the lock, in milliseconds.
        drift_ms: how much of the TTL to leave for the drift between the masters' clocks, in milliseconds.
        start: when the first master was asked, on :func:`now`.
        now: when the last master had answered, on the same clock.

    Returns:
        The milliseconds for which it can be relied on, and when its validity ends, on the same clock; ``None`` without
        a quorum, or if the validity is over.
    """

def why_not_granted(replies: Sequence[Vote], quorum: int) -> NotGranted:
    """Return why a lock was not granted, given the votes of the last round.

    Returns:
        ``"contended"`` (others hold it), ``"expired"`` (a quorum granted it when its validity was over),
        ``"unavailable"`` (no quorum of masters gave a vote) or ``"unfenced"`` (no quorum of masters runs fencing
        scripts).
    """

def why_not_released(replies: Sequence[Vote], quorum: int) -> NotReleased | None:
    """Return why a lock was not released, given the masters' answers.

    Returns:
        ``"expired"`` (no master had it with this key), ``"unavailable"`` (no quorum of masters answered), or ``None``
        if a master still had it and a quorum no longer has it.
    """

def why_not_extended(replies: Sequence[Vote], quorum: int) -> NotExtended:
    """Return why a lock was not extended, given the masters' answers.

    Returns:
        ``"taken over"`` or ``"expired"``, which are final: fewer masters than a quorum still have the lock; or
        ``"unavailable"``, after which a quorum may still have it.
    """
