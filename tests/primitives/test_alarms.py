"""No wait is silent, and no alarm is false."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from redlock import LockLost, QuorumUnavailable, Redlock
from support.drivers import Own
from support.locks import PROMPT, amanager, await_check, held, manager, nothing_left, occupy, patient, take, warm
from support.loop import free_port
from support.loops import run
from support.programs import Program
from support.proxy import Mode, syn_black_hole
from support.servers import ServerKind, wait_until

pytestmark = pytest.mark.once

# -- waits -------------------------------------------------------------------------------------------------------------


@pytest.fixture(params=["refused", "unknown host", "black hole", "frozen"])
def outage(request, masters):
    """The URL of a server that cannot be reached, and the beginning of the warning about it."""
    if request.param == "refused":
        yield f"redis://127.0.0.1:{(port := free_port())}", f"cannot connect to Redis at 127.0.0.1:{port}/0: "
    elif request.param == "unknown host":
        yield "redis://nowhere.invalid", " Redis at nowhere.invalid:6379/0"
    elif request.param == "black hole":
        with syn_black_hole() as port:
            yield f"redis://127.0.0.1:{port}", f"no answer from Redis at 127.0.0.1:{port}/0"
    else:
        (server,) = masters(1)
        server.freeze()
        yield server.url, f"no answer from Redis at 127.0.0.1:{server.port}/0"


CALLS = {
    "mutex": "Redlock.from_url(url).mutex('invoices').acquire()",
    "other thread": "threading.Thread(target=Redlock.from_url(url).mutex('invoices').acquire).start()",
    "asyncio": "asyncio.run(AsyncRedlock.from_url(url).mutex('invoices').acquire())",
    "lock": "Redlock([url], 10_000).lock('invoices', 30_000)",
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_call_without_a_majority_warns_while_it_waits(outage, call):
    url, cause = outage
    source = f"""
        import asyncio
        from redlock import AsyncRedlock
        logging.getLogger("redlock").addFilter(lambda record: "waiting" in record.msg and say(record.getMessage()))
        url = sys.argv[1]
        {call}
    """
    with Program(source, url, timeout=4) as program:  # the first try alone may take five seconds
        warning = program.hear()
    assert cause in warning
    assert warning.endswith("; still waiting for lock 'invoices'")


def test_a_waiter_warns_once_for_each_outage(face, masters, caplog):
    (server,) = masters(1)
    occupy([server])
    waiter = threading.Thread(target=lambda: take(face([server]), timeout=30).release())
    waiter.start()
    wait_until(lambda: server.admin.llen("r::rlqueue"))
    assert not caplog.records
    server.kill()
    wait_until(lambda: "still waiting for lock 'r'" in caplog.text)
    time.sleep(0.3)  # ten more tries
    server.start()
    waiter.join()
    assert caplog.text.count("still waiting") == 1


@pytest.mark.parametrize("call", ["release", "extend"])
def test_a_holder_warns_while_it_waits_for_its_server(face, masters, caplog, call):
    (server,) = masters(1)
    lease = take(face([server]))
    server.freeze()
    (caller := threading.Thread(target=getattr(lease, call))).start()
    wait_until(lambda: f"Redis at 127.0.0.1:{server.port}/0; still waiting to {call} lock" in caplog.text, timeout=4)
    server.thaw()
    caller.join()
    lease.release()


def test_a_caller_warns_if_it_blocks_the_thread_of_the_holder(servers, caplog):
    async def blocking_wait():
        manager(servers).mutex("r").acquire(timeout=0.01)

    async def task_holds():
        with manager(servers).mutex("r"):
            await asyncio.create_task(blocking_wait())

    async def task_waits():
        await amanager(servers).mutex("r").acquire(timeout=0.01)

    async def callback_waits():
        async with amanager(servers).mutex("r"):
            asyncio.get_running_loop().call_soon(lambda: manager(servers).mutex("r").acquire(timeout=0.01))
            await asyncio.sleep(0)

    asyncio.run(task_holds())
    asyncio.run(callback_waits())
    with manager(servers).mutex("r"):
        asyncio.run(task_waits())
    assert caplog.text.count("holds it itself") == 3


def test_a_dead_minority_is_no_reason_to_warn_of_a_wait(face, servers, caplog):
    occupy(servers)
    servers[0].kill()
    assert not face(servers).mutex("r").acquire(timeout=1)
    assert "still waiting" not in caplog.text


def test_a_wrong_password_ends_a_wait_at_once_but_lock_returns_false(interface, spawn, caplog):
    server = spawn(password="right")
    dlm = interface.manager([f"redis://:wrong@127.0.0.1:{server.port}"])
    with pytest.raises(QuorumUnavailable, match=rf"127.0.0.1:{server.port}/0: it refused the login: WRONGPASS"):
        dlm.mutex("r").acquire()
    assert dlm.lock("r", 1000) is False
    assert "WRONGPASS" in caplog.text


def test_lock_returns_its_true_validity_after_a_slow_log_handler(servers):
    class Slow(logging.Handler):
        def emit(self, record):
            time.sleep(1.2)

    servers[2].kill()
    logging.getLogger("redlock").addHandler(handler := Slow())
    try:
        lock, once = manager(servers).lock("r", 1000), manager(servers[::-1], retry_count=1)
        asked = time.monotonic()
        left = min(server.admin.pttl("r") for server in servers[:2])
        assert 0 < lock.validity <= left + (time.monotonic() - asked) * 1000
        assert once.lock("s", 1000) is False
    finally:
        logging.getLogger("redlock").removeHandler(handler)


# -- a late or repeated answer is no loss ------------------------------------------------------------------------------


@pytest.mark.parametrize("block", [0, 1.3])
@pytest.mark.parametrize("delay", [0.08, 0.4])
def test_a_late_answer_to_the_release_is_no_loss(face, masters, through, block, delay):
    (server,) = masters(1)
    proxy = through(server)
    with face([proxy]).mutex("r") as lease:
        time.sleep(block)
        proxy.delay = delay
        threading.Timer(0.02, setattr, (proxy, "delay", 0)).start()
    assert not lease.lost
    nothing_left([server])


LOCKS = {
    "mutex": lambda dlm: dlm.mutex("r"),
    "two names": lambda dlm: dlm.mutex(["q", "r"]),
    "permit": lambda dlm: dlm.semaphore("r", 1),
    "read": lambda dlm: dlm.rwlock("r").read,
}


@pytest.mark.parametrize("lock", LOCKS)
@pytest.mark.parametrize("then", ["reset", "close"])
def test_a_release_that_is_repeated_after_its_answer_was_lost_is_no_loss(face, masters, through, then, lock):
    (server,) = masters(1)
    proxy = through(server)

    def cut():
        wait_until(lambda: not server.get("r"))
        proxy.mode = Mode.PASS
        getattr(proxy, then)()

    with LOCKS[lock](face([proxy])) as lease:
        proxy.mode = Mode.SWALLOW_REPLIES
        (cutter := threading.Thread(target=cut)).start()
    cutter.join()
    assert not lease.lost
    nothing_left([server])


def lose_next_reply(proxy):
    """Let the next command reach the server, and end its connection in place of the reply. Returns a thread to join."""

    def reset_after(sent):
        wait_until(lambda: proxy.sent > sent)
        time.sleep(0.02)
        proxy.mode = Mode.PASS
        proxy.reset()

    proxy.mode = Mode.SWALLOW_REPLIES
    (cutter := threading.Thread(target=reset_after, args=[proxy.sent])).start()
    return cutter


def test_a_lost_answer_is_no_loss_for_a_user_that_may_write_no_receipt(face, spawn, through):
    server = spawn()
    server.admin.execute_command("ACL", "SETUSER", "default", "resetkeys", "~r")
    proxy = through(server)
    mutex = face([proxy]).mutex("r")
    with mutex:
        pass
    with mutex:
        cutter = lose_next_reply(proxy)
    cutter.join()
    nothing_left([server])


def test_a_lost_answer_is_no_loss_if_the_release_has_waited_for_its_server(masters, through):
    (server,) = masters(1)
    proxy = through(server)

    def come_back_briefly():
        proxy.delay = 0.02
        proxy.accept()
        wait_until(lambda: not server.get("r"))
        proxy.reset()

    with manager([proxy]).mutex("r"):
        proxy.refuse()
        proxy.reset()
        (back := threading.Timer(0.45, come_back_briefly)).start()
    back.join()


@pytest.mark.parametrize("block", [0, 0.3])
@pytest.mark.parametrize("outage", ["restart", "stall"])
def test_an_outage_at_the_end_of_a_block_is_no_loss(face, spawn, caplog, outage, block):
    server = spawn(aof=True)
    with face([SimpleNamespace(url=f"{server.url}?socket_timeout=0.2")]).mutex("r", timeout=PROMPT):
        time.sleep(block)
        server.kill() if outage == "restart" else server.freeze()
        (back := threading.Timer(1, server.start if outage == "restart" else server.thaw)).start()
    back.join()
    assert "still waiting to release lock" in caplog.text
    nothing_left([server])


def test_an_outage_is_no_loss_for_a_client_with_its_own_methods(masters, through):
    proxy = through(*masters(1))
    with Redlock([Own(port=proxy.port, retry=Retry(NoBackoff(), 0))]).mutex("r"):
        time.sleep(0.3)
        proxy.refuse()
        proxy.reset()
        (back := threading.Timer(0.5, proxy.accept)).start()
    back.join()


def test_a_block_that_has_raised_does_not_wait_out_an_outage(face, masters):
    (server,) = masters(1)
    with pytest.raises(KeyError), face([server]).mutex("r") as lease:
        time.sleep(0.3)
        server.kill()
        valid_until = time.monotonic() + lease.remaining
        raise KeyError
    assert time.monotonic() < valid_until
    assert not lease.lost


@pytest.mark.parametrize(
    "error",
    [
        redis.ResponseError("BUSY Redis is busy"),
        redis.ResponseError("Connection refused"),
        redis.exceptions.MasterDownError("down"),
    ],
)
def test_a_passing_error_is_no_loss_for_a_client_with_its_own_methods(masters, error):
    (server,) = masters(1)
    errors = []

    class Busy(Own):
        def execute_command(self, *words, **options):
            if errors:
                raise errors.pop()
            return super().execute_command(*words, **options)

    with Redlock([Busy(port=server.port)]).mutex("r"):
        time.sleep(0.3)
        errors += [error] * 3
    nothing_left([server])


def test_a_release_in_a_finally_does_not_replace_an_interrupt(masters):
    places = masters(1)

    def in_thread(mutex):
        mutex.acquire()
        try:
            time.sleep(0.3)
            places[0].kill()
            raise KeyboardInterrupt
        finally:
            mutex.release()

    async def in_task(mutex):
        await mutex.acquire()
        try:
            await asyncio.sleep(0.3)
            places[0].kill()
            raise asyncio.CancelledError
        finally:
            await mutex.release()

    with pytest.raises(KeyboardInterrupt):
        in_thread(manager(places).mutex("r", ttl=3))
    places[0].start()
    with pytest.raises(asyncio.CancelledError):
        run(in_task(amanager(places).mutex("s", ttl=3)))


def test_a_signal_ends_the_wait_for_a_confirmation(masters):
    (server,) = masters(1)
    source = """
        logging.getLogger("redlock").addFilter(lambda record: "waiting" in record.msg and say("waiting"))
        try:
            with Redlock.from_url(sys.argv[1]).mutex("r", ttl=600) as lease:
                time.sleep(0.3)
                say("holding"), hear()
        except KeyboardInterrupt:
            say("lost" if lease.lost else "interrupted")
    """
    with Program(source, server.url) as program:
        program.hear()
        server.kill()
        program.say()
        assert program.hear() == "waiting"
        program.interrupt()
        assert program.hear() == "interrupted"
        assert program.finish()[0] == 0


def test_a_lock_that_expires_between_its_read_and_its_release_was_held(face, masters, through):
    (server,) = masters(1)
    proxy = through(server)
    with face([patient(proxy)]).mutex("r", ttl=1.5, renew=False) as lease:
        time.sleep(lease.remaining - 0.3)
        proxy.delay = 0.4
    assert not lease.lost


@pytest.mark.parametrize("end", ["timeout", "interrupt", "cancel"])
def test_a_stalled_server_gets_the_release_behind_the_read_although_the_process_ends(masters, end):
    (server,) = masters(1)
    source = """
        import asyncio, contextlib
        from redlock import AsyncRedlock

        async def block():
            async with AsyncRedlock.from_url(sys.argv[1]).mutex("r"):
                await asyncio.sleep(0.3)
                say("holding"), hear()
                asyncio.get_running_loop().call_later(0.1, asyncio.current_task().cancel)

        with contextlib.suppress(KeyboardInterrupt, asyncio.CancelledError):
            if sys.argv[2] == "cancel":
                asyncio.run(block())
            else:
                with contextlib.suppress(KeyError), Redlock.from_url(sys.argv[1]).mutex("r"):
                    time.sleep(0.3)
                    say("holding"), hear()
                    if sys.argv[2] == "timeout":
                        raise KeyError  # otherwise the block waits for its confirmation
    """
    with Program(source, server.url + ("?socket_timeout=0.3" if end == "timeout" else ""), end) as program:
        program.hear()
        server.freeze()
        program.say()
        start = time.monotonic()
        if end == "interrupt":
            time.sleep(0.2)
            program.interrupt()
        assert program.finish()[0] == 0
    assert time.monotonic() - start < 4.5  # without an interruption, a release waits for five seconds
    server.thaw()
    nothing_left([server])


# -- a loss is never silent --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("delay", [0, 0.06])
def test_a_loss_is_found_although_the_idle_connection_is_dead(face, masters, through, delay):
    (server,) = masters(1)
    proxy = through(server)
    proxy.delay = delay
    with pytest.raises(LockLost), face([proxy]).mutex("r"):
        time.sleep(1.1)
        occupy([server])
        proxy.forget()


def test_a_loss_is_found_although_no_connection_may_be_made_beside_the_dead_one(face, masters, through):
    (server,) = masters(1)
    proxy = through(server)
    with pytest.raises(LockLost), face([SimpleNamespace(url=f"{proxy.url}?max_connections=1")]).mutex("r"):
        time.sleep(0.4)
        occupy([server])
        proxy.forget()


@pytest.mark.parametrize("lock", LOCKS)
def test_the_loss_of_a_short_block_is_found_although_the_answer_to_its_release_is_lost(face, masters, through, lock):
    (server,) = masters(1)
    proxy = through(server)
    with pytest.raises(LockLost), LOCKS[lock](face([proxy])):
        server.admin.delete("r")
        cutter = lose_next_reply(proxy)
    cutter.join()


def test_a_server_that_never_answers_again_confirms_no_short_block(face, masters):
    (server,) = masters(1)
    with pytest.raises(LockLost, match="no majority"), face([server]).mutex("r", ttl=1, timeout=PROMPT):
        server.kill()


def test_a_short_inner_block_finds_a_loss(masters):
    (server,) = masters(1)
    mutex = manager([server]).mutex("r", reentrant=True)
    mutex.acquire()
    with pytest.raises(LockLost), mutex:
        server.admin.delete("r")
    with pytest.raises(LockLost):
        mutex.release()


@pytest.mark.parametrize("block", [0, 0.4, 1.1])
def test_a_loss_is_found_although_a_busy_connection_ends_with_the_release(face, masters, through, block):
    (server,) = masters(1)
    proxy = through(server)
    dlm = face([proxy])

    def reset_after(sent):  # as a host does after a reboot
        wait_until(lambda: proxy.sent > sent)
        proxy.reset()

    with pytest.raises(LockLost), dlm.mutex("r"):
        time.sleep(block)
        assert dlm.locked("r")
        occupy([server])
        proxy.forget()
        (rebooted := threading.Thread(target=reset_after, args=[proxy.sent])).start()
    rebooted.join()


@pytest.mark.parametrize("is_extended", [False, True])
def test_a_forced_release_is_noticed_although_the_connection_ends_with_the_release(face, masters, through, is_extended):
    (server,) = masters(1)
    proxy = through(server)
    operator = manager([server])
    warm(operator, [server])

    def reset_after(sent):
        wait_until(lambda: proxy.sent > sent)
        proxy.reset()

    with pytest.raises(LockLost), face([proxy]).mutex("r") as lease:
        (forcing := threading.Thread(target=operator.force_release, args=["r"])).start()
        with contextlib.suppress(LockLost):
            if is_extended:
                time.sleep(0.1)
                lease.extend()
        forcing.join()
        occupy([server])
        proxy.forget()
        (cutter := threading.Thread(target=reset_after, args=[proxy.sent])).start()
    cutter.join()


@pytest.mark.parametrize("block", [0, 0.4])
def test_a_loss_is_found_although_the_server_that_decides_is_late(face, servers, block):
    dlm = face(servers)
    warm(dlm, servers)
    with pytest.raises(LockLost), dlm.mutex("r"):
        wait_until(lambda: all(held(servers)))
        time.sleep(block)
        occupy(servers[1:])
        servers[2].freeze()
        (thaw := threading.Timer(0.8, servers[2].thaw)).start()
    thaw.join()


def test_a_loss_is_found_although_the_server_is_away_when_the_connection_dies(face, masters, through):
    (server,) = masters(1)
    proxy = through(server)
    dlm = face([proxy])
    with pytest.raises(LockLost), dlm.mutex("r"):
        time.sleep(0.4)
        occupy([server])
        proxy.forget()
        proxy.refuse()
        (back := threading.Timer(0.3, proxy.accept)).start()
        start = time.monotonic()
    assert time.monotonic() - start < 4
    back.join()


def test_a_loss_is_found_although_a_new_connection_takes_long(face, masters, through):
    (server,) = masters(1)
    proxy = through(server)
    with pytest.raises(LockLost), face([proxy]).mutex("r"):
        time.sleep(1.1)
        occupy([server])
        proxy.forget()
        proxy.delay = 0.15


@pytest.mark.parametrize("caller", ["thread", "blocked loop"])
def test_a_loss_is_found_although_the_end_of_the_connection_is_behind_an_unread_answer(masters, caller):
    (server,) = masters(1)

    def restart():
        time.sleep(0.05)
        server.admin.client_kill_filter(_type="normal", skipme=True)
        occupy([server])
        time.sleep(0.05)

    def in_thread(mutex):
        for work in (lambda: time.sleep(0.15), restart):  # the second grant asks for the queue, and does not wait
            with mutex:
                work()

    async def in_loop(mutex):
        for work in (lambda: time.sleep(0.15), restart):
            async with mutex:
                work()

    with pytest.raises(LockLost):
        in_thread(manager([server]).mutex("r")) if caller == "thread" else run(in_loop(amanager([server]).mutex("r")))


def test_a_loss_is_found_although_the_driver_sends_the_release_as_well(masters, through):
    (server,) = masters(1)
    proxy = through(server)
    dlm = manager([proxy])
    for pause in (0.22, 0.26, 0.3, 0.34):
        dlm.hooks = [lambda call, pause=pause: time.sleep(pause if call.operation == "release" else 0)]
        with pytest.raises(LockLost), dlm.mutex(pause):
            server.admin.delete(pause)
            proxy.delay = 0.04


def test_a_loss_is_found_although_the_answer_is_read_after_the_validity(face, masters, through):
    (server,) = masters(1)
    proxy = through(server)
    with pytest.raises(LockLost), face([proxy]).mutex("r", ttl=1, renew=False) as lease:
        occupy([server])
        time.sleep(max(0, lease.remaining - 0.3))
        proxy.delay = 0.4


@pytest.mark.parametrize("then", ["ends at once", "ends later", "is extended"])
def test_a_loss_is_found_although_the_name_is_now_of_another_type(face, masters, then):
    (server,) = masters(1)
    with pytest.raises(LockLost), face([server]).mutex("r") as lease:
        server.admin.pipeline().delete("r").hset("r", "redisson", 1).execute()
        if then == "ends later":
            time.sleep(0.3)
        elif then == "is extended":
            with pytest.raises(LockLost, match="another client holds it"):
                lease.extend()
    assert server.admin.type("r") == b"hash"


@pytest.mark.parametrize("block", [0, 0.3])
def test_a_client_that_repeats_a_release_by_itself_raises_no_alarm(masters, block):
    (server,) = masters(1)

    class Repeating(Own):
        def eval(self, *words):
            super().eval(*words)  # as if its answer was lost
            return super().eval(*words)

    with Redlock([Repeating(port=server.port)]).mutex("r"):
        time.sleep(block)
    nothing_left([server])


@pytest.mark.parametrize("block", [0, 0.3])
def test_a_loss_is_found_although_the_release_through_a_client_fails(masters, block):
    (server,) = masters(1)

    class Failing(Own):
        def eval(self, script, *words):
            if script == Redlock.unlock_script:
                raise redis.ConnectionError("reset by peer")
            return super().eval(script, *words)

    with pytest.raises(LockLost), Redlock([Failing(port=server.port)]).mutex("r"):
        occupy([server])
        time.sleep(block)


@pytest.mark.parametrize("read", [None, lambda *_: None, lambda *_: object(), lambda: "other arguments"])
def test_a_client_that_cannot_read_the_lock_raises_no_alarm(masters, caplog, read):
    (server,) = masters(1)

    def run_script(script, *words):
        return read(*words) if read and script != Redlock.unlock_script else server.admin.eval(script, *words)

    with Redlock([SimpleNamespace(set=server.admin.set, get=read, eval=run_script)]).mutex("r"):
        time.sleep(0.3)
    assert not caplog.records


@pytest.mark.parametrize("names", [["lost", "other"], ["other", "lost"]])
def test_the_loss_of_one_name_is_found_although_the_release_of_another_fails(face, masters, names):
    (server,) = masters(1)
    server.admin.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all")
    dlm = face([SimpleNamespace(url=server.url.replace("//", "//app:secret@"))])
    with pytest.raises(LockLost), dlm.mutex(names):
        server.admin.delete("lost")
        server.admin.execute_command("ACL", "SETUSER", "app", "resetkeys", "~lost*")


@pytest.mark.parametrize("late_set", ["arrives", "arrives and is extended", "is still on its way"])
def test_a_forced_release_is_noticed_although_a_set_and_a_delete_are_late(face, servers, through, late_set):
    late, forcing = through(servers[2]), through(servers[1])
    # With the default timeout, the holder would give up on the connection and release what it has sent there.
    holder = face([*servers[:2], patient(late)])
    operator = manager([servers[0], forcing, servers[2]])
    warm(holder, servers)
    warm(operator, servers)
    late.delay_requests = 3 if late_set.startswith("arrives") else 60
    with pytest.raises(LockLost), holder.mutex("r") as lease:
        forcing.delay_requests = 60
        assert operator.force_release("r")
        with manager(servers).mutex("r", timeout=0):
            assert held(servers)[1] == lease.key
        if late_set.startswith("arrives"):
            wait_until(lambda: held(servers)[1:] == [lease.key] * 2)
        if "extended" in late_set:
            lease.extend()


def test_a_forced_release_is_noticed_although_a_set_arrives_late_with_an_earlier_extension(face, servers, through):
    late, forcing = through(servers[2]), through(servers[1])
    holder, operator = face([*servers[:2], late]), manager([servers[0], forcing, servers[2]])
    warm(holder, servers)
    warm(operator, servers)
    late.delay_requests = 0.36  # shorter than the holder's timeout
    with pytest.raises(LockLost), holder.mutex("r") as lease:
        (forced := threading.Thread(target=operator.force_release, args=["r"])).start()
        time.sleep(0.05)
        forcing.delay_requests = 0.8
        lease.extend()
        forced.join()
        late.delay_requests = 0
        time.sleep(0.25)
        holder.locked("another")  # this reads the late answers


@pytest.mark.parametrize("clients", ["replaced", "with their own methods"])
def test_servers_that_forget_one_after_the_other_are_no_loss(servers, clients):
    dlm = manager(servers) if clients == "replaced" else Redlock([Own(port=server.port) for server in servers])
    with dlm.mutex("r") as lease:
        time.sleep(0.3)
        for server in servers:
            server.admin.flushall()
            lease.extend()
            wait_until(lambda server=server: server.admin.exists("r"))
            await_check()


def test_a_silent_server_confirms_nothing_for_one_that_gets_the_lock_late(face, servers, through):
    silent, late = through(servers[1]), through(servers[2])
    late.refuse()
    with pytest.raises(LockLost) as caught, face([servers[0], silent, late]).mutex("r", ttl=3) as lease:
        silent.refuse()
        silent.reset()
        servers[1].admin.delete("r")  # now another client could take the lock on a majority
        time.sleep(0.3)
        late.accept()
        wait_until(lambda: servers[2].get("r"), timeout=PROMPT)
        lease.extend()
        has_ended = True
    assert has_ended
    assert caught.value.reason == "unavailable"


@pytest.mark.parametrize("cut", ["refused", "silent"])
@pytest.mark.parametrize("side", ["write", "read"])
def test_a_holder_that_is_cut_off_cannot_miss_a_forced_release(face, masters, through, side, cut):
    (server,) = masters(1)
    proxy = through(server)
    with (
        pytest.raises(LockLost, match="no majority") as caught,
        getattr(face([proxy]).rwlock("r", ttl=3), side) as lease,
    ):
        if cut == "refused":
            proxy.stop()
        proxy.mode = Mode.SWALLOW
        assert manager([server]).force_release("r")
        take(manager([server])).release()
        valid_until = time.monotonic() + lease.remaining
    assert caught.value.reason == "unavailable"
    assert time.monotonic() >= valid_until


@pytest.mark.parametrize("kind", [ServerKind.VALKEY91], indirect=True)
@pytest.mark.parametrize("setup", ["usual", "full memory", "no scripts", "no right to PEXPIRE"])
def test_a_forced_release_works_on_a_restricted_server(spawn, setup):
    server = spawn(*(("--rename-command", "EVAL", "other") if setup == "no scripts" else ()))
    lease = take(manager([server]), renew=False)
    if setup == "full memory":
        server.admin.config_set("maxmemory", 1)
    elif setup == "no right to PEXPIRE":
        server.admin.execute_command("ACL", "SETUSER", "default", "-pexpire")
    assert manager([server]).force_release("r")
    assert not server.admin.exists("r")
    with pytest.raises(LockLost):
        lease.release()


@pytest.mark.parametrize("renew", [True, False])
def test_an_inner_block_of_a_reentrant_mutex_finds_a_loss(masters, renew):
    places, ended = masters(1), []

    def in_thread(mutex):
        with mutex:
            with mutex:
                manager(places).force_release("r")
            ended.append("the inner block")

    async def in_task(mutex):
        async with mutex:
            async with mutex:
                manager(places).force_release("r")
            ended.append("the inner block")

    with pytest.raises(LockLost):
        in_thread(manager(places).mutex("r", reentrant=True, renew=renew))
    with pytest.raises(LockLost):
        run(in_task(amanager(places).mutex("r", reentrant=True, renew=renew)))
    assert not ended


def test_inner_blocks_do_not_lengthen_a_lease_that_is_not_renewed(masters):
    dlm = manager(masters(1))
    with (mutex := dlm.mutex("r", reentrant=True, renew=False)) as lease:
        start = time.monotonic()
        valid_until = start + lease.remaining
        while time.monotonic() < start + 0.6:
            with mutex:
                pass
        assert start + lease.remaining <= valid_until - 0.6


@pytest.mark.parametrize("renew", [True, False])
def test_an_inner_block_waits_out_an_outage(masters, through, renew):
    proxy = through(*masters(1))
    with (mutex := manager([proxy]).mutex("r", reentrant=True, renew=renew)), mutex:
        time.sleep(0.3)
        proxy.refuse()
        proxy.reset()
        (back := threading.Timer(0.6, proxy.accept)).start()
    back.join()


@pytest.mark.every_kind
@pytest.mark.parametrize("renew", [True, False])
def test_an_inner_block_needs_no_right_to_extend(spawn, renew):
    server, ended = spawn(), []
    server.admin.execute_command("ACL", "SETUSER", "default", "-pexpire")
    with pytest.raises(LockLost), (mutex := manager([server]).mutex("r", reentrant=True, renew=renew)):
        for is_forced in (False, True):
            with mutex:
                manager([server]).force_release("r") if is_forced else time.sleep(0.3)
            ended.append(is_forced)
    assert ended == [False]


def test_another_caller_cannot_waive_the_confirmation_of_a_block(masters, through, caplog):
    (server,) = masters(1)
    proxy = through(server)

    def shut_down():
        wait_until(lambda: "still waiting to release" in caplog.text)
        with contextlib.suppress(SystemExit, LockLost):
            try:
                sys.exit()
            finally:
                lease.release()

    with pytest.raises(LockLost), manager([proxy]).mutex("r") as lease:
        proxy.stop()
        manager([server]).force_release("r")
        (other := threading.Thread(target=shut_down)).start()
    other.join()


def test_a_hold_within_the_handler_of_an_interrupt_needs_its_confirmation(masters, through):
    proxy = through(*masters(1))
    try:
        sys.exit()
    except SystemExit:
        lease = take(manager([proxy]), ttl=2)
        time.sleep(0.3)
        proxy.stop()
        with pytest.raises(LockLost):
            lease.release()


# redlock-py ignores the reply of its script, so callers have scripts whose replies say nothing.
SCRIPTS = {
    "redlock-py's": Redlock.unlock_script,
    "always 1": 'if redis.call("get", KEYS[1]) == ARGV[1] then redis.call("del", KEYS[1]) end return 1',
    "always 0": 'if redis.call("get", KEYS[1]) == ARGV[1] then redis.call("del", KEYS[1]) end return 0',
    "no reply": 'if redis.call("get", KEYS[1]) == ARGV[1] then redis.call("del", KEYS[1]) end',
}


def own_code(server, *overrides, script="redlock-py's"):
    """Return a manager whose client is called. The client's `get` reads a replica that never learns of a change."""
    admin, stale = server.admin, {}

    def set_(name, key, **options):
        return admin.set(name, key, **options) and stale.update({name: key}) is None

    def run_script(*arguments):
        admin.eval(*arguments)

    dlm = Redlock([SimpleNamespace(set=set_, get=stale.get, eval=run_script if "eval" in overrides else admin.eval)])
    dlm.unlock_script = SCRIPTS[script]
    if "lock" in overrides:
        dlm.lock_instance = lambda *arguments: Redlock.lock_instance(dlm, *arguments)
    if "unlock by super" in overrides:
        dlm.unlock_instance = lambda *arguments: Redlock.unlock_instance(dlm, *arguments)
    if "unlock" in overrides:
        dlm.unlock_instance = lambda _, name, key: run_script(dlm.unlock_script, 1, name, key)
    return dlm


