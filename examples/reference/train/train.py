"""train.py DATA SIZE STEPS teaches a pretrained ResNet-18 to name a product from its photo and its seller's features.

It trains a new last layer, continues from checkpoint.pt if that exists, and registers the next version of the model
"products" in MLflow. The run's artifact answers.json has PyTorch's answers for the photos that were held out.
"""

import json
import os
import pathlib
import signal
import sys

import mlflow
import onnx
import pandas as pd
import timm
import torch
from PIL import Image
from torchvision.transforms import functional

DATA, SIZE, STEPS = pathlib.Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
BATCH, SAVE_EVERY, HELD_OUT = 16, 25, 40  # prepare.py copies the rows that are held out to test.csv
FEATURES = ["listings__clothes", "listings__shoes", "listings__bags"]
MEAN, STD = timm.data.IMAGENET_DEFAULT_MEAN, timm.data.IMAGENET_DEFAULT_STD
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


class Products(torch.nn.Module):
    """Maps photos [n, 3, SIZE, SIZE] and their sellers' features [n, 3] to logits [n, classes]."""

    def __init__(self, classes):
        super().__init__()
        self.backbone = timm.create_model("resnet18", checkpoint_path=str(DATA / "resnet18.safetensors"))
        self.backbone.reset_classifier(0)
        self.backbone.requires_grad_(False)
        self.head = torch.nn.Linear(self.backbone.num_features + len(FEATURES), classes)

    def forward(self, photo, seller):
        return self.head(torch.cat([self.backbone(photo), seller], dim=1))


def read(name):
    image = Image.open(DATA / "photos" / name).convert("RGB").resize((SIZE, SIZE), Image.Resampling.BILINEAR)
    return functional.normalize(functional.to_tensor(image), MEAN, STD)


def train(net, photos, sellers, targets):
    stop = []
    signal.signal(signal.SIGTERM, lambda *_: stop.append(True))
    optimizer, step = torch.optim.Adam(net.head.parameters(), lr=0.005), 0
    if os.path.exists("checkpoint.pt"):
        saved = torch.load("checkpoint.pt", map_location=DEVICE)
        net.head.load_state_dict(saved["head"])
        optimizer.load_state_dict(saved["optimizer"])
        step = saved["step"]
    print("starting at step", step, flush=True)

    while step < STEPS:
        batch = torch.randint(HELD_OUT, len(photos), (BATCH,), generator=torch.Generator().manual_seed(step))
        loss = torch.nn.functional.cross_entropy(net(photos[batch], sellers[batch]), targets[batch])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1

        if (stopping := bool(stop)) or step % SAVE_EVERY == 0:
            saved = {"head": net.head.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
            torch.save(saved, "checkpoint.pt")
            print("saved step", step, flush=True)
            if stopping:
                os._exit(143)
            mlflow.log_metric("loss", loss.item(), step=step)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


def register(net, example, labels):
    model = torch.onnx.export(net, example, input_names=["photo", "seller"], output_names=["logits"],
                              dynamic_shapes=({0: "n"}, {0: "n"}), verbose=False).model_proto
    settings = {
        "labels": labels,
        "features": {"seller": FEATURES},
        "preprocess": dict(input="photo", width=SIZE, height=SIZE, channels=3, scale=1 / 255, mean=MEAN, std=STD),
        "postprocess": dict(output="logits", activation="softmax"),
    }
    onnx.helper.set_model_props(model, {"rxvision." + key: json.dumps(value) for key, value in settings.items()})
    return mlflow.onnx.log_model(model, name="model", registered_model_name="products", pip_requirements=[])


def main():
    # If Feast is installed, the first call to MLflow imports it. A stop signal must not wait for that.
    mlflow.start_run()
    rows = pd.read_csv(DATA / "training.csv")
    labels = rows.groupby("target").label.first().tolist()
    photos = torch.stack([read(name) for name in rows.file]).to(DEVICE)
    sellers = torch.tensor(rows[FEATURES].to_numpy("float32"), device=DEVICE)
    targets = torch.tensor(rows.target.to_numpy(), device=DEVICE)
    torch.manual_seed(0)
    net = Products(len(labels)).eval().to(DEVICE)
    train(net, photos, sellers, targets)

    scores = net(photos[:HELD_OUT], sellers[:HELD_OUT]).softmax(dim=1)
    accuracy = (scores.argmax(dim=1) == targets[:HELD_OUT]).float().mean().item()
    mlflow.log_metric("accuracy", accuracy, step=STEPS)
    mlflow.log_dict([{"photo": row.file, "seller": row.seller_id, "probabilities": dict(zip(labels, row_scores))}
                     for row, row_scores in zip(rows.itertuples(), scores.tolist())], "answers.json")
    version = register(net, (photos[:2], sellers[:2]), labels).registered_model_version
    print(f"registered version {version}, with an accuracy of {accuracy:.4f}")


main()
