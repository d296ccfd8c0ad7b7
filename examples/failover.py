"""Fail a Sentinel group over without losing writes. First read "Planned failover" in docs/runbook.md."""

import os
import re
import signal
import sys
import time
from contextlib import suppress
from typing import Any, NoReturn
from urllib.parse import urlsplit

from redis import ConnectionError as RedisConnectionError
from redis import Redis, RedisError, ResponseError
from redis.backoff import NoBackoff
from redis.retry import Retry

SERVICE = "main"
DEADLINE = 40  # seconds for the failover; a sentinel that has stalled does nothing for 30
PAUSE = 50  # seconds after which writes resume, even if this script is killed
EXTENSION = 300  # seconds for which an unfinished failover stays paused, so that you can copy the old master

Address = tuple[str, int]

UNFINISHED = """\
UNFINISHED: {problem}
{pause}
Once the pause has ended, acknowledged writes may be lost. Copy the old master, but only if ROLE prints "master":
  {cli} ROLE
  {cli} --rdb old-master.rdb
Then continue with "An unfinished failover" in docs/runbook.md. Whenever you need {seconds} more seconds:
  {cli} CLIENT PAUSE {seconds}000 WRITE
Once the sentinels name a new master, use it in REPLICAOF. Stop unless ROLE prints "master" and the copy succeeds:
  {cli} CLIENT PAUSE 3600000 WRITE
  {cli} ROLE
  {cli} --rdb old-master-final.rdb
  {cli} REPLICAOF NEW_HOST NEW_PORT
  {cli} CLIENT KILL TYPE normal
  {cli} CLIENT UNPAUSE
  {cli} CONFIG REWRITE"""


def connect(host: str, port: int) -> Redis:
    login: dict[str, Any] = {"username": os.getenv("REDIS_USERNAME"), "password": os.getenv("REDIS_PASSWORD")}
    return Redis(host, port, socket_timeout=2, socket_connect_timeout=2, retry=Retry(NoBackoff(), 0), **login)


class Sentinel:
    def __init__(self, url: str) -> None:
        self.client = Redis.from_url(url, socket_timeout=5, decode_responses=True)
        self.label = urlsplit(url).netloc.split("@")[-1]  # without the password

    def master(self) -> Address | None:
        try:
            address: Address | None = self.client.execute_command("SENTINEL GET-MASTER-ADDR-BY-NAME", SERVICE)
        except RedisError as error:
            raise RedisError(f"sentinel {self.label}: {error}") from None
        return address


