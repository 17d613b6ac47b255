#!/usr/bin/env bash
# torchvision 0.29.2: an exported detector resizes some photos to another size than the model does in PyTorch.
#
# Its transform computes the scale in double precision, but in single precision while it is traced. The new size is
# rounded down, so the two can differ by a pixel. Every feature then shifts, and weak detections change.
#
# Output seen, for min_size=320 and max_size=640:
#   600×400: PyTorch (320, 480), ONNX Runtime (319, 479)
#   640×480: PyTorch (320, 426), ONNX Runtime (320, 426)
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv env
env/bin/pip install --quiet --disable-pip-version-check uv==0.13.15
env/bin/uv pip install --quiet --python env/bin/python torch==2.16.0 torchvision==0.29.2 onnx==1.24.0 onnxruntime==1.32.0

ORT_DISABLE_TELEMETRY=1 env/bin/python - >seen 2>log <<'END' || { cat log; exit 1; }
import onnxruntime, torch
from torchvision.models.detection.transform import GeneralizedRCNNTransform

class Resized(GeneralizedRCNNTransform):
    def forward(self, photo):
        return self.resize(photo)[0]

model = Resized(320, 640, [0] * 3, [1] * 3).eval()
torch.onnx.export(model, (torch.rand(3, 300, 451),), "m.onnx", dynamo=False, input_names=["x"], dynamic_axes={"x": [1, 2]})
session = onnxruntime.InferenceSession("m.onnx")
for width, height in (600, 400), (640, 480):
    x = torch.rand(3, height, width)
    print(f"{width}×{height}: PyTorch {tuple(model(x).shape[1:])}, ONNX Runtime {session.run(None, {'x': x.numpy()})[0].shape[1:]}")
END
cat seen
diff - seen <<'END'
600×400: PyTorch (320, 480), ONNX Runtime (319, 479)
640×480: PyTorch (320, 426), ONNX Runtime (320, 426)
END
