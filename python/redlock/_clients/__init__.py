"""From a connection list to the engine, and the calls of clients that the engine cannot replace."""
