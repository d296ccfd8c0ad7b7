"""Print each worker's oldest holds, from Prometheus's multiprocess directory: python print_holds.py DIR."""

import sys
from pathlib import Path

from prometheus_client.multiprocess import MultiProcessCollector

directory = Path(sys.argv[1])
if not any(directory.glob("*.db")):
    sys.exit(f"{directory} has no metrics; pass the workers' PROMETHEUS_MULTIPROC_DIR")

for file in sorted(directory.glob("gauge_livemax_*.db")):
    pid = file.stem.removeprefix("gauge_livemax_")
    for metric in MultiProcessCollector.merge([str(file)]):
        for sample in metric.samples:
            if sample.name == "redlock_oldest_hold_seconds" and sample.value:
                print(f"PID {pid}: group {sample.labels['group']!r}, age {sample.value:.1f} s")
