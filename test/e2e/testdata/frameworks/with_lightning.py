"""An ordinary script for Lightning. Only its output and resume options know the checkpoint directory."""

import os
import time

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint

out = os.environ["RX_CHECKPOINT_DIR"]


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch, _):
        print("\nbegins", self.current_epoch, flush=True)
        time.sleep(4)
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


trainer = lightning.Trainer(max_epochs=7, default_root_dir=out, callbacks=[ModelCheckpoint(out)])
data = torch.utils.data.DataLoader(torch.rand(4, 4), batch_size=4)
trainer.fit(Model(), data, ckpt_path=os.environ.get("RX_CHECKPOINT_PATH"))
trainer.save_checkpoint(f"{out}/final.ckpt")
