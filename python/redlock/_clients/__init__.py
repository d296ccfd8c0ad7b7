"""Turns a connection list into an engine, and calls the clients that the engine cannot replace."""
