package gateway

import (
	"context"
	"encoding/json"
	"math"
	"net/http"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/rxvision/rxvision/gateway/admission"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/grpcserver"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// Limits for a gRPC connection.
const (
	maxStreams       = 128      // concurrent calls, each with a message of up to MaxBody
	maxMetadataBytes = 64 << 10 // for messages other than inferences
)

// rpcServer returns the gRPC server for connections handed over by http1.
func (g *Gateway) rpcServer() *grpcserver.Server {
	s := grpcserver.New(grpcserver.Config{
		Codec: oip.Codec(), MaxMessage: int(min(g.cfg.MaxBody, math.MaxInt32)), MessageSetting: wire.BodySetting,
		MaxStreams: maxStreams, MaxHeader: maxHeader,
		MessageTimeout: g.cfg.Timeout, CallTimeout: g.cfg.Timeout, IdleTimeout: idleTimeout, Admit: g.precheck,
		Hold: g.capacity.HoldMessage, ErrorLog: g.log,
	})
	r := &metadataService{Settings: g.settings(), gateway: g}
	oip.RegisterServer(s, inferService{g}, r)
	grpc_health_v1.RegisterHealthServer(s, r)
	oip.RegisterReflection(s)
	return s
}

// precheck applies authorization and client limits to a large message before it is read in full. It charges the
// message to the namespace of its model.
func (g *Gateway) precheck(ctx context.Context, method string, size int, start []byte) (grpcserver.Holder, error) {
	if method != pb.GRPCInferenceService_ModelInfer_FullMethodName &&
		method != pb.GRPCInferenceService_ModelStreamInfer_FullMethodName {
		if size > maxMetadataBytes {
			return nil, oip.Errorf(413,
				"messages for this method are limited to %d bytes, got %d", maxMetadataBytes, size)
		}
		return nil, nil
	}
	model := oip.CalledModel(start)
	if model == "" {
		return nil, oip.Errorf(400,
			"expected model_name as the first field of a message of %d bytes: it is not among the first %d", size, len(start))
	}

	request := admission.Request{Route: inferRoute, Model: model, Client: g.clientOf(ctx), Arrived: time.Now()}
	tenant, err := g.admitter.Precheck(ctx, request, headerOf(ctx))
	memory := g.capacity.For(tenant)
	return memory.Reserve, err
}

func (g *Gateway) clientOf(ctx context.Context) string {
	if p, ok := peer.FromContext(ctx); ok {
		return g.clientAddress(p.Addr.String(), headerOf(ctx))
	}
	return ""
}

// headerOf returns a function that looks up gRPC metadata like HTTP headers.
func headerOf(ctx context.Context) func(name string) string {
	return func(name string) string {
		if v := metadata.ValueFromIncomingContext(ctx, name); len(v) > 0 {
			return v[0]
		}
		return ""
	}
}

// inferService implements the gRPC methods that run models.
type inferService struct{ *Gateway }

// metadataService implements the remaining gRPC methods and the gRPC health check.
type metadataService struct {
	*oip.Settings
	grpc_health_v1.UnimplementedHealthServer
	gateway *Gateway
}

var inferRoute = route.Named(route.Infer)

// beginRPC starts a gRPC call, which stands for the route with the given name.
func (g *Gateway) beginRPC(ctx context.Context, name, model, ref string) *call {
	c := g.begin(ctx, route.Match{Route: route.Named(name), Model: model, Version: ref})
	c.method = http.MethodPost
	c.path, _ = grpc.Method(ctx)
	c.client = g.clientOf(ctx)
	return c
}

// rpcCall admits a gRPC call, runs f, and counts and logs the result.
func rpcCall[T any](g *Gateway, c *call, f func(*call) (T, error)) (T, error) {
	ctx := c.ctx
	// A stream has no timeout, but each request on it does.
	if oip.IsStream(ctx) {
		var cancel context.CancelFunc
		c.ctx, cancel = context.WithTimeoutCause(ctx, g.cfg.Timeout, http1.ErrRequestTimeout)
		defer cancel()
	}
	err := g.admit(c, headerOf(ctx))
	var out T
	if err == nil {
		out, err = f(c)
		c.reservation.Leave()
	}
	status := http.StatusOK
	if err != nil {
		status, err = g.clientError(c, err)
		err = oip.Errorf(status, "%s", err)
	}
	g.finish(c, status, err)
	return out, err
}

// protoAnswer is like oip.Proto. The message counts toward the memory limit until the client has read it.
func protoAnswer[M proto.Message](c *call, from any, to M) (M, error) {
	const growth = 16 // a number in a list takes two bytes as JSON, and the decoded list is copied as it grows
	text, err := json.Marshal(from)
	if err != nil {
		return to, err
	}

	grpcserver.OnRelease(c.ctx, c.reservation.Release)
	if err := c.reserveAnswer(growth * len(text)); err != nil {
		return to, err
	}
	return oip.Proto(json.RawMessage(text), to)
}

// ModelInfer implements oip.InferServer.
func (g inferService) ModelInfer(ctx context.Context, in *oip.InferCall) (response *oip.Response, err error) {
	c := g.beginRPC(ctx, route.Infer, in.Model, in.Version)
	c.ids.Request = tracing.RPCRequestID(ctx, oip.IsStream(ctx), in.ID)
	defer func() {
		if response == nil { // also covers panics
			g.free(c)
		}
	}()
	response, err = rpcCall(g.Gateway, c, func(c *call) (*oip.Response, error) { return g.inferRPC(c, in) })
	if c.result.Cache != "" {
		_ = grpc.SetHeader(ctx, metadata.Pairs(cacheHeader, c.result.Cache)) // fails on a stream after the first response
	}
	if err != nil {
		return nil, err
	}
	response.Release = func() { g.free(c) }
	return response, nil
}

// inferRPC forwards the request and the response unchanged, unless the request is cacheable or has a queue timeout.
func (g *Gateway) inferRPC(c *call, in *oip.InferCall) (*oip.Response, error) {
	if in.Request.Timeout() > 0 || g.cachedVersion(c) != nil {
		return g.respond(c, &in.Request)
	}
	message := wire.Request{Header: messageHeader, Body: in.Parts()}
	a, err := g.forward(c, tensorPolicy(c, &in.Request), unchanged(message))
	if err != nil {
		return nil, err
	}
	if a.Status != http.StatusOK {
		return nil, a.AsError()
	}
	if a.Encoding() != oip.ContentProtobuf {
		return a.Decode()
	}
	return &oip.Response{Message: a.Body}, nil
}

var messageHeader = []http1.Field{{Name: "Content-Type", Value: oip.ContentProtobuf}}[:1:1]

func (r *metadataService) ServerLive(ctx context.Context, _ *pb.ServerLiveRequest) (*pb.ServerLiveResponse, error) {
	return rpcCall(r.gateway, r.gateway.beginRPC(ctx, route.Live, "", ""), func(*call) (*pb.ServerLiveResponse, error) {
		return &pb.ServerLiveResponse{Live: true}, nil
	})
}

func (r *metadataService) ServerReady(ctx context.Context, _ *pb.ServerReadyRequest) (*pb.ServerReadyResponse, error) {
	return rpcCall(r.gateway, r.gateway.beginRPC(ctx, route.Ready, "", ""), func(*call) (*pb.ServerReadyResponse, error) {
		return &pb.ServerReadyResponse{Ready: r.gateway.Ready() == nil}, nil
	})
}

func (r *metadataService) ModelReady(ctx context.Context, q *pb.ModelReadyRequest) (*pb.ModelReadyResponse, error) {
	ready, err := rpcCall(r.gateway, r.gateway.beginRPC(ctx, route.ModelReady, q.Name, q.Version),
		func(c *call) (bool, error) { return r.gateway.modelReady(c) == nil, nil })
	// As in Triton, an unknown model is merely not ready. The gateway may also lack its routes.
	if status := oip.StatusOf(err); status == http.StatusNotFound || status == http.StatusServiceUnavailable {
		err = nil
	}
	return &pb.ModelReadyResponse{Ready: ready}, err
}

func (r *metadataService) ServerMetadata(
	ctx context.Context, _ *pb.ServerMetadataRequest,
) (*pb.ServerMetadataResponse, error) {
	c := r.gateway.beginRPC(ctx, route.Server, "", "")
	return rpcCall(r.gateway, c, func(*call) (*pb.ServerMetadataResponse, error) {
		return oip.Proto(r.gateway.describeServer(), new(pb.ServerMetadataResponse))
	})
}

func (r *metadataService) ModelMetadata(
	ctx context.Context, q *pb.ModelMetadataRequest,
) (*pb.ModelMetadataResponse, error) {
	return rpcCall(r.gateway, r.gateway.beginRPC(ctx, route.Metadata, q.Name, q.Version),
		func(c *call) (*pb.ModelMetadataResponse, error) {
			m, _, err := r.gateway.metadata(c)
			if err != nil {
				return nil, err
			}
			return protoAnswer(c, m, new(pb.ModelMetadataResponse))
		})
}

func (r *metadataService) ModelConfig(ctx context.Context, q *pb.ModelConfigRequest) (*pb.ModelConfigResponse, error) {
	return rpcCall(r.gateway, r.gateway.beginRPC(ctx, route.Config, q.Name, q.Version),
		func(c *call) (*pb.ModelConfigResponse, error) {
			text, err := r.gateway.configuration(c)
			if err != nil {
				return nil, err
			}
			config, err := protoAnswer(c, text, new(pb.ModelConfig))
			return &pb.ModelConfigResponse{Config: config}, err
		})
}

func (r *metadataService) ModelStatistics(
	ctx context.Context, q *pb.ModelStatisticsRequest,
) (*pb.ModelStatisticsResponse, error) {
	c := r.gateway.beginRPC(ctx, route.Statistics, q.Name, q.Version)
	if q.Name == "" {
		c.route = route.Named(route.AllStatistics)
	}
	return rpcCall(r.gateway, c, func(c *call) (*pb.ModelStatisticsResponse, error) {
		s, err := r.gateway.statistics(c, headerOf(ctx))
		if err != nil {
			return nil, err
		}
		return protoAnswer(c, s, new(pb.ModelStatisticsResponse))
	})
}

func (r *metadataService) RepositoryIndex(
	ctx context.Context, q *pb.RepositoryIndexRequest,
) (*pb.RepositoryIndexResponse, error) {
	c := r.gateway.beginRPC(ctx, route.Index, "", "")
	return rpcCall(r.gateway, c, func(c *call) (*pb.RepositoryIndexResponse, error) {
		models, err := r.gateway.visibleModels(c, headerOf(ctx), acl.ModelRead, acl.ModelInfer)
		if err != nil {
			return nil, err
		}
		return protoAnswer(c, map[string]any{"models": index(models, q.Ready)}, new(pb.RepositoryIndexResponse))
	})
}

func (r *metadataService) RepositoryModelLoad(
	ctx context.Context, q *pb.RepositoryModelLoadRequest,
) (*pb.RepositoryModelLoadResponse, error) {
	return rpcCall(r.gateway, r.gateway.beginRPC(ctx, route.Control, q.ModelName, ""),
		func(*call) (*pb.RepositoryModelLoadResponse, error) { return nil, errControl })
}

func (r *metadataService) RepositoryModelUnload(
	ctx context.Context, q *pb.RepositoryModelUnloadRequest,
) (*pb.RepositoryModelUnloadResponse, error) {
	return rpcCall(r.gateway, r.gateway.beginRPC(ctx, route.Control, q.ModelName, ""),
		func(*call) (*pb.RepositoryModelUnloadResponse, error) { return nil, errControl })
}

// Check implements the gRPC health protocol. Both "" and the inference service name refer to this gateway.
func (r *metadataService) Check(
	_ context.Context, q *grpc_health_v1.HealthCheckRequest,
) (*grpc_health_v1.HealthCheckResponse, error) {
	if q.Service != "" && q.Service != pb.GRPCInferenceService_ServiceDesc.ServiceName {
		return nil, oip.Errorf(404, "unknown service %q; use ModelReady to check a model", errtext.Clip(q.Service))
	}
	if r.gateway.Ready() != nil {
		return &grpc_health_v1.HealthCheckResponse{Status: grpc_health_v1.HealthCheckResponse_NOT_SERVING}, nil
	}
	return &grpc_health_v1.HealthCheckResponse{Status: grpc_health_v1.HealthCheckResponse_SERVING}, nil
}
