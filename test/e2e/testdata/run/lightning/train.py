"""An ordinary project: it handles no signal, reads no variable of rxvision, and writes below its working directory."""

import argparse
import json

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint

from net import Net

parser = argparse.ArgumentParser()
parser.add_argument("--nodes", type=int, default=1)
args = parser.parse_args()

rows = torch.tensor(json.load(open("table/rows.json")))
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(rows[:, :2], rows[:, 2:]), batch_size=4)
net = Net()
trainer = lightning.Trainer(max_epochs=6, accelerator="cpu", devices=1, num_nodes=args.nodes, strategy="ddp",
                            callbacks=[ModelCheckpoint("runs", save_last=True)], log_every_n_steps=1)
trainer.fit(net, loader, ckpt_path="last")
if trainer.is_global_zero:
    net.to_onnx("runs/model.onnx", torch.zeros(1, 2), input_names=["x"], output_names=["y"], external_data=False)
    json.dump(net(torch.tensor([1.0, 2.0])).item(), open("runs/answer.json", "w"))
