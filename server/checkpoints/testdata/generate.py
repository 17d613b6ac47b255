"""Writes the checkpoints in this directory with the real libraries: out/tools/python/bin/python generate.py."""
import os
import pathlib
import shutil
import tempfile

import lightning
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
import transformers

here = pathlib.Path(__file__).parent.resolve()
os.chdir(tempfile.mkdtemp())
torch.manual_seed(0)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def forward(self, x):
        return {"loss": self.layer(x).square().mean()}

    def training_step(self, batch, _):
        self.log("rising", float(self.global_step))
        return self(**batch)["loss"]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


data = [{"x": torch.ones(1)}] * 2

# The same frozen tensor at two offsets, in each format.
frozen = torch.rand(10_000)
for n in (1, 2):
    torch.save({"0": "0", "history": list(range(n * 50)), "frozen": frozen, "head": torch.rand(4)}, f"step-{n}.pt")
    safetensors.torch.save_file({"frozen": frozen}, f"step-{n}.safetensors", {"history": "x" * n * 50})
    dcp.save({"history": "x" * n * 500, "frozen": frozen}, checkpoint_id=f"dcp-{n}")

# torch.save closes its archive when it is interrupted.
with torch.serialization._open_zipfile_writer("interrupted.pt") as archive:
    class Interrupt:
        def write_record(self, name, *args):
            if name == "data/1":
                raise KeyboardInterrupt
            archive.write_record(name, *args)
    try:
        torch.serialization._save([torch.ones(1), torch.ones(2)], Interrupt(), torch.serialization.pickle, 2, False)
    except KeyboardInterrupt:
        pass

best = lightning.pytorch.callbacks.ModelCheckpoint(".", monitor="rising", mode="min")
trainer = lightning.Trainer(max_epochs=2, callbacks=[best], logger=False, enable_progress_bar=False)
trainer.fit(Model(), torch.utils.data.DataLoader(data))
trainer.save_checkpoint("epoch=1-step=4.ckpt")

args = transformers.TrainingArguments(".", max_steps=1, save_steps=1, report_to=[], use_cpu=True, disable_tqdm=True)
transformers.Trainer(Model(), args, train_dataset=data).train()

shutil.copytree(".", here, dirs_exist_ok=True)
