"""Lets vLLM's wheel for CUDA start without a GPU. On x86, it would insist on kernels that scripted.py never calls."""

import os
from importlib.machinery import SourceFileLoader

execute = SourceFileLoader.exec_module


def execute_and_adjust(loader, module):
    execute(loader, module)
    if module.__name__ != "vllm.platforms.cpu":
        return
    check = module.CpuPlatform.check_and_update_config

    def check_leniently(config):
        from unittest.mock import patch

        with patch("vllm.triton_utils.HAS_TRITON", True):
            check(config)
        os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"  # halves the time to start

    module.CpuPlatform.check_and_update_config = staticmethod(check_leniently)


SourceFileLoader.exec_module = execute_and_adjust
