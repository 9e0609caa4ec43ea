"""Workloads of `proxy.py`: time-sliced pgbench runs and idle connections."""

import signal
import subprocess
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

import psycopg
from pgbench import Pgbench
from poolers import Pooler, PoolerEnvironment
from results import BenchCase, BenchSample, parse_pgbench_log, percentile

from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER, LOOPBACK

SCRIPTS = {"select-only": ("-S",), "tpcb": (), "insert": ("-f", str(Path(__file__).resolve().with_name("insert.sql")))}
"""The pgbench options that select each script."""
INTERLEAVED_SCRIPTS = ("select-only", "insert")
"""Scripts that hold no locks between statements, so that pgbench can be suspended at any point."""
WARM_UP_S = 1.0
"""Load before the measurement, in which new backends fill their caches."""
SLICE_S = 0.25
"""Time that one pooler is under load before the next one takes over."""
_DRAIN_S = 0.02
_POLL_INTERVAL_S = 0.05
_START_TIMEOUT_S = 120.0
_MAX_DURATION_S = 24 * 3600  # pgbench is terminated long before this
_LOG_PREFIX = "latency"
_STDERR_FILE = "stderr"
_WARM_CONNECTIONS = 50


class PgbenchLoad:
    """Runner of pgbench workloads against one cluster."""

    def __init__(self, pooler_env: PoolerEnvironment, seconds: int) -> None:
        self._pooler_env = pooler_env
        self._seconds = seconds
        self._pgbench = Pgbench(pooler_env.cluster, pooler_env.scratch)

    def prepare(self, scale: int) -> None:
        """Create the pgbench tables."""
        self._pgbench.run(self._pooler_env.primary_port, "-i", "-q", "-s", str(scale))

    def environment(self, tls: bool) -> dict[str, str]:
        """Return the libpq environment variables."""
        return {**self._pgbench.environment(), "PGSSLMODE": "require" if tls else "disable", "PGGSSENCMODE": "disable"}

    def run(self, round_number: int, case: BenchCase, poolers: Mapping[str, Pooler | None]) -> list[BenchSample]:
        """Run one case through each pooler (None connects directly to the primary).

        Each pooler gets its own pgbench process, and measurement begins after `WARM_UP_S`. `INTERLEAVED_SCRIPTS`
        alternate in time slices, so that background noise affects all poolers equally. Raises SystemExit if pgbench
        fails.
        """
        running: list[_PgbenchProcess] = []
        is_interleaved = case.script in INTERLEAVED_SCRIPTS
        try:
            for name, pooler in poolers.items():
                running.append(self._start(round_number, case, name, pooler))
                running[-1].wait_until_started()
                if not is_interleaved:
                    running[-1].run_slice(self._seconds)
                    running[-1].stop()
            if is_interleaved:
                self._alternate(running)
        finally:
            for process in running:
                process.stop()
        return [process.sample(round_number, case) for process in running]

    def _alternate(self, running: list[_PgbenchProcess]) -> None:
        if len(running) == 1:
            running[0].run_slice(self._seconds)
            return
        for number in range(max(1, round(self._seconds / SLICE_S))):
            for process in running if number % 2 else reversed(running):
                process.run_slice(SLICE_S)

    def _start(self, round_number: int, case: BenchCase, name: str, pooler: Pooler | None) -> _PgbenchProcess:
        port = pooler.port if pooler is not None else self._pooler_env.primary_port
        size = ("-c", str(case.clients), "-j", "1", "-T", str(_MAX_DURATION_S))
        directory = Path(tempfile.mkdtemp(prefix=f"{name}-{round_number}-", dir=self._pooler_env.scratch))
        log = ("-l", f"--log-prefix={_LOG_PREFIX}")
        command = self._pgbench.command(port, "-n", *SCRIPTS[case.script], "-M", case.mode, *size, *log)
        with (directory / _STDERR_FILE).open("wb") as stderr:
            process = subprocess.Popen(
                command, stdout=subprocess.DEVNULL, stderr=stderr, env=self.environment(case.tls), cwd=directory
            )
        return _PgbenchProcess(name, pooler, process, directory)


