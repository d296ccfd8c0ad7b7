"""Import the modules in `sys.argv` without the names that Windows lacks, and print each one that succeeds."""

import fnmatch
import importlib
import sys

POSIX_MODULES = ["fcntl", "grp", "pty", "pwd", "resource", "syslog", "termios", "tty"]
POSIX_NAMES = {  # glob patterns
    "signal": "SIG* ITIMER_* ?etitimer alarm pause pthread_* sig*",
    "os": "*fork* killpg *pgid *pgrp ?etsid *uid *gid ctermid openpty mkfifo pipe2 uname sysconf sched_* posix_* "
    "POSIX_* waitid wait3 wait4 W[A-Z]* O_NONBLOCK O_NOCTTY O_CLOEXEC O_NOFOLLOW",
    "select": "*poll *POLL* kqueue kevent KQ_* PIPE_BUF",
    "socket": "AF_UNIX MSG_DONTWAIT SO_REUSEPORT",
    "time": "clock_* CLOCK_* tzset",
}
ALSO_ON_WINDOWS = {"signal", "SIG_DFL", "SIG_IGN", "SIGABRT", "SIGFPE", "SIGILL", "SIGINT", "SIGSEGV", "SIGTERM"}


def remove_posix_names():
    for module_name, patterns in POSIX_NAMES.items():
        module = importlib.import_module(module_name)
        matches = {name for pattern in patterns.split() for name in fnmatch.filter(dir(module), pattern)}
        for name in matches - ALSO_ON_WINDOWS:
            delattr(module, name)
    sys.modules.update(dict.fromkeys(POSIX_MODULES))  # importing these now raises an ImportError
    sys.platform = "win32"


# The standard library and other packages have their own code for Windows, so load them while the names exist.
for name in sys.argv[1:]:
    importlib.import_module(name)
for name in sys.argv[1:]:
    del sys.modules[name]

remove_posix_names()
for name in sys.argv[1:]:
    importlib.import_module(name)
    print(name)
