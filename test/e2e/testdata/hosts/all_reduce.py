"""Prints the rate of an all-reduce of 100 MB with Gloo."""

import statistics
import time

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
tensor = torch.ones(25_000_000)
rounds = 21
times = []
for _ in range(rounds):
    dist.barrier()
    start = time.perf_counter()
    dist.all_reduce(tensor)
    times.append(time.perf_counter() - start)

assert tensor.eq(dist.get_world_size() ** rounds).all()
print("figure", 100 / statistics.median(times))
dist.destroy_process_group()