@pytest.mark.parametrize("key", [None, "another client"])
@pytest.mark.parametrize(
    "overrides, script",
    [
        ([], "redlock-py's"),
        ([], "always 1"),
        ([], "no reply"),
        (["unlock"], "redlock-py's"),
        (["unlock by super"], "always 1"),
        (["lock", "unlock by super"], "redlock-py's"),
    ],
)
def test_a_release_through_the_callers_code_does_not_hide_a_loss(masters, overrides, script, key):
    (server,) = masters(1)
    mutex = own_code(server, *overrides, script=script).mutex("r", renew=False)
    with mutex:
        time.sleep(0.3)
    with pytest.raises(LockLost, match="no longer have it"), mutex:
        manager([server]).force_release("r")
        if key:
            server.admin.set("r", key, px=60_000)


@pytest.mark.parametrize(
    "overrides, script", [(["eval"], "redlock-py's"), (["lock", "unlock"], "redlock-py's"), (["lock"], "always 1")]
)
def test_a_release_that_says_nothing_does_not_confirm_a_block(masters, caplog, overrides, script):
    (server,) = masters(1)
    dlm = own_code(server, *overrides, script=script)
    with pytest.raises(LockLost, match="no majority"), dlm.mutex("r", renew=False):
        manager([server]).force_release("r")
    assert "eval must return the script's reply" in caplog.text
    caplog.clear()
    dlm.unlock(dlm.lock("r", 10_000))  # redlock-py's own call asks for no reply
    assert not caplog.text
    assert not server.admin.exists("r")