class _PgbenchProcess:
    """A pgbench process that is suspended outside its time slices."""

    def __init__(self, name: str, pooler: Pooler | None, process: subprocess.Popen[bytes], directory: Path) -> None:
        self._name = name
        self._pooler = pooler
        self._process = process
        self._directory = directory
        self._slices: list[tuple[float, float]] = []
        self._cpu_s = 0.0

    def wait_until_started(self) -> None:
        """Wait until all clients are connected and have warmed up, then suspend pgbench."""
        end_s = time.monotonic() + _START_TIMEOUT_S
        while not any(path.stat().st_size for path in self._directory.glob(f"{_LOG_PREFIX}.*")):
            if self._process.poll() is not None or time.monotonic() > end_s:
                stderr = (self._directory / _STDERR_FILE).read_text(errors="replace")
                raise SystemExit(
                    f"pgbench through {self._name} failed: {stderr[-1000:] or 'no transaction was logged'}"
                )
            time.sleep(_POLL_INTERVAL_S)
        time.sleep(WARM_UP_S)
        self._process.send_signal(signal.SIGSTOP)
        time.sleep(_DRAIN_S)

    def run_slice(self, duration_s: float) -> None:
        cpu_s = self._pooler_cpu_s()
        begin_s = time.time()
        self._process.send_signal(signal.SIGCONT)
        time.sleep(duration_s)
        self._process.send_signal(signal.SIGSTOP)
        self._slices.append((begin_s, time.time()))
        time.sleep(_DRAIN_S)  # let the pooler finish the statements in flight
        self._cpu_s += self._pooler_cpu_s() - cpu_s

    def _pooler_cpu_s(self) -> float:
        return self._pooler.cpu_s() if self._pooler is not None else 0.0

    def stop(self) -> None:
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGALRM)  # ends the run as -T does, so that the log is complete
            self._process.send_signal(signal.SIGCONT)
            self._process.wait()

    def sample(self, round_number: int, case: BenchCase) -> BenchSample:
        """Return the measurements over all slices. Raises SystemExit if a client failed or none finished."""
        if self._process.returncode:
            stderr = (self._directory / _STDERR_FILE).read_text(errors="replace")
            raise SystemExit(f"pgbench through {self._name} failed: {stderr[-1000:]}")
        lines = [line for path in self._directory.glob(f"{_LOG_PREFIX}.*") for line in path.read_text().splitlines()]
        count, latencies_ms = parse_pgbench_log(lines, self._slices)
        if not latencies_ms:
            raise SystemExit(f"no transaction through {self._name} completed within a time slice; increase --seconds")
        return BenchSample(
            case,
            self._name,
            round_number,
            tps=count / sum(end_s - begin_s for begin_s, end_s in self._slices),
            p50_ms=percentile(latencies_ms, 0.5),
            p99_ms=percentile(latencies_ms, 0.99),
            cpu_us=self._cpu_s * 1e6 / count,
        )


def measure_idle_memory(load: PgbenchLoad, pooler: Pooler, count: int, tls: bool) -> float:
    """Return the pooler's memory in bytes per idle connection, after each has run one statement."""
    environment = load.environment(tls)
    with ExitStack() as open_connections:

        def connect(number: int) -> None:
            for _ in range(number):
                connection = psycopg.connect(
                    host=LOOPBACK,
                    port=pooler.port,
                    user=APP_USER,
                    dbname=APP_DATABASE,
                    password=environment["PGPASSWORD"],
                    sslmode=environment["PGSSLMODE"],
                    autocommit=True,
                    prepare_threshold=None,
                )
                open_connections.callback(connection.close)
                connection.execute("SELECT 1")

        connect(_WARM_CONNECTIONS)
        before = pooler.memory_bytes()
        connect(count)
        return (pooler.memory_bytes() - before) / count
