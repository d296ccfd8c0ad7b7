"""What the interfaces for threads and for asyncio have in common. Nothing here waits."""
