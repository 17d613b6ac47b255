"""An ordinary script for Hugging Face's Trainer. Only its output and resume options know the checkpoint directory."""

import os
import time

import transformers
from transformers.trainer_utils import get_last_checkpoint

out = os.environ["RX_CHECKPOINT_DIR"]


class Slowly(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        print("\nbegins", state.global_step, flush=True)
        time.sleep(4)


config = transformers.GPT2Config(n_layer=1, n_head=1, n_embd=8, vocab_size=16)
data = [{"input_ids": [1, 2, 3], "labels": [1, 2, 3]}] * 64
args = transformers.TrainingArguments(out, max_steps=7, save_steps=1, save_total_limit=2, report_to="none", use_cpu=True)
trainer = transformers.Trainer(transformers.GPT2LMHeadModel(config), args, train_dataset=data, callbacks=[Slowly])
trainer.train(resume_from_checkpoint=get_last_checkpoint(out))
trainer.save_model(f"{out}/final")