@pytest.mark.parametrize("promise", [Future, lambda: redis.Redis().pipeline(), lambda: b"QUEUED"])
def test_a_reply_that_only_promises_a_release_does_not_confirm_a_block(masters, promise):
    (server,) = masters(1)
    dlm = Redlock([SimpleNamespace(set=server.admin.set, eval=lambda *_: promise())])
    with pytest.raises(LockLost), dlm.mutex("r", renew=False):
        manager([server]).force_release("r")


def test_a_double_that_takes_each_script_for_a_release_raises_no_alarm(caplog):
    keys = {}
    double = SimpleNamespace(
        set=lambda name, key, **_: keys.setdefault(name, key) == key,
        get=keys.get,
        eval=lambda _, __, name, *___: int(bool(keys.pop(name, None))),
    )
    with Redlock([double]).mutex("r"):
        time.sleep(0.3)
    assert not keys
    assert "lost" not in caplog.text


def test_a_short_block_with_a_callers_script_does_not_wait_for_a_hung_server(servers):
    def ends_at_once():
        dlm = manager(servers)
        dlm.unlock_script = SCRIPTS["no reply"]
        warm(dlm, servers)
        with dlm.mutex("r") as lease:
            wait_until(lambda: held(servers) == [lease.key] * 3)
            lease.extend()  # this reads the last answer to the grant, so that the two other servers can confirm it
            servers[0].freeze()
            start = time.monotonic()
        took = time.monotonic() - start
        servers[0].thaw()
        return took < 0.4  # the engine gives a server half a second

    assert any(ends_at_once() for _ in range(3)), "a busy machine may delay one of them, but not all"


