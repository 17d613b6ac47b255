"""A worker for vLLM that runs no weights. It repeats the part of each prompt between « and »."""

from collections import deque

from transformers import AutoTokenizer
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.worker.worker_base import CompilationTimes, WorkerBase


def returning(value):
    return lambda *args, **kwargs: value


class Parrot(WorkerBase):
    load_model = initialize_from_config = update_max_model_len = returning(None)
    reset_encoder_cache = take_draft_token_ids = returning(None)
    compile_or_warm_up_model = returning(CompilationTimes(0, 0))
    get_kv_cache_layer_configs = returning({})
    get_supported_kv_cache_layouts = returning(["LBHNC"])
    get_supported_tasks = returning(("generate",))

    def init_device(self):
        self.codec = AutoTokenizer.from_pretrained(self.model_config.tokenizer)
        self.unsaid = {}

    def execute_model(self, scheduled):
        for request in scheduled.scheduled_new_reqs:
            quote = self.codec.decode(request.prompt_token_ids).partition("«")[2].partition("»")[0]
            quote = quote.replace("SHARE", str(self.cache_config.gpu_memory_utilization))
            self.unsaid[request.req_id] = deque(self.codec.encode(quote))
        running = list(scheduled.num_scheduled_tokens)
        tokens = [self.unsaid[name].popleft() if self.unsaid[name] else self.codec.eos_token_id for name in running]
        return ModelRunnerOutput(req_ids=running, sampled_token_ids=[[token] for token in tokens])
