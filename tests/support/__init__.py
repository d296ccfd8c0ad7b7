"""Test infrastructure: real servers, network fault injection, scripted servers and certificates, all on loopback."""