@pytest.mark.parametrize("script", SCRIPTS)
def test_a_callers_script_neither_hides_nor_invents_the_loss_of_a_short_block(servers, script):
    dlm = manager(servers)
    dlm.unlock_script = SCRIPTS[script]
    with dlm.mutex("healthy"):
        pass
    with pytest.raises(LockLost), dlm.mutex("r"):
        occupy(servers)


@pytest.mark.parametrize("block", [0, 0.3])
@pytest.mark.parametrize("script", ["always 1", "no reply"])
def test_the_reply_of_a_callers_script_does_not_confirm_a_block(masters, script, block):
    """The read before the release is refused, and the script does not say whether it has found the lock."""
    (server,) = masters(1)
    server.admin.acl_setuser("default", enabled=True, commands=["-get"])
    dlm = manager([server])
    dlm.unlock_script = SCRIPTS[script].replace('"get", KEYS[1]', '"getrange", KEYS[1], 0, -1')
    with pytest.raises(LockLost), dlm.mutex("r", renew=False):
        server.admin.delete("r")
        time.sleep(block)


def test_a_binary_key_is_no_loss_for_a_client_that_decodes_replies(masters):
    (server,) = masters(1)
    dlm = Redlock([Own(port=server.port, decode_responses=True)])
    dlm.get_unique_id = lambda: b"\xff" * 16
    assert dlm.extend(dlm.lock("r", 10_000), 10_000)
    dlm.servers[0].close()


