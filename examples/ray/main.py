"""Spreads tasks over the nodes of a Ray cluster. See on_ray.py for how to run it."""

import os
import time

import ray


@ray.remote(scheduling_strategy="SPREAD")
def square(n):
    time.sleep(0.2)  # stands for real work
    return n * n, os.environ["RANK"]


ray.init()
squares, ranks = zip(*ray.get([square.remote(n) for n in range(100)]))
print("sum", sum(squares), "from the ranks", sorted(set(ranks)))
