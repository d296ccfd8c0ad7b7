"""Follow docs/runbook.md: run examples/failover.py through each kind of failure, and its other commands."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis

from redlock import Redlock
from support.locks import HANG_TIMEOUT, manager, take
from support.overlaps import OverlapError, skip_overlap_after_stall
from support.programs import Program
from support.restarts import cut_off
from support.servers import Server, wait_until
from support.tools import require_program
from support.topology import GOSSIP, SERVICE, Sentinel, SentinelGroup, is_master, replicate

pytestmark = [pytest.mark.check, pytest.mark.timing]  # the script has timeouts of its own

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "runbook.md").read_text()
SCRIPT = (ROOT / "examples" / "failover.py").read_text()

# Lets a test inject a fault when writes are paused, just before or after the script asks for the failover.
BREAKPOINT = """
import redis, sys
execute = redis.Redis.execute_command

def stop_if(is_due):
    if is_due:
        print("breakpoint", flush=True)
        sys.stdin.readline()

def execute_with_breakpoint(client, *words, **options):
    stop_if(words[0] == "SENTINEL FAILOVER" and WHEN == "before")
    reply = execute(client, *words, **options)
    stop_if(words[0] == "SENTINEL FAILOVER" and WHEN == "after")
    return reply

redis.Redis.execute_command = execute_with_breakpoint
"""


class ConfiguredServer(Server):
    """A server with a configuration file."""

    def _command(self):
        binary, *arguments = super()._command()
        (self.directory / "server.conf").touch()
        return [binary, str(self.directory / "server.conf"), *arguments]


class Deployment:
    """A master, its replica, one sentinel, and a client that writes to the old master for as long as that succeeds."""

    def __init__(self, kind, stack):
        self._stack = stack
        self.old, self.new = (
            self._own(ConfiguredServer(kind, "--masterauth", "secret", password="secret")) for _ in "ab"
        )
        replicate(self.old, self.new)
        self.sentinel = self._own(Sentinel(kind, self.old, "another"))
        wait_until(self._has_good_replica, GOSSIP)
        self.acknowledged = 0
        threading.Thread(target=self._write, daemon=True).start()  # it may be paused until its server stops
        wait_until(lambda: self.acknowledged)

    def _own(self, server):
        self._stack.callback(server.stop)
        return server

    def _has_good_replica(self):
        return any(each["master-link-status"] == "ok" for each in self.sentinel.admin.sentinel_slaves(SERVICE))

    def _write(self):
        client = redis.Redis.from_url(self.old.url, socket_timeout=60)
        with client, contextlib.suppress(redis.RedisError):
            while True:
                self.acknowledged = client.incr("writes")
                time.sleep(0.005)

    def run(self, fault=lambda _: None, deadline=8, when="before", pause=50):
        """Run the script, and call ``fault`` with its program at the breakpoint. Return its exit code and output."""
        code = SCRIPT.replace("DEADLINE = 40", f"DEADLINE = {deadline}").replace("PAUSE = 50", f"PAUSE = {pause}")
        with Program(code, prelude=f"WHEN = {when!r}{BREAKPOINT}") as program:
            if program.hear() and program.hear() == "breakpoint":
                fault(program)
                program.say()
            exit_code, out, err = program.finish()
        assert not re.search("Traceback|secret|another", out + err), out + err
        return exit_code, out + err

    def assert_failed_over(self):
        assert (self.old.client().role()[0], self.new.client().role()[0]) == (b"slave", b"master")
        assert int(self.new.client().get("writes")) >= self.acknowledged

    def assert_unchanged(self, result, cause):
        assert (result[0], "Nothing has changed" in result[1], cause in result[1]) == (1, True, True), result
        before = self.acknowledged
        wait_until(lambda: self.acknowledged > before, 2)

    def commands(self, text):
        """Return the commands for the old master that the script has printed, or that the page lists."""
        text = text.replace("NEW_HOST NEW_PORT", self.new_address)
        text = text.replace("OLD_HOST", self.old.host).replace("OLD_PORT", str(self.old.port))
        return re.findall(r"^ +(?:\$ )?(redis-cli -h .*)", text, re.MULTILINE)

    def execute(self, *commands):
        require_program("redis-cli")
        options = {"env": {**os.environ, "REDISCLI_AUTH": "secret"}, "cwd": self.old.directory, "text": True}
        for command in commands:
            reply = subprocess.check_output(shlex.split(command), **options).strip()
            assert re.fullmatch(r"(?s)master\n.*" if command.endswith("ROLE") else r"OK|\d*", reply), command

    def follow(self, output):
        """Run the commands that the script has printed."""
        self.execute(*self.commands(output))
        assert self.writes_in("old-master-final.rdb") >= self.acknowledged

    def writes_in(self, copy):
        """Read a copy with the page's commands."""
        serve, scan, get = (shlex.split(each) for each in re.findall(r"\$ (.* copy\.sock .*)", PAGE))
        serve = [self.old.kind.binary(), *(word.replace("old-master-final.rdb", copy) for word in serve[1:])]

        def read(words):
            return subprocess.run(words, cwd=self.old.directory, capture_output=True, text=True, check=False).stdout

        with subprocess.Popen(serve, cwd=self.old.directory, stdout=subprocess.DEVNULL) as server:
            try:
                wait_until(lambda: read(scan) == "writes\n")
                return int(read([*get[:-1], "writes"]))
            finally:
                server.send_signal(signal.SIGINT)

    def wait_for_promotion(self):
        wait_until(lambda: int(self.sentinel.ask("GET-MASTER-ADDR-BY-NAME", SERVICE)[1]) == self.new.port)

    @property
    def new_address(self):
        return f"{self.new.host} {self.new.port}"


