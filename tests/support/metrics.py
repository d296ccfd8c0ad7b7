"""Reads the Prometheus metrics of other processes."""

from pathlib import Path

from prometheus_client.multiprocess import MultiProcessCollector


def read_sample(directory: Path, name: str, **labels: str) -> float | None:
    """Return a `redlock_` series over all processes whose PROMETHEUS_MULTIPROC_DIR is ``directory``."""
    metrics = MultiProcessCollector(None, str(directory)).collect()  # type: ignore[no-untyped-call]
    samples = (sample for metric in metrics for sample in metric.samples)
    return next((each.value for each in samples if (each.name, each.labels) == (f"redlock_{name}", labels)), None)
