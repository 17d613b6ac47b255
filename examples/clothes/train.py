"""Trains a small CNN on pictures of clothes, and exports it to ONNX.

The data is a folder of 28x28 images, with a labels.csv that has the columns "file" and "label".
labels.txt lists the classes in the order of the model's outputs. The script writes:

    model.onnx   the model
    logs/        curves for TensorBoard
    holdout/     the third of the data that the model was not trained on
"""

import argparse
import csv
import logging
import shutil
import warnings
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from tensorboardX import SummaryWriter
from torch import nn

MEAN, STD = 0.29, 0.35  # of the pixels of Fashion-MNIST, on a scale from 0 to 1


def split(data):
    """Return the rows to train on, and every third row of each class for validation."""
    with open(data / "labels.csv", newline="") as file:
        rows = sorted(csv.DictReader(file), key=lambda row: row["label"])
    return rows[1::3] + rows[2::3], rows[::3]


def load(data, rows, classes, normalize):
    pixels = np.stack([Image.open(data / row["file"]).convert("L") for row in rows])
    images = torch.from_numpy(pixels).unsqueeze(1) / 255
    if normalize:
        images = (images - MEAN) / STD
    return images, torch.tensor([classes.index(row["label"]) for row in rows])


def build_network(outputs):
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(16, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Linear(32 * 7 * 7, outputs),
    )


def train_epoch(network, optimizer, images, targets):
    """Train on every image once, and return the mean loss."""
    network.train()
    total = 0
    for batch in torch.randperm(len(images)).split(20):
        loss = nn.functional.cross_entropy(network(images[batch]), targets[batch])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total += loss.item() * len(batch)
    return total / len(images)


@torch.no_grad()
def measure_accuracy(network, images, targets):
    network.eval()
    return (network(images).argmax(1) == targets).float().mean().item()


def export(network, path):
    # The exporter warns about its own internals, and that torchvision is missing.
    logging.getLogger("torch.onnx").setLevel(logging.ERROR)
    warnings.simplefilter("ignore", FutureWarning)
    torch.onnx.export(network.eval(), (torch.zeros(2, 1, 28, 28),), path,
                      input_names=["images"], output_names=["logits"], dynamic_shapes=({0: "batch"},),
                      external_data=False, verbose=False)


def copy_rows(data, rows, folder):
    folder.mkdir(exist_ok=True)
    with open(folder / "labels.csv", "w", newline="") as file:
        table = csv.writer(file)
        table.writerow(["file", "label"])
        for row in rows:
            table.writerow([row["file"], row["label"]])
            shutil.copyfile(data / row["file"], folder / row["file"])


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, default="../fashion/images", help="folder with labels.csv")
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--lr", type=float, default=0.0002, help="learning rate")
    parser.add_argument("--normalize", action="store_true", help="scale the pixels to mean 0 and deviation 1")
    args = parser.parse_args()
    torch.manual_seed(0)
    torch.set_num_threads(1)  # the network is too small to gain from more

    classes = Path("labels.txt").read_text().splitlines()
    training_rows, holdout_rows = split(args.data)
    training = load(args.data, training_rows, classes, args.normalize)
    holdout = load(args.data, holdout_rows, classes, args.normalize)
    print(f"training on {len(training_rows)} images, validating on {len(holdout_rows)}")

    network = build_network(len(classes))
    optimizer = torch.optim.AdamW(network.parameters(), args.lr)
    with SummaryWriter("logs", flush_secs=2) as writer:
        for epoch in range(1, args.epochs + 1):
            loss = train_epoch(network, optimizer, *training)
            accuracy = measure_accuracy(network, *holdout)
            writer.add_scalar("loss", loss, epoch)
            writer.add_scalar("accuracy", accuracy, epoch)
            print(f"epoch {epoch}: loss {loss:.3f}, accuracy {accuracy:.2f}")

    export(network, "model.onnx")
    copy_rows(args.data, holdout_rows, Path("holdout"))
    print("wrote model.onnx and holdout/")


if __name__ == "__main__":
    main()
