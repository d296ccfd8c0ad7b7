"""The interface for threads and greenlets. :mod:`redlock._asyncio` has the same files for asyncio."""
