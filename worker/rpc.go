package worker

import (
	"context"
	"math"
	"net/http"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/grpcserver"
)

// Limits of a gRPC connection.
const (
	maxStreams = 1024 // concurrent calls
)

// rpcServer returns the worker's gRPC server. Its connections come from http1, which has already verified the peer.
func (w *worker) rpcServer() *grpcserver.Server {
	server := grpcserver.New(grpcserver.Config{
		Codec: oip.Codec(), MaxMessage: int(min(w.config.MaxBody, math.MaxInt32)), MessageSetting: bodySetting,
		MaxStreams: maxStreams, MaxHeader: maxHeader,
		MessageTimeout: bodyTimeout, CallTimeout: maxRequest, IdleTimeout: idleTimeout, Align: oip.FirstTensor,
		Admit: func(ctx context.Context, _ string, _ int, _ []byte) (grpcserver.Holder, error) {
			return nil, w.tokens.authorize(ctx)
		},
		Hold: w.bodies.reserve, ErrorLog: w.log,
	})
	all := grpc.ServiceRegistrar(server)
	if len(w.tokens) > 0 {
		all = authRegistrar{server, w.tokens}
	}

	r := &rpc{Settings: w.settings(), worker: w}
	oip.RegisterServer(all, inferenceService{w}, r)
	grpc_health_v1.RegisterHealthServer(all, r)
	oip.RegisterReflection(all)
	return server
}

// inferenceService implements the gRPC methods that run models.
type inferenceService struct{ *worker }

// rpc implements the model management methods and the gRPC health check.
type rpc struct {
	*oip.Settings
	grpc_health_v1.UnimplementedHealthServer
	worker *worker
}

// ModelInfer implements oip.InferServer.
func (w inferenceService) ModelInfer(ctx context.Context, c *oip.InferCall) (_ *oip.Response, err error) {
	read := time.Now()
	start := grpcserver.ArrivalTime(ctx)
	if start.IsZero() { // messages on a stream have no arrival time
		start = read
	}
	ids := tracing.IDs{Request: tracing.RPCRequestID(ctx, oip.IsStream(ctx), c.ID)}
	defer func() {
		if err != nil {
			err = oip.Errorf(w.inferFailed(ctx, c.Model, ids, err), "%s", err)
		}
	}()
	s, m, err := w.repository.find(c.Model, c.Version)
	if err != nil {
		return nil, err
	}
	defer m.life.RUnlock()
	if !oip.IsStream(ctx) {
		_ = grpc.SetHeader(ctx, metadata.Pairs(oip.HeaderModelVersion, s.Version)) // fails only if the call has ended
	}
	header := func(name string) string { return strings.Join(metadata.ValueFromIncomingContext(ctx, name), ",") }
	span := w.trace(s, start, ids.Request, header(tracing.Parent), header(tracing.State))
	ids.Span = span
	defer func() {
		span.End(err)
		if err != nil {
			s.stats.failedWith(err, time.Since(start))
		}
	}()
	result, t, err := w.runModel(span.NewContext(ctx), m, &c.Request)
	if err != nil {
		return nil, err
	}
	t.input += read.Sub(start)
	t.addToSpan(span, start)
	s.stats.succeeded(m.rows(&c.Request), t)
	executed := time.Now()
	return &oip.Response{ModelName: s.Name, ModelVersion: s.Version, ID: c.ID, Outputs: result.outputs, Release: func() {
		result.release()
		s.stats.sent(time.Since(executed))
	}}, nil
}

func (r *rpc) ServerLive(context.Context, *pb.ServerLiveRequest) (*pb.ServerLiveResponse, error) {
	return &pb.ServerLiveResponse{Live: true}, nil
}

func (r *rpc) ServerReady(context.Context, *pb.ServerReadyRequest) (*pb.ServerReadyResponse, error) {
	return &pb.ServerReadyResponse{Ready: r.worker.checkReady("", "") == nil}, nil
}

func (r *rpc) ModelReady(_ context.Context, req *pb.ModelReadyRequest) (*pb.ModelReadyResponse, error) {
	// As in Triton, an unknown model is merely not ready.
	return &pb.ModelReadyResponse{Ready: req.Name != "" && r.worker.checkReady(req.Name, req.Version) == nil}, nil
}

func (r *rpc) ServerMetadata(context.Context, *pb.ServerMetadataRequest) (*pb.ServerMetadataResponse, error) {
	return oip.Proto(r.worker.describeServer(), new(pb.ServerMetadataResponse))
}

func (r *rpc) ModelMetadata(_ context.Context, req *pb.ModelMetadataRequest) (*pb.ModelMetadataResponse, error) {
	m, err := r.worker.describe(req.Name, req.Version)
	if err != nil {
		return nil, err
	}
	return oip.Proto(m, new(pb.ModelMetadataResponse))
}

func (r *rpc) ModelConfig(_ context.Context, req *pb.ModelConfigRequest) (*pb.ModelConfigResponse, error) {
	c, err := r.worker.modelConfig(req.Name, req.Version)
	return &pb.ModelConfigResponse{Config: c}, err
}

func (r *rpc) ModelStatistics(_ context.Context, req *pb.ModelStatisticsRequest) (*pb.ModelStatisticsResponse, error) {
	s, err := r.worker.statistics(req.Name, req.Version)
	if err != nil {
		return nil, err
	}
	return oip.Proto(s, new(pb.ModelStatisticsResponse))
}

func (r *rpc) RepositoryIndex(_ context.Context, req *pb.RepositoryIndexRequest) (*pb.RepositoryIndexResponse, error) {
	models, err := r.worker.repository.index(req.Ready)
	if err != nil {
		return nil, err
	}
	return oip.Proto(map[string]any{"models": models}, new(pb.RepositoryIndexResponse))
}

func (r *rpc) RepositoryModelLoad(
	ctx context.Context, req *pb.RepositoryModelLoadRequest,
) (*pb.RepositoryModelLoadResponse, error) {
	parameters := map[string]any{}
	for key, p := range req.Parameters {
		parameters[key] = p.GetStringParam()
	}
	config, err := loadParameters(parameters)
	if err == nil {
		err = r.worker.load(ctx, req.ModelName, config)
	}
	return new(pb.RepositoryModelLoadResponse), err
}

func (r *rpc) RepositoryModelUnload(
	_ context.Context, req *pb.RepositoryModelUnloadRequest,
) (*pb.RepositoryModelUnloadResponse, error) {
	return new(pb.RepositoryModelUnloadResponse), r.worker.unload(req.ModelName,
		req.Parameters["unload_dependents"].GetBoolParam())
}

// Check implements the gRPC health protocol. An empty name or the inference service's name refers to the worker. Any
// other name refers to a model.
func (r *rpc) Check(
	_ context.Context, req *grpc_health_v1.HealthCheckRequest,
) (*grpc_health_v1.HealthCheckResponse, error) {
	name := req.Service
	if name == pb.GRPCInferenceService_ServiceDesc.ServiceName {
		name = ""
	}
	err := r.worker.checkReady(name, "")
	if oip.StatusOf(err) == http.StatusNotFound { // this call needs no token, so do not list the models
		return nil, oip.Errorf(http.StatusNotFound, "unknown service %q: use a model's name, or none", errtext.Clip(name))
	}
	resp := &grpc_health_v1.HealthCheckResponse{Status: grpc_health_v1.HealthCheckResponse_SERVING}
	if err != nil {
		resp.Status = grpc_health_v1.HealthCheckResponse_NOT_SERVING
	}
	return resp, nil
}