def test_an_inner_release_of_a_reentrant_mutex_finds_a_loss(masters):
    places = masters(1)

    async def in_task(mutex):
        for _ in range(3):
            await mutex.acquire()
        await asyncio.sleep(0.3)
        await mutex.release()
        manager(places).force_release("r")
        for _ in range(2):
            with pytest.raises(LockLost):
                await mutex.release()

    mutex = manager(places).mutex("r", reentrant=True)
    for _ in range(3):
        mutex.acquire()
    time.sleep(0.3)
    mutex.release()
    manager(places).force_release("r")
    for _ in range(2):
        with pytest.raises(LockLost):
            mutex.release()
    run(in_task(amanager(places).mutex("r", reentrant=True)))


def test_a_loss_that_an_inner_release_finds_ends_the_outer_block(masters):
    places, ended = masters(1), []

    async def main(mutex):
        with pytest.raises(LockLost):
            async with mutex:
                await mutex.acquire()
                manager(places).force_release("r")
                await mutex.release()
                ended.append("the inner release")
        assert not mutex.locked()
        async with mutex:  # no cancellation is left over
            ended.append("the next block")

    run(main(amanager(places).mutex("r", reentrant=True)))
    assert ended == ["the next block"]


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("outer", ["release", "block"])
def test_an_inner_release_that_the_outer_one_overtakes_has_its_result(masters, outer, is_lost):
    places = masters(1)

    async def main(mutex):
        with pytest.raises(LockLost) if is_lost else contextlib.nullcontext():
            async with contextlib.AsyncExitStack() as stack:
                if outer == "block":
                    await stack.enter_async_context(mutex)
                else:
                    await mutex.acquire()
                    stack.push_async_callback(mutex.release)
                await mutex.acquire()
                if is_lost:
                    manager(places).force_release("r")
                inner = mutex.release()
        with pytest.raises(LockLost) if is_lost else contextlib.nullcontext():
            await inner

    run(main(amanager(places).mutex("r", reentrant=True)))


