"""An ordinary script for accelerate. Only its output and resume options know the checkpoint directory."""

import os
import time

import accelerate
import torch

out = os.environ["RX_CHECKPOINT_DIR"]

accelerator = accelerate.Accelerator(cpu=True)
model = torch.nn.Linear(4, 1)
model, optimizer = accelerator.prepare(model, torch.optim.Adam(model.parameters()))
first = 0
if path := os.environ.get("RX_CHECKPOINT_PATH"):
    accelerator.load_state(path)
    first = int(path.rsplit("_", 1)[1]) + 1

for epoch in range(first, 7):
    print("\nbegins", epoch, flush=True)
    time.sleep(4)
    optimizer.zero_grad()
    accelerator.backward(model(torch.rand(4, 4)).square().mean())
    optimizer.step()
    accelerator.save_state(f"{out}/epoch_{epoch}")
accelerator.save_model(model, f"{out}/final")
