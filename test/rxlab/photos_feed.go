package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"image"
	"image/jpeg"
	"os"
	"path/filepath"
	"runtime"
	"slices"

	"golang.org/x/image/draw"

	"github.com/rxvision/rxvision/internal/cli/bench"
)

// Names of the servers in a comparison.
const (
	thisBuild    = "this build"
	earlierBuild = "the earlier build"
	tritonPeer   = "Triton"
)

// A feedCase is a photo and the way in which a model wants it prepared.
type feedCase struct {
	name      string
	photo     image.Point
	side      int      // of the model's input; tools/peers/triton/photos chooses its library by it
	flags     []string // of model push
	cpu, rate float64  // targets, relative to the earlier build and to Triton
}

var (
	yoloFlags = []string{"--resize", "pad", "--fill", "114", "--filter", "opencv"}
	timmFlags = []string{
		"--resize", "crop", "--crop-pct", "0.95", "--filter", "bicubic",
		"--mean", "0.485,0.456,0.406", "--std", "0.229,0.224,0.225",
	}
	feedCases = []feedCase{
		{"640×480 for YOLO", image.Pt(640, 480), 640, yoloFlags, 0.3, 1},
		{"1080p for YOLO", image.Pt(1920, 1080), 640, yoloFlags, 0.5, 1.2},
		{"1080p to 224", image.Pt(1920, 1080), 224, timmFlags, 0.75, 1.5},
	}
)

// compareFeeding measures what photos cost with a model that costs nothing, as on a fast GPU.
func (p *photoBench) compareFeeding(ctx context.Context, dir string, large []byte, r *bench.Report) error {
	source, err := jpeg.Decode(bytes.NewReader(large))
	if err != nil {
		return err
	}
	return p.withBuilds(ctx, dir, func(builds map[string]*benchPlatform) error {
		for i, c := range feedCases {
			got, err := p.feed(ctx, filepath.Join(dir, fmt.Sprint("free", i)), builds, c, source)
			if err != nil {
				return fmt.Errorf("%s: %w", c.name, err)
			}
			r.Add(got.cpu.figure(c.name+": CPU per photo", "ms", earlierBuild, bench.AtMost(c.cpu).TimesPeer()))
			r.Add(got.rate.figure(c.name+": rate", "photos/s", earlierBuild, bench.Goal{}))
			r.Add(got.cpu.figure(c.name+": CPU per photo beside Triton", "ms", tritonPeer, bench.Goal{}))
			r.Add(got.rate.figure(c.name+": rate beside Triton", "photos/s", tritonPeer, bench.AtLeast(c.rate).TimesPeer()))
		}
		return nil
	})
}

// feed measures one case. The last element of dir names the model.
func (p *photoBench) feed(
	ctx context.Context, dir string, builds map[string]*benchPlatform, c feedCase, source image.Image,
) (_ *photoTurns, err error) {
	scaled := image.NewRGBA(image.Rectangle{Max: c.photo})
	draw.ApproxBiLinear.Scale(scaled, scaled.Rect, source, source.Bounds(), draw.Src, nil)
	var file bytes.Buffer
	if err := jpeg.Encode(&file, scaled, &jpeg.Options{Quality: 85}); err != nil {
		return nil, err
	}
	model := &serveModel{name: filepath.Base(dir), path: dir + ".onnx"}
	if err := os.WriteFile(model.path, freeModel(c.side), 0o600); err != nil {
		return nil, err
	}

	triton, stop, err := p.startTriton(ctx, dir, model.path)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, stop()) }()
	servers := map[string]photoServer{tritonPeer: triton}
	for name, platform := range builds {
		if servers[name], err = p.serve(ctx, platform, model, c.flags...); err != nil {
			return nil, err
		}
	}
	return p.takeTurns(ctx, servers, []string{tritonPeer, earlierBuild, thisBuild}, busyClients(), file.Bytes())
}

// compareLone measures ResNet-18 with the default settings, for one client and under load.
func (p *photoBench) compareLone(ctx context.Context, dir string, file []byte, r *bench.Report) error {
	return p.withBuilds(ctx, dir, func(builds map[string]*benchPlatform) (err error) {
		servers := map[string]photoServer{}
		model := &serveModel{name: "lone", path: p.modelFile(), defaultInstances: true}
		for name, platform := range builds {
			if servers[name], err = p.serve(ctx, platform, model); err != nil {
				return err
			}
		}

		order := []string{earlierBuild, thisBuild}
		lone, err := p.takeTurns(ctx, servers, order, 1, file)
		if err != nil {
			return err
		}
		r.Add(lone.latency.figure("ResNet-18, one client: latency", "ms", earlierBuild, bench.AtMost(0.8).TimesPeer()))
		r.Add(lone.cpu.figure("ResNet-18, one client: CPU per photo", "ms", earlierBuild, bench.Goal{}))

		busy, err := p.takeTurns(ctx, servers, order, busyClients(), file)
		if err != nil {
			return err
		}
		r.Add(busy.rate.figure("ResNet-18, under load: rate", "photos/s", earlierBuild, bench.AtLeast(0.97).TimesPeer()))
		r.Add(busy.cpu.figure("ResNet-18, under load: CPU per photo", "ms", earlierBuild, bench.Goal{}))
		return nil
	})
}

// busyClients returns the number of clients that keeps all CPUs busy.
func busyClients() int { return 2 * runtime.GOMAXPROCS(0) }

// freeModel returns a classifier that costs nearly nothing. Its answer depends on a grid of 8×8 pixels, so that servers
// agree only if they prepare a photo in the same way.
func freeModel(side int) []byte {
	const grid, classes = 8, 3 * 8 * 8
	constant := func(name string, element int, values any, dims ...int) []byte {
		raw, _ := binary.Append(nil, binary.LittleEndian, values) // slices of numbers cannot fail
		tensor := slices.Concat(protoNumber(2, element), protoText(8, name), protoMessage(9, raw))
		for _, d := range dims {
			tensor = append(tensor, protoNumber(1, d)...)
		}
		return protoMessage(5, tensor)
	}
	pair := func(name string, a, b int) []byte { return constant(name, onnxInt64, []int64{int64(a), int64(b)}, 2) }
	return onnxModel(slices.Concat(
		protoText(2, "free"),
		pair("starts", 0, 0), pair("ends", side, side), pair("axes", 2, 3), pair("steps", side/grid, side/grid),
		constant("weights", onnxFloat, mlp{width: classes}.weights(0), classes, classes),
		onnxNode("Slice", "grid", "pixel_values", "starts", "ends", "axes", "steps"),
		onnxNode("Flatten", "flat", "grid"),
		onnxNode("MatMul", "logits", "flat", "weights"),
		onnxValue(11, "pixel_values", 3, side, side), onnxValue(12, "logits", classes),
	))
}
