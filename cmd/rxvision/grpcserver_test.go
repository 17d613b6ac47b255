package main

import (
	"context"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// startBoth runs a worker and a gateway without servers. It returns their addresses by command name.
func startBoth(t *testing.T) map[string]string {
	t.Helper()
	addrs := map[string]string{}
	for _, name := range []string{"worker", "gateway"} {
		addr := rxtest.FreeAddr(t)
		addrs[name] = addr
		client := &oip.Client{BaseURL: "http://" + addr}
		if name == "worker" {
			file := onnxtest.Identity(onnxtest.Float, []int64{-1}).Write(t)
			startServing(t, client, nil, name, "--file", file, "--model", "echo", "--listen", addr)
		} else {
			startCommand(t, client.Live, nil,
				name, "--data-dir", t.TempDir(), "--server", "127.0.0.1:1", "--http-addr", addr)
		}
	}
	return addrs
}

// TestGRPCServers calls an unknown service on a worker and a gateway, and a model on the worker.
func TestGRPCServers(t *testing.T) {
	for name, addr := range startBoth(t) {
		t.Run(name, func(t *testing.T) {
			conn, err := grpc.NewClient(addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()

			err = conn.Invoke(t.Context(), "/grpc.testing.UnimplementedService/UnimplementedCall", new(emptypb.Empty),
				new(emptypb.Empty))
			if status.Code(err) != codes.Unimplemented {
				t.Errorf("unknown service: got %v, want Unimplemented", err)
			}
			if name == "worker" {
				checkEcho(t, &oip.GRPCClient{Conn: conn})
			}
		})
	}
}

// checkEcho sends aligned and unaligned inputs of various sizes to the echo model.
func checkEcho(t *testing.T, client *oip.GRPCClient) {
	t.Helper()
	for _, n := range []int{1, 1000, 100_000, 900_000} {
		x := make([]float32, n)
		for i := range x {
			x[i] = float32(i)
		}
		in := oip.FromFloat32("x", []int64{int64(n)}, x)
		response, err := client.Infer(context.Background(), "echo", "", &oip.Request{Inputs: []oip.Tensor{in}})
		if err != nil || string(response.Outputs[0].Data) != string(in.Data) {
			t.Errorf("%d elements: the input was not echoed (error: %v)", n, err)
		}
	}
}
