"""Real packet loss between a client and a server, using Linux network namespaces. Does not need root.

A proxy delivers whatever was written before a close. Only a kernel retransmits, backs off and resets a closed socket.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .programs import Program
from .servers import Server, ServerKind, wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

    import redis

CLIENT, SERVER = "10.0.1.2", "10.0.2.2"
_GATEWAYS = {CLIENT: "10.0.1.1", SERVER: "10.0.2.1"}
_SEARCH_PATH = f"{os.defpath}:/usr/sbin:/sbin"  # a user's PATH often lacks `ip`


def why_unavailable() -> str | None:
    """Return the reason why this machine cannot create the network, or ``None`` if it can."""
    probe = "unshare --map-root-user --net ip link add type veth && nsenter --version"
    status, output = subprocess.getstatusoutput(f"PATH=$PATH:{_SEARCH_PATH}; {probe}")
    return output if status else None


class _Namespace:
    """A network namespace, held open by a `cat` process that exits on `close` or with the test process.

    Attributes:
        pid: the ID of that process, which also identifies the namespace.
        enter: the prefix for a command that runs in the namespace.
    """

    def __init__(self, *unshare: str) -> None:
        self._process = subprocess.Popen(
            [*unshare, "sh", "-c", "echo; exec cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._process.stdout is not None
        self._process.stdout.readline()  # the namespace exists now
        self.pid = self._process.pid
        self.enter = ["nsenter", f"--target={self.pid}", "--user", "--net", "--preserve-credentials"]

    def run(self, script: str) -> None:
        subprocess.run([*self.enter, "sh", "-ec", f"PATH=$PATH:{_SEARCH_PATH}; {script}"], check=True)

    def close(self) -> None:
        self._process.communicate()


class _RemoteServer(Server):
    """A server in another network namespace, which the test itself reaches through the Unix socket."""

    def __init__(self, kind: ServerKind, namespace: _Namespace) -> None:
        self._namespace = namespace
        super().__init__(kind, "--bind", SERVER, "--protected-mode", "no")

    def _command(self) -> list[str]:
        return [*self._namespace.enter, *super()._command()]

    def _responds(self) -> bool:
        return self.socket_path.exists()

    def client(self, **options: Any) -> redis.Redis:
        return super().client(unix_socket_path=str(self.socket_path), **options)

    @property
    def url(self) -> str:
        return f"redis://{SERVER}:{self.port}"


class Network:
    """A client host and a server, joined by a router that can drop packets.

    Args:
        kind: the kind of server.
        cleanup: stops the server and removes the namespaces when it is closed.
    """

    def __init__(self, kind: ServerKind, cleanup: contextlib.ExitStack) -> None:
        self._router = _Namespace("unshare", "--map-root-user", "--net")
        cleanup.callback(self._router.close)
        # With reverse path filtering, a route that drops the packets to a host would also drop those from that host.
        self._router.run("cd /proc/sys/net/ipv4; echo 1 >ip_forward; echo 0 | tee conf/*/rp_filter >/dev/null")
        self._client = self._add_host(CLIENT, cleanup)
        self.server: Server = _RemoteServer(kind, self._add_host(SERVER, cleanup))
        cleanup.callback(self.server.stop)

    def _add_host(self, address: str, cleanup: contextlib.ExitStack) -> _Namespace:
        host = _Namespace(*self._router.enter, "unshare", "--net")
        cleanup.callback(host.close)
        gateway, link = _GATEWAYS[address], f"to{host.pid}"
        self._router.run(f"ip link add {link} type veth peer name eth0 netns {host.pid}")
        self._router.run(f"ip address add {gateway}/24 dev {link}; ip link set {link} up")
        host.run(f"ip address add {address}/24 dev eth0; ip link set eth0 up")
        # If both ends retransmitted on the same schedule, chance would decide whose packet arrives first.
        options = "rto_min 60s" if address == SERVER else ""
        host.run(f"ip route add default via {gateway} {options}")
        return host

    def program(self, source: str, *arguments: str) -> Program:
        """Start a program on the client host. Its first argument is the server's URL."""
        return Program(source, self.server.url, *arguments, wrapper=self._client.enter)

    @contextlib.contextmanager
    def dropping_packets_to(self, *addresses: str) -> Iterator[None]:
        """Silently drop all packets to `SERVER` (requests), to `CLIENT` (replies), or to both."""
        for address in addresses:
            self._router.run(f"ip route add blackhole {address}")
        yield
        for address in addresses:
            self._router.run(f"ip route del blackhole {address}")

    def wait_for_retransmissions(self) -> None:
        """Wait until the client's kernel has delivered or discarded everything that was written to its sockets."""

        def has_unacknowledged_data() -> bool:
            _header, *sockets = Path(f"/proc/{self._client.pid}/net/tcp").read_text().splitlines()
            send_queues = (socket.split()[4].partition(":")[0] for socket in sockets)
            return any(int(length, 16) for length in send_queues)

        wait_until(lambda: not has_unacknowledged_data(), 30, "the end of all retransmissions")