class Failover:
    def __init__(self, urls: list[str]) -> None:
        """Find the master and its replicas. This changes nothing."""
        self.sentinels = [Sentinel(url) for url in urls]
        addresses = {each.master() for each in self.sentinels}
        address = next(iter(addresses)) if len(addresses) == 1 else None
        if address is None:
            raise RedisError(f"the sentinels must name one master for {SERVICE}, not {addresses}")

        self.address = address
        self.old = connect(*address)
        self.before = self.old.info()
        self.leader = self.sentinels[0].client
        self.known: list[dict[str, Any]] = self.leader.sentinel_slaves(SERVICE)
        self.replicas = [connect(each["ip"], each["port"]) for each in self.known if not each["is_sdown"]]

        self.started = 0.0
        self.paused_offset = 0
        self.is_accepted = False
        self.new: Address | None = None
        self.was_paused = False

    def wait_for_replicas(self) -> int:
        master = self.old.info()
        offset: int = master["master_repl_offset"]

        def has_caught_up(replica: Redis) -> bool:
            info = replica.info()  # an offset means nothing in another replication history
            return bool(
                info["master_replid"] == master["master_replid"] and info.get("slave_repl_offset", -1) >= offset
            )

        limit = time.monotonic() + 2
        while not all(map(has_caught_up, self.replicas)):
            if time.monotonic() > limit:
                raise RedisError("a replica has not caught up")
            time.sleep(0.01)
        return offset

    def start(self) -> None:
        """Pause writes, let the replicas catch up, and request the failover."""
        self.started = time.monotonic()
        self.old.client_pause(PAUSE * 1000, all=False)
        self.paused_offset = self.wait_for_replicas()
        try:
            self.is_accepted = self.leader.execute_command("SENTINEL FAILOVER", SERVICE)
        except RedisError as error:  # after a timeout or INPROG, a failover may be running
            if isinstance(error, ResponseError) and "INPROG" not in str(error):
                raise

    def finish(self) -> Address:
        """Wait for the new master, demote the old one, and return the new one's address."""
        problem = "the sentinels have named no new master"
        while True:
            if time.monotonic() >= self.started + DEADLINE:
                self.give_up(problem)
            time.sleep(0.1)
            try:
                self.new = self.new or self.find_new_master()
                if self.new:
                    if not self.has_all_writes(connect(*self.new)):
                        self.give_up("the new master may lack writes that only the old one has")
                    self.demote(self.new)
                    return self.new
                if self.is_accepted and time.monotonic() > self.started + 5 and self.is_abandoned():
                    self.cancel("the first sentinel has abandoned the failover")
            except RedisError as error:
                problem = str(error)

    def find_new_master(self) -> Address | None:
        for sentinel in self.sentinels:
            with suppress(RedisError):
                named = sentinel.master()
                return named if named != self.address else None
        return None

    def is_abandoned(self) -> bool:
        with suppress(RedisConnectionError):  # a sentinel that has crashed forgets its failover
            state: Any = self.leader.sentinel_master(SERVICE)
            if "failover_in_progress" in state["flags"]:
                return False
        return all(each.info()["master_replid"] == self.before["master_replid"] for each in self.replicas)

    def has_all_writes(self, server: Redis) -> bool:
        info = server.info()
        is_successor = info["master_replid2"] == self.before["master_replid"]
        return bool(is_successor and info["second_repl_offset"] > self.paused_offset)

    def demote(self, new: Address) -> None:
        self.old.replicaof(*new)
        has_restarted = self.old.info()["run_id"] != self.before["run_id"]
        self.was_paused = not has_restarted and time.monotonic() < self.started + PAUSE
        self.old.client_kill_filter(_type="normal")
        self.old.client_unpause()

    def cancel(self, reason: object) -> NoReturn:
        with suppress(RedisError):
            self.old.client_unpause()
        sys.exit(f"Nothing has changed, and writes resume within {PAUSE} seconds: {reason}")

    def give_up(self, problem: str) -> NoReturn:
        """Extend the pause, and print the commands. The sentinels can still choose another master, so name none."""
        end = time.strftime("%H:%M:%S UTC", time.gmtime(time.time() + EXTENSION))
        try:
            self.old.client_pause(EXTENSION * 1000, all=False)
            pause = f"Writes to the old master are paused until {end}, which can cost leases."
        except RedisError as error:
            pause = f"NOT EXTENDED: {error}\nAs soon as the old master responds, run the first CLIENT PAUSE below."
        self.print_skipped_replicas()
        cli = "redis-cli -h {} -p {}".format(*self.address)
        sys.exit(UNFINISHED.format(problem=problem, pause=pause, cli=cli, seconds=EXTENSION))

    def print_skipped_replicas(self) -> None:
        for each in self.known:
            if each["is_sdown"] and each["port"]:  # --rdb leaves port 0
                print(f"SKIPPED: replica {each['ip']}:{each['port']} is down.")


def main() -> None:
    try:
        failover = Failover(re.sub(r",(?=\s|$|\w+://)", " ", os.environ["SENTINEL_URLS"]).split())
        failover.wait_for_replicas()
    except RedisError as error:
        sys.exit(f"Nothing has changed: {error}")

    print("Pausing writes. This script can't be interrupted now, so wait for its result.", flush=True)
    for each in signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP:
        signal.signal(each, signal.SIG_IGN)
    try:
        failover.start()
    except RedisError as error:
        failover.cancel(error)

    host, port = failover.finish()
    failover.print_skipped_replicas()
    try:
        failover.old.config_rewrite()
    except RedisError as error:
        print(f"NOT SAVED: {error}\nBefore you restart the old master, configure it with: replicaof {host} {port}")
    if not failover.was_paused:
        sys.exit("Done, but the pause ended early, so acknowledged writes may have been lost.")
    print(f"Done. The new master is {host}:{port}.")


if __name__ == "__main__":
    main()
