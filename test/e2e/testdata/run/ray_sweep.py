"""ray_sweep.py ADDRESS N submits N empty jobs to Ray, two at a time, and prints the seconds that they take."""

import concurrent.futures
import sys
import time

from ray.job_submission import JobStatus, JobSubmissionClient

client = JobSubmissionClient(sys.argv[1])


def run(n):
    job = client.submit_job(entrypoint=f"true {n}")
    while not (status := client.get_job_status(job)).is_terminal():
        time.sleep(0.05)
    assert status == JobStatus.SUCCEEDED


start = time.time()
with concurrent.futures.ThreadPoolExecutor(2) as pool:
    list(pool.map(run, range(int(sys.argv[2]))))
print("seconds", time.time() - start)
