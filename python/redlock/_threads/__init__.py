"""The API for threads and greenlets. :mod:`redlock._asyncio` mirrors this package for asyncio."""
