"""Runs an add-on's programs, and saves their data in the checkpoint directory. See DESIGN.md."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback

# Seconds that a program gets to exit.
EXIT_PATIENCE = 20


@contextlib.contextmanager
def building(folder, draft):
    """Yield the empty folder draft, and rename it to folder once it is complete."""
    shutil.rmtree(draft, ignore_errors=True)
    draft.mkdir(parents=True)
    yield draft
    folder.parent.mkdir(parents=True, exist_ok=True)
    draft.rename(folder)


@contextlib.contextmanager
def running(command, folder=None):
    """Run a program in a session of its own, so that the task's signals do not end it before the last save."""
    process = subprocess.Popen(command, cwd=folder, start_new_session=True)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
            os.killpg(process.pid, signal.SIGTERM)
            process.wait(EXIT_PATIENCE)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def supervise(processes, save, interval):
    """Call save every interval seconds, or less often if it is slow. Return when the task is asked to stop."""
    stops = []
    for number in signal.SIGTERM, signal.SIGINT:
        signal.signal(number, lambda received, _: stops.append(received))

    due = time.monotonic() + interval
    while not stops:
        for process in processes:
            if process.poll() is not None:
                sys.exit(f"{process.args[0]} has ended with code {process.returncode}")
        if (start := time.monotonic()) >= due:
            try:
                save()
            except Exception:  # keep serving; an alert reports a lasting failure
                traceback.print_exc()
            due = time.monotonic() + max(interval, 4 * (time.monotonic() - start))
        time.sleep(0.2)
