"""Measure what the tuned constants of the engine do, and write the table of `docs/constants.md`.

`target/constants` gets a copy of the package that reads the constants from the environment. The same worlds are then
simulated with a quarter of each constant, and with four times as much.
"""

from __future__ import annotations

import json
import os
import re
import subprocess

from plant import ROOT, write_copy

COPY = ROOT / "target" / "constants"
PAGE = ROOT / "docs" / "constants.md"
FACTOR = 4
WORLDS = {"FIRST_SEED": "1797840700652219610", "SEEDS": "3000", "FAILURES": "3000"}
TUNED = {
    "backoff": "JITTER_ALONE_MICROS JITTER_CONTENDED_MICROS ONE_AT_ONCE_IN MAX_DOUBLINGS",
    "lease": "RENEWAL_PART RETRY_PART MAX_PAUSE NOTICE_PART MIN_NOTICE",
    "engine/contention": "CONTENTION_MEMORY",
    "engine/masters": "MAX_SPLITS",
    "engine/owed": "READ_INTERVAL",
    "engine/queue": "TICKET_TTL_MS LIST_TTL_MS REFRESH_INTERVAL DELAY_ROUND_TRIPS MIN_DELAY MAX_DELAY",
    "engine/release": "NEAR_FACTOR CONFIRMED_CHECK_INTERVAL SENT_CHECK_INTERVAL SEND_TIMEOUT",
    "engine/settle": "ANSWER_TIMEOUT SWEEP_INTERVAL CHECK_DELAY FIRST_PAUSE MAX_PAUSE",
    "engine/waiting": "NOTIFICATION_TIMEOUT MAX_JOINS MIN_RETRY_DELAY PAUSE_ROUND_TRIPS",
    "master/connection": "IDLE_THRESHOLD MIN_GRACE GRACE_ROUND_TRIPS",
    "master/health": "FIRST_BACKOFF MAX_BACKOFF QUEUE_RETRY_DELAY",
}
# A constant of the copy. It is a function, so that other files can still import it.
VARIABLE = """fn {name}() -> {kind} {{
    static VALUE: std::sync::LazyLock<{kind}> = std::sync::LazyLock::new(|| {{
        let value: {kind} = {value};
        match std::env::var("CHANGE").as_deref() {{
            Ok("less {file} {name}") => {less},
            Ok("more {file} {name}") => value * {factor},
            _ => value,
        }}
    }});
    *VALUE
}}"""


def build() -> str:
    """Build the simulation of the copy. Return the path of its program."""
    files = {}
    for file, names in TUNED.items():
        source = (ROOT / f"src/{file}.rs").read_text().replace("const fn ", "fn ")
        for name in {name for each in TUNED.values() for name in each.split()}:
            source = re.sub(rf"^use [^;]*;|const {name}:|(\b{name}\b)", _called, source, flags=re.MULTILINE)
        for name in names.split():
            ((whole, kind, value),) = re.findall(rf"(const {name}: (\w+) = (.*);)", source)
            less = f"value / {FACTOR}" if kind == "Duration" else f"value.div_ceil({FACTOR})"
            variable = VARIABLE.format(name=name, kind=kind, value=value, file=file, less=less, factor=FACTOR)
            source = source.replace(whole, variable)
        files[f"src/{file}.rs"] = source
    files["src/lib.rs"] = f"#![allow(warnings)]{(ROOT / 'src/lib.rs').read_text()}"
    write_copy(COPY, files)
    command = ["cargo", "test", "--locked", "--quiet", "--profile=soak", "--test=simulation", "--no-run"]
    messages = subprocess.check_output([*command, "--message-format=json-render-diagnostics"], cwd=COPY, text=True)
    return next(filter(None, (json.loads(line).get("executable") for line in messages.splitlines())))


def _called(use: re.Match[str]) -> str:
    return f"{use[1]}()" if use[1] else use[0]


def simulate(program: str, change: str) -> tuple[dict[str, float], list[str]]:
    """Return the measures of all worlds together, and how often each rule was broken."""
    command, environment = [program, "no_world_breaks_a_rule", "--nocapture"], os.environ | WORLDS | {"CHANGE": change}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    found = re.search(r"(\d+) locks granted.* (\d+) losses, (\d+) commands, (\d+) ms of waiting", done.stdout)
    if not found:
        raise SystemExit(f"{change}: the simulation did not finish:\n{done.stdout}{done.stderr}")
    grants, losses, commands, waited = map(int, found.groups())
    broken = [f"{rule} {count}" for rule, count in re.findall(r"^(\w+): (\d+)$", done.stderr, re.MULTILINE)]
    return {"grants": grants, "losses": losses, "commands": commands / grants, "wait": waited / grants}, broken


def main() -> None:
    """Print the table while it is measured, and write it into the page."""
    program = build()
    usual, failures = simulate(program, "")
    if failures:
        raise SystemExit(f"rules are broken without a change: {failures}")

    def effect(change: str) -> str:
        measures, broken = simulate(program, change)
        if measures == usual and not broken:
            return "none"
        changes = {name: value / usual[name] - 1 for name, value in measures.items()}
        return ", ".join([f"{name} {by:+.0%}" for name, by in changes.items() if abs(by) >= 0.02] + broken) or "small"

    rows = [f"| file | constant | divided by {FACTOR} | multiplied by {FACTOR} |", "|---|---|---|---|"]
    for file, names in TUNED.items():
        for name in names.split():
            rows.append(f"| {file} | `{name}` | {effect(f'less {file} {name}')} | {effect(f'more {file} {name}')} |")
            print(rows[-1], flush=True)
    table = "\n".join(rows)
    PAGE.write_text(re.sub(r"(?s)(?<=constants: begin -->\n).*(?=<!-- constants: end)", f"{table}\n", PAGE.read_text()))


if __name__ == "__main__":
    main()