def test_an_inner_release_is_not_confirmed_by_the_release_of_another_thread(masters, through):
    (server,) = masters(1)
    proxy = through(server)
    dlm = manager([proxy])
    mutex = dlm.mutex("r", reentrant=True)
    mutex.acquire()
    mutex.acquire()
    proxy.refuse()
    proxy.reset()
    manager([server]).force_release("r")

    def release_meanwhile(lease):
        wait_until(lambda: dlm.stats().servers[0].failure)
        with contextlib.suppress(LockLost):
            lease.release()

    (other := threading.Thread(target=release_meanwhile, args=[mutex.lease])).start()
    with pytest.raises(LockLost):
        mutex.release()
    proxy.accept()
    other.join()


def test_a_lock_that_only_an_override_can_find_cannot_be_reentrant(servers):
    dlm = type("Own", (Redlock,), {"lock_instance": lambda *_: True})([server.url for server in servers])
    with pytest.raises(NotImplementedError, match="cannot make a mutex reentrant: lock_instance of Own is overridden"):
        dlm.mutex("r", reentrant=True, renew=False)


def test_others_need_not_wait_while_a_block_waits_for_a_dead_server(servers):
    servers[2].admin.set("r", "another client", px=60_000)
    lease = take(manager(servers))
    servers[0].kill()
    time.sleep(0.3)
    servers[2].admin.delete("r")
    wait_until(lambda: servers[2].get("r") == lease.key, timeout=PROMPT)
    with ThreadPoolExecutor(1) as pool:
        release = pool.submit(lease.release)
        take(manager(servers), timeout=PROMPT).release()
        assert not release.done()
        servers[0].start()
        assert isinstance(release.exception(), LockLost)


