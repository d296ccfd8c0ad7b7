"""Code shared by the threading and asyncio APIs. Nothing in this package blocks or awaits."""
