"""`redlock completion`: each generated script works in its shell."""

from __future__ import annotations

import os
import pty
import select
import shlex
import subprocess
import sys

import pytest

from support.tools import require_program

LINES = {
    "redlock st": "redlock status ",
    "redlock --quiet lock --retry-c": "redlock --quiet lock --retry-count ",
    "redlock run r --max": "redlock run r --max-hold ",
    "redlock status --pre": "redlock status --prefix ",
    "redlock unlock --force r --ho": "redlock unlock --force r --holder ",
    "redlock completion f": "redlock completion fish ",
    "redlock --urls-file _redl": "redlock --urls-file _redlock",
    "redlock run r --wait 1h -- whoa": "redlock run r --wait 1h -- whoami ",
    "redlock --urls-file my-": r"redlock --urls-file my-\ \$\(file\) ",
    "redlock run r -- cat my-": r"redlock run r -- cat my-\ \$\(file\) ",
    r"redlock run r -- cat my-\ ": r"redlock run r -- cat my-\ \$\(file\) ",
}


@pytest.fixture
def script(request, tmp_path, run):
    """A file with the completion script of a shell. That shell must be installed."""
    shell = request.param
    require_program(shell)
    if shell == "bash" and subprocess.run([shell, "-c", "((BASH_VERSINFO >= 4))"], check=False).returncode:
        pytest.skip("shtab needs bash 4")
    code, out, err = run("completion", shell)
    assert (code, err) == (0, "")
    path = tmp_path / "_redlock"
    path.write_text(out)
    (tmp_path / "my- $(file)").touch()
    return path


def read_until(terminal, text):
    seen = b""
    while text.encode() not in seen:
        assert select.select([terminal], [], [], 30)[0], f"expected {text!r} after {seen!r}"
        seen += os.read(terminal, 4096)


@pytest.mark.parametrize(
    "script, shell, setup",
    [
        ("bash", ["bash", "--norc", "-i"], "source ./_redlock"),
        pytest.param(
            "zsh",
            ["zsh", "-f", "-i"],
            "fpath=($PWD $fpath); autoload -Uz compinit; compinit -u -D",
            marks=pytest.mark.check,
        ),
    ],
    ids=["bash", "zsh"],
    indirect=["script"],
)
def test_tab_completes_in_bash_and_zsh(script, shell, setup):
    pid, terminal = pty.fork()
    if pid == 0:
        os.chdir(script.parent)
        os.execvpe(shell[0], shell, {"PATH": os.environ["PATH"], "HOME": str(script.parent), "TERM": "dumb"})
    try:
        os.write(terminal, f"{setup}; PS1='rea''dy> '\n".encode())
        read_until(terminal, "ready> ")
        for line, completed in LINES.items():
            os.write(terminal, f"{line}\t".encode())
            read_until(terminal, completed)
            os.write(terminal, b"\x15")  # Ctrl-U clears the line
    finally:
        os.close(terminal)
        os.waitpid(pid, 0)


@pytest.mark.check
@pytest.mark.parametrize("script", ["fish"], indirect=True)
def test_fish_completes(script):
    for line, completed in LINES.items():
        words = ["fish", "--no-config", "-c", f"source {script}; complete -C '{line}'"]
        done = subprocess.run(words, cwd=script.parent, capture_output=True, text=True, check=True)
        found = [each.split("\t")[0] for each in done.stdout.splitlines()]
        assert shlex.split(completed)[-1] in found
        assert done.stderr == ""


@pytest.mark.slow
def test_missing_shtab_prints_install_hint():
    code = "import sys; sys.modules['shtab'] = None; from redlock.cli import main; main(['completion', 'zsh'])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == "error: completion requires shtab: pip install 'redlock-rs[completion]'\n"
