"""Call `print_tasks_on_signal()` in the event loop at startup. `kill -USR2 PID` then shows where each task waits."""

import asyncio
import signal
import sys


def print_tasks():
    for task in asyncio.all_tasks():
        print(task.get_name(), file=sys.stderr)
        step: object = task.get_coro()
        while frame := getattr(step, "cr_frame", None):
            print(f"  {frame.f_code.co_name} at {frame.f_code.co_filename}:{frame.f_lineno}", file=sys.stderr)
            step = getattr(step, "cr_await", None)


def print_tasks_on_signal():
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, print_tasks)