@pytest.fixture
def deployment(kind, monkeypatch):
    with contextlib.ExitStack() as stack:
        made = Deployment(kind, stack)
        monkeypatch.setenv("SENTINEL_URLS", made.sentinel.url)
        monkeypatch.setenv("REDIS_PASSWORD", "secret")
        yield made


def test_busy_lock_survives_failover_with_hung_sentinel_and_no_configuration_file(kind, monkeypatch):
    inside, is_over = threading.Lock(), threading.Event()
    turns = []

    def work():
        with Redlock.from_url(group.url) as dlm:
            while not is_over.is_set():
                with dlm.mutex("r", timeout=15):  # a lost release blocks the lock for 30 seconds
                    if not inside.acquire(blocking=False):
                        raise OverlapError
                    turns.append(None)
                    time.sleep(0.02)
                    inside.release()

    def wait_for_turns():
        goal = len(turns) + 10
        wait_until(lambda: len(turns) >= goal or any(each.done() for each in workers), HANG_TIMEOUT)

    with skip_overlap_after_stall(), contextlib.ExitStack() as stack:
        group = SentinelGroup(kind, "secret", "another", round_trips=(0.005, 0.002))
        stack.callback(group.stop)
        old, new = group.servers
        threads = stack.enter_context(ThreadPoolExecutor())
        stack.callback(is_over.set)
        workers = [threads.submit(work) for _ in range(3)]
        wait_for_turns()

        monkeypatch.setenv("SENTINEL_URLS", " ".join(each.url for each in group.sentinels))
        monkeypatch.setenv("REDIS_PASSWORD", "secret")
        with Program(SCRIPT, prelude="") as script:
            assert script.hear().startswith("Pausing writes")
            group.sentinels[2].freeze()
            code, out, err = script.finish()
        assert code == 0, err
        assert re.fullmatch(rf"NOT SAVED: .*\n.*: replicaof {new.host} {new.port}\nDone.*\n", out)
        assert (old.client().role()[0], new.client().role()[0]) == (b"slave", b"master")

        wait_for_turns()
        is_over.set()
        for worker in workers:
            worker.result()


def test_documented_permissions_suffice_and_old_master_restarts_as_replica(deployment, monkeypatch):
    require_program("redis-cli")
    for_sentinels, for_servers = re.findall(r"^- On the .*: `(.*)`", PAGE, re.MULTILINE)
    deployment.sentinel.admin.execute_command("ACL SETUSER admin on >pass", *for_sentinels.split())
    for server in deployment.old, deployment.new:
        server.admin.execute_command("ACL SETUSER admin on >secret", *for_servers.split())
    monkeypatch.setenv("SENTINEL_URLS", deployment.sentinel.url.replace(":another", "admin:pass"))
    monkeypatch.setenv("REDIS_USERNAME", "admin")

    assert deployment.run() == (0, f"Done. The new master is {deployment.new.host}:{deployment.new.port}.\n")
    redis.Redis.from_url(os.environ["SENTINEL_URLS"], protocol=2).sentinel_master(SERVICE)
    for words in ["ROLE"], ["--rdb", deployment.new.directory / "copy.rdb"]:
        cli = ["redis-cli", "-e", "-u", deployment.new.url.replace(":secret", "admin:secret"), *words]
        subprocess.run(cli, check=True)
    deployment.sentinel.kill()  # so that only the file can make it a replica
    deployment.old.restart()
    deployment.assert_failed_over()