@pytest.mark.parametrize("delay", [0, 0.002])
@pytest.mark.parametrize("block", [0, 0.4])
def test_one_server_that_forgets_is_no_loss_although_another_voted_late(face, servers, through, delay, block):
    slow = through(servers[2])
    dlm = face([*servers[:2], slow])
    warm(dlm, servers)
    slow.delay = delay
    with dlm.mutex("r") as lease:
        servers[0].admin.flushall()
        time.sleep(block)
    assert not lease.lost


# Frees the name and replies 1, unless a lease of this library has it.
TAKE_AND_RELEASE = """
    if string.find(redis.call('get', KEYS[1]) or '', 'redlock/') then return 0 end
    redis.call('del', KEYS[1])
    return 1
"""


@pytest.mark.parametrize("side", ["write", "read"])
@pytest.mark.parametrize("late_key", ["vote", "backfill"])
def test_a_key_that_arrives_after_another_holder_has_come_and_gone_hides_no_loss(
    face, servers, through, side, late_key
):
    slow = through(servers[2])
    dlm = face([*servers[:2], patient(slow)])
    warm(dlm, servers)
    if late_key == "vote":
        slow.delay_requests = 0.15
    else:
        occupy(servers[2:])
        slow.delay_requests = 0.03
    has_overlapped = is_reported = False
    try:
        with getattr(dlm.rwlock("r"), side):
            servers[0].admin.flushall()
            # Another client has the third server now, so the first one gives it a majority.
            has_overlapped = servers[2].admin.eval(TAKE_AND_RELEASE, 1, "r")
            time.sleep(0.3)
    except LockLost:
        is_reported = True
    assert is_reported or not has_overlapped


def test_a_very_late_vote_counts_after_it_was_checked(face, servers, through):
    slow = through(servers[2])
    dlm = face([*servers[:2], slow])
    warm(dlm, servers)
    slow.delay = 0.3
    servers[0].admin.config_resetstat()
    with dlm.mutex("r") as lease:
        wait_until(lambda: "cmdstat_get" in servers[0].admin.info("commandstats"), what="the check")
        time.sleep(0.1)
        servers[0].admin.flushall()
    assert not lease.lost
