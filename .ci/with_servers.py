"""Start three real servers, and run a command with their addresses in `TEST_MASTERS`, as `HOST:PORT ...`."""

import os
import subprocess
import sys

from support.servers import Server, binaries

servers = [Server(next(iter(binaries()))) for _ in range(3)]
try:
    os.environ["TEST_MASTERS"] = " ".join(f"localhost:{server.port}" for server in servers)
    sys.exit(subprocess.call(sys.argv[1:], timeout=900))
finally:
    for server in servers:
        server.stop()
