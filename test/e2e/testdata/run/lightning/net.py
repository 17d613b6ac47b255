import time

import lightning
import torch


class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def forward(self, x):
        return self.layer(x)

    def on_train_epoch_start(self):
        print(f"epoch {self.current_epoch} on rank {self.global_rank} of {self.trainer.world_size}")

    def training_step(self, batch, _):
        time.sleep(0.5)  # stands for a larger network
        x, y = batch
        loss = torch.nn.functional.mse_loss(self(x), y)
        self.log("loss", loss, prog_bar=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.3)