@pytest.mark.parametrize("victim, seconds", [("sentinel", 1.3), ("new", 1.3), ("old", 3)])
def test_failover_outlasts_stall_and_signals(deployment, victim, seconds):
    server = getattr(deployment, victim)

    def stall(program):
        server.freeze()
        threading.Timer(seconds, os.kill, (server.pid, signal.SIGCONT)).start()
        for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
            program.interrupt(number)

    code, output = deployment.run(stall)
    assert code == 0, output
    deployment.assert_failed_over()


def test_failure_before_failover_changes_nothing(deployment, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("REDIS_PASSWORD", "wrong")
        deployment.assert_unchanged(deployment.run(), "password")

    deployment.sentinel.admin.execute_command("ACL SETUSER default -sentinel|failover")
    deployment.assert_unchanged(deployment.run(), "permission")
    deployment.sentinel.admin.execute_command("ACL SETUSER default +@all")

    deployment.new.admin.client_pause(60_000, all=False)  # holds replication back
    deployment.assert_unchanged(deployment.run(), "has not caught up")

    deployment.new.freeze()
    deployment.assert_unchanged(deployment.run(), "Timeout")

    deployment.sentinel.ask("REMOVE", SERVICE)
    deployment.assert_unchanged(deployment.run(), "must name one master")


def test_replica_that_was_master_has_not_caught_up(deployment):
    """An earlier attempt can promote a replica, whose offset then runs ahead."""
    cut_off(deployment.new)
    deployment.new.admin.replicaof("NO", "ONE")
    deployment.new.admin.set("padding", "x" * 10**7)
    deployment.new.admin.replicaof(deployment.old.host, deployment.old.port)
    deployment.assert_unchanged(deployment.run(), "has not caught up")


def test_rejected_failover_leaves_master_writable(kind, spawn, monkeypatch):
    master = spawn()
    with contextlib.ExitStack() as stack:
        sentinel = Sentinel(kind, master, None)
        stack.callback(sentinel.stop)
        monkeypatch.setenv("SENTINEL_URLS", sentinel.url)
        with Program(SCRIPT, prelude="") as script:
            assert re.match(r"Nothing has changed.*NOGOODSLAVE", script.finish()[2])
    assert master.client(socket_timeout=1).set("key", "value")


def test_printed_commands_finish_failover_to_frozen_replica(deployment):
    code, output = deployment.run(lambda _: deployment.new.freeze(), deadline=1)
    assert (code, "UNFINISHED" in output, "writes may be lost" in output) == (1, True, True)
    deployment.new.thaw()
    deployment.wait_for_promotion()
    deployment.follow(output)
    deployment.assert_failed_over()


def freeze_promoted_replica(deployment):
    """Run the script with a short pause, and return its output."""

    def freeze(_):
        deployment.wait_for_promotion()
        deployment.new.freeze()

    code, output = deployment.run(freeze, deadline=3, when="after", pause=7)
    assert (code, "UNFINISHED" in output) == (1, True), output
    assert deployment.commands(output) == deployment.commands(PAGE)
    assert "REPLICAOF NEW_HOST NEW_PORT" in output  # the sentinels can move on from the frozen replica
    return output


def test_early_copy_has_all_writes_if_operator_is_late(deployment):
    started = time.time()
    output = freeze_promoted_replica(deployment)
    ends = (time.strftime("%T", time.gmtime(now + 300)) for now in range(int(started), int(time.time()) + 1))
    assert any(f"paused until {end} UTC" in output for end in ends), output
    with pytest.raises(redis.TimeoutError):  # this outlasts the first pause
        deployment.old.client(socket_timeout=5).incr("writes")

    role, early_copy, *_ = deployment.commands(output)
    deployment.execute(role, early_copy)
    deployment.new.restart()  # from now on, Sentinel may erase the old master
    assert deployment.writes_in("old-master.rdb") == deployment.acknowledged


def test_pause_that_could_not_be_extended_is_reported(deployment):
    code, output = deployment.run(lambda _: deployment.old.kill(), deadline=1, when="after")
    assert (code, "NOT EXTENDED" in output, "paused until" in output) == (1, True, False), output


def test_final_copy_has_writes_that_followed_early_copy(deployment):
    _, early_copy, _, *others = deployment.commands(freeze_promoted_replica(deployment))
    deployment.old.admin.client_unpause()  # as if the extended pause had ended too
    deployment.execute(early_copy)
    in_early_copy = deployment.writes_in("old-master.rdb")
    wait_until(lambda: deployment.acknowledged > in_early_copy + 20)

    deployment.execute(*others[:3])
    deployment.new.restart()
    deployment.execute(*others[3:])
    wait_until(lambda: deployment.old.info("master_link_status") == "up", GOSSIP)
    assert deployment.writes_in("old-master-final.rdb") >= deployment.acknowledged
    assert deployment.writes_in("old-master.rdb") == in_early_copy


def test_replica_that_is_down_is_named_and_counted(deployment, spawn):
    down = spawn("--masterauth", "secret", "--replicaof", deployment.old.host, str(deployment.old.port))
    wait_until(lambda: deployment.old.info("connected_slaves") == 2, GOSSIP)
    deployment.sentinel.restart()  # it would notice the replica only after ten seconds
    wait_until(lambda: len(deployment.sentinel.admin.sentinel_slaves(SERVICE)) == 2, GOSSIP)
    down.kill()
    deployment.sentinel.ask("SET", SERVICE, "down-after-milliseconds", "2000")
    wait_until(lambda: any(each["is_sdown"] for each in deployment.sentinel.admin.sentinel_slaves(SERVICE)))

    code, output = deployment.run()
    assert (code, f"SKIPPED: replica {down.host}:{down.port} is down" in output) == (0, True), output
    down.start()
    wait_until(lambda: deployment.new.info("connected_slaves") == 1, GOSSIP)
    down.admin.replicaof(deployment.new.host, deployment.new.port)
    wait_until(lambda: deployment.new.info("connected_slaves") == 2, GOSSIP)


@pytest.mark.parametrize("urls", ["{good} {bad}", "{good},{bad}", "{bad}, {good},", "{good}\n{bad_in_query}"])
def test_sentinel_with_wrong_password_is_named_without_it(kind, spawn, monkeypatch, urls):
    master = spawn()
    with contextlib.ExitStack() as stack:
        good, bad = sentinels = [Sentinel(kind, master, "with,comma") for _ in "ab"]
        for each in sentinels:
            stack.callback(each.stop)
        address = f"{bad.host}:{bad.port}"
        wrong = {"bad": f"redis://:hunter@2@{address}", "bad_in_query": f"redis://{address}?password=hunter"}
        monkeypatch.setenv("SENTINEL_URLS", urls.format(good=good.url, **wrong))
        with Program(SCRIPT, prelude="") as script:
            errors = script.finish()[2]
    assert re.fullmatch(rf"Nothing has changed: sentinel {address}: .*password.*\n", errors)
    assert "hunter" not in errors


def test_pause_continues_if_request_for_failover_times_out(deployment):
    code, output = deployment.run(lambda _: deployment.sentinel.freeze(), deadline=1)
    assert (code, "UNFINISHED" in output, "writes may be lost" in output) == (1, True, True)
    with pytest.raises(redis.TimeoutError):
        deployment.old.client(socket_timeout=0.2).incr("writes")


def test_printed_commands_finish_denied_demotion(deployment):
    deployment.old.admin.execute_command("ACL SETUSER default -replicaof")
    code, output = deployment.run(deadline=3)
    assert (code, "UNFINISHED" in output, "writes may be lost" in output) == (1, True, True)
    deployment.old.admin.execute_command("ACL SETUSER default +replicaof")
    deployment.follow(output)
    deployment.assert_failed_over()


def test_restart_during_pause_is_reported(deployment):
    def restart(_):
        cut_off(deployment.new)  # after a resync, the result would be UNFINISHED
        deployment.old.admin.save()
        deployment.old.restart()

    code, output = deployment.run(restart)
    assert (code, "writes may have been lost" in output) == (1, True), output
    assert deployment.old.client().role()[0] == b"slave"


def test_new_master_that_restarts_does_not_erase_the_only_copy(deployment):
    def restart(_):
        deployment.wait_for_promotion()
        deployment.new.restart()

    code, output = deployment.run(restart, when="after")
    assert (code, "may lack writes" in output) == (1, True), output
    assert int(deployment.old.client().get("writes")) == deployment.acknowledged
    deployment.follow(output)


@pytest.mark.parametrize("fault", ["kill", "restart"])
def test_pause_ends_if_sentinel_crashes_before_promotion(deployment, fault):
    def crash(_):
        getattr(deployment.sentinel, fault)()
        deployment.new.admin.execute_command("ACL SETUSER default +@all")

    deployment.new.admin.execute_command("ACL SETUSER default -slaveof -replicaof")
    deployment.assert_unchanged(deployment.run(crash, when="after"), "abandoned")


def test_pause_continues_if_sentinel_crashes_after_promotion(deployment):
    def crash(_):
        wait_until(lambda: is_master(deployment.new))
        deployment.sentinel.kill()

    code, output = deployment.run(crash, deadline=6, when="after")
    assert (code, "UNFINISHED" in output) == (1, True), output
    assert int(deployment.new.client().get("writes")) >= deployment.acknowledged


def test_breaking_a_lock_finds_all_of_its_names(masters, monkeypatch):
    require_program("jq")
    servers = masters(1)
    dlm = manager(servers)
    leases = [take(dlm, names, renew=False) for names in (["invoices", "ledger"], "other")]
    monkeypatch.setenv("REDLOCK_URLS", servers[0].url)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)

    def run(start, **words):
        (command,) = re.findall(rf"(?<=\$ ){start}.*|(?<=`){start}[^`]*", PAGE)
        for placeholder, word in {"DIGEST": digest, **words}.items():
            command = command.replace(placeholder, word)
        return subprocess.check_output(command, shell=True, stdin=subprocess.DEVNULL, text=True).split()

    digest = dlm.status("invoices").holders[0].digest
    for name in run("redlock list --json"):
        run("redlock unlock --force", invoices=name)
    assert run("redlock list --json") == []
    assert [lock.name for lock in dlm.locks()] == ["other"]
    assert [lease.owned() for lease in leases] == [False, True]
    leases[1].release()


