"""The interface for threads and greenlets. :mod:`redlock.aio` has the same files for asyncio."""
