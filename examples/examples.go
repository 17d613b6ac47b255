// Package examples holds the sample models and images of `rxvision dev --demo`.
package examples

import "embed"

// Files holds them under their paths in this directory.
//
//go:embed fashion/fashion.onnx fashion/images/000[0-4]-*.png imagenet/model.onnx imagenet/config.json imagenet/photos/*.jpg
var Files embed.FS

// The source of the weights that imagenet/model.onnx refers to. imagenet/README.md describes them.
const (
	WeightsRepository = "timm/resnet18.a1_in1k"
	WeightsCommit     = "491b427b45c94c7fb0e78b5474cc919aff584bbf"
	WeightsFile       = "model.safetensors"
	WeightsSHA256     = "80c49dee3da4822c009c5a7fe591e9223c5a2cfcf95a4067ca4dfb5a7b89c612"
	WeightsBytes      = 46807446
)
