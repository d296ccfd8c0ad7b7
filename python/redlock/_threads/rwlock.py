"""The read-write lock, for threads."""

from redlock._core.rwlock import BaseReader, BaseRWLock, BaseWriter
from redlock._threads.lease import Lease
from redlock._threads.mutex import Mutex
from redlock._threads.semaphore import Semaphore


class Reader(BaseReader[Lease], Semaphore):
    """:attr:`RWLock.read`."""


class Writer(BaseWriter[Lease], Mutex):
    """:attr:`RWLock.write`."""


class RWLock(BaseRWLock[Semaphore, Mutex]):
    """A distributed lock for any number of readers, or for one writer. :meth:`Redlock.rwlock` makes it.

    Threads and greenlets can share it. Use ``with lock.read:`` or ``with lock.write:``.
    """

    __module__ = "redlock"

    _reader_class, _writer_class = Reader, Writer
