#!/usr/bin/env bash
# transformers 5.27.1 with PyTorch 2.16.0: a Depth Anything that is exported with a variable height and width returns
# depths of the example's size for every input.
#
# Its head turns the size into a Python int. The export succeeds with both input sides variable, and says nothing.
# The usual resize to the photo then hides the wrong size, and a portrait has passed through a landscape's grid.
#
# Output seen:
#   input ['n', 3, 'h', 'w'], output ['n', 28, 56]
#   for 70×42 pixels: PyTorch (1, 70, 42), ONNX Runtime (1, 28, 56)
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv env
env/bin/pip install --quiet --disable-pip-version-check uv==0.13.15
env/bin/uv pip install --quiet --python env/bin/python torch==2.16.0 transformers==5.27.1 onnxscript==0.7.2 onnxruntime==1.32.0

ORT_DISABLE_TELEMETRY=1 env/bin/python - >seen 2>log <<'END' || { cat log; exit 1; }
import onnxruntime, torch, transformers

backbone = transformers.Dinov2Config(hidden_size=8, num_hidden_layers=4, num_attention_heads=1, image_size=518,
                                     out_indices=[1, 2, 3, 4], reshape_hidden_states=False)
model = transformers.DepthAnythingForDepthEstimation(transformers.DepthAnythingConfig(
    backbone_config=backbone, reassemble_hidden_size=8, neck_hidden_sizes=[4] * 4, fusion_hidden_size=4)).eval()
torch.onnx.export(model, (torch.randn(2, 3, 28, 56),), "m.onnx", dynamic_shapes=({0: "n", 2: "h", 3: "w"},), verbose=False)
session, x = onnxruntime.InferenceSession("m.onnx"), torch.randn(1, 3, 70, 42)
print(f"input {session.get_inputs()[0].shape}, output {session.get_outputs()[0].shape}")
print(f"for 70×42 pixels: PyTorch {tuple(model(x).predicted_depth.shape)}, "
      f"ONNX Runtime {session.run(None, {'pixel_values': x.numpy()})[0].shape}")
END
cat seen
diff - seen <<'END'
input ['n', 3, 'h', 'w'], output ['n', 28, 56]
for 70×42 pixels: PyTorch (1, 70, 42), ONNX Runtime (1, 28, 56)
END
