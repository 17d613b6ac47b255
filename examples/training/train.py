"""Trains a Fashion-MNIST classifier on all ranks of a gang, and registers it in MLflow.

    rxvision run --nodes 2 --data fashion=/usr/share/datasets/fashion-mnist -- torchrun train.py fashion

That data is from Debian's dataset-fashion-mnist. The nodes need the libraries, as after `rxvision dev --python VENV`.
A run that is stopped saves a checkpoint, and later ends with the same weights as one that was not.
"""

import gzip
import hashlib
import json
import pathlib
import signal
import sys

import mlflow
import onnx
import torch
import torch.distributed as dist

STEPS, BATCH, SAVE_EVERY = 3000, 64, 500
LABELS = ["T-shirt/top", "Trouser", "Pullover", "Dress", "Coat", "Sandal", "Shirt", "Sneaker", "Bag", "Ankle boot"]


def network():
    torch.manual_seed(0)
    nn = torch.nn
    return nn.Sequential(nn.Flatten(), nn.Linear(28 * 28, 128), nn.ReLU(), nn.Linear(128, 10))


def register(net):
    """Registers the next version of the model "clothes", with what rxvision needs in order to classify photos."""
    model = torch.onnx.export(
        net.eval(), (torch.zeros(2, 1, 28, 28),), input_names=["images"], output_names=["logits"],
        dynamic_shapes=({0: "batch"},), verbose=False,
    ).model_proto
    onnx.helper.set_model_props(model, {
        "rxvision.labels": json.dumps(LABELS),
        "rxvision.preprocess": json.dumps(
            {"input": "images", "width": 28, "height": 28, "channels": 1, "layout": "NCHW", "scale": 1 / 255}),
        "rxvision.postprocess": json.dumps({"output": "logits", "activation": "softmax"}),
    })
    return mlflow.onnx.log_model(model, name="model", registered_model_name="clothes", pip_requirements=[])


def read(path, header):
    return torch.frombuffer(bytearray(gzip.decompress(path.read_bytes())[header:]), dtype=torch.uint8)


def main(data):
    stop = torch.zeros(1)
    signal.signal(signal.SIGTERM, lambda *_: stop.fill_(1))
    dist.init_process_group("gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    images = read(data / "train-images-idx3-ubyte.gz", 16).view(-1, 1, 28, 28)
    labels = read(data / "train-labels-idx1-ubyte.gz", 8).long()

    net = network()
    optimizer = torch.optim.Adam(net.parameters())
    checkpoint, step = pathlib.Path("last.pt"), 0
    if checkpoint.exists():
        saved = torch.load(checkpoint)
        net.load_state_dict(saved["net"])
        optimizer.load_state_dict(saved["optimizer"])
        step = saved["step"]
    parallel = torch.nn.parallel.DistributedDataParallel(net)
    print("starting at step", step, flush=True)

    while step < STEPS:
        # The batch depends only on the step and the rank, so a resumed run sees the same data.
        batch = torch.randint(len(images), (BATCH,), generator=torch.Generator().manual_seed(step * ranks + rank))
        loss = torch.nn.functional.cross_entropy(parallel(images[batch] / 255), labels[batch])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1

        stopping = stop.clone()
        dist.all_reduce(stopping)  # all ranks stop at the same step
        if rank == 0 and (stopping or step % SAVE_EVERY == 0):
            state = {"net": net.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
            torch.save(state, checkpoint.with_suffix(".tmp"))
            checkpoint.with_suffix(".tmp").replace(checkpoint)
            print("saved step", step, flush=True)
        if rank == 0 and step % 100 == 0:
            mlflow.log_metric("loss", loss.item(), step=step)
        if stopping:
            dist.barrier()
            sys.exit(143)

    dist.destroy_process_group()
    if rank == 0:
        weights = b"".join(p.detach().numpy().tobytes() for p in net.parameters())
        print("weights", hashlib.sha256(weights).hexdigest(), flush=True)
        register(net)


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]))