def test_example_finds_hung_task():
    source = f"""
    import asyncio, runpy

    async def send_invoices():
        say("hung")
        await asyncio.Event().wait()

    async def job():
        await send_invoices()

    async def main():
        runpy.run_path("{ROOT}/examples/print_tasks.py")["print_tasks_on_signal"]()
        task = asyncio.create_task(job())
        await asyncio.to_thread(hear)
        await asyncio.sleep(0.01)

    asyncio.run(main())
    """
    with Program(source) as program:
        assert program.hear() == "hung"
        program.interrupt(signal.SIGUSR2)
        program.say()
        assert re.search(r"job at .*\n  send_invoices at .*:\d+\n", program.finish()[2])


def test_rotation_finds_missed_process_in_time_to_save_its_lease(spawn):
    server = spawn("--user", "leaser", "on", ">OLD", "~*", "+@all")

    def enter(start):
        command = re.findall(rf"`({start}[^`]*)`", PAGE)[0]
        return server.admin.execute_command(*command.split())

    with Redlock.from_url(server.url.replace("//", "//leaser:OLD@")) as missed, missed.mutex("r", ttl=4) as lease:
        enter("ACL SETUSER leaser >NEW")
        server.admin.execute_command("ACL SETUSER leaser <OLD")
        enter("ACL LOG RESET")
        enter("CLIENT KILL USER")
        wait_until(server.admin.acl_log)
        assert [(each["reason"], each["username"]) for each in server.admin.acl_log()] == [("auth", "leaser")]
        enter("ACL SETUSER leaser >OLD")
        assert not lease.lost.wait(4)


def test_rotated_default_password_survives_configuration_rewrite(kind):
    with contextlib.ExitStack() as stack:
        server = ConfiguredServer(kind, password="OLD")
        stack.callback(server.stop)
        (last_step,) = re.findall(r"`(CONFIG SET requirepass[^`]*)`", PAGE)
        for command in "ACL SETUSER default >NEW", "ACL SETUSER default <OLD", last_step, "CONFIG REWRITE":
            server.admin.execute_command(command)
        assert re.findall(r"^requirepass (.*)", (server.directory / "server.conf").read_text(), re.MULTILINE) == [
            '"NEW"'
        ]
