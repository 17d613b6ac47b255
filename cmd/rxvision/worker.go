//go:build !laptop

package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/inference/onnxfile"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
	"github.com/rxvision/rxvision/worker"
	"github.com/rxvision/rxvision/worker/offline"
	"github.com/rxvision/rxvision/worker/ort"
)

func newWorker() *cobra.Command {
	var (
		c           worker.Config
		m           worker.Model
		identity    worker.Identity
		config      string
		probe       string
		prepareInto string
		work        batchFlags
		check       bool
		spare       bool
		selfTest    bool
	)
	cmd := &cobra.Command{
		Use:   "worker",
		Short: "Serve one model over the Open Inference Protocol",
		Long: `Serves one model, or one ensemble and its steps, over REST and gRPC on the same port. Agents run
this command for tasks that use the onnx driver. To serve a model yourself, use "rxvision serve".

With --check, the worker loads and tests the model, prints its metadata as JSON and exits.
If the model cannot be served, it prints {"error": …} and exits with code 3.`,
		Args: cobra.NoArgs,
	}
	run := workerFlags(cmd, &c)
	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		if spare {
			return awaitModel(cmd, local.ORTLibrary(c.Library))
		}
		if probe != "" {
			return probeProvider(cmd, local.ORTLibrary(c.Library), probe)
		}
		if selfTest {
			completeWorker(cmd, &c)
			return json.NewEncoder(cmd.OutOrStdout()).Encode(worker.SelfTest(cmd.Context(), c))
		}
		if m.Name == "" {
			m.Name = modelfiles.BaseName(m.Path)
		}
		if m.Config, err = modelConfig(config); err != nil {
			return err
		}
		version := m.Version
		if c.Repository != "" {
			m, err = fromRepository(c.Repository, m)
		}
		if prepareInto != "" && err == nil {
			if m.Version != version {
				return printFailure(cmd, fmt.Errorf("the task also uses version %s, and only the newest is prepared", m.Version))
			}
			return printFailure(cmd, worker.Prepare(cmd.Context(), m, local.ORTLibrary(c.Library), prepareInto))
		}
		if check {
			return checkModel(cmd, m, err, &c)
		}
		if err != nil {
			return err
		}
		c.Models = []worker.Model{m}
		if work.block != "" {
			return work.run(cmd, &c)
		}
		return run(cmd, mutualTLS(identity))
	}
	f := cmd.Flags()
	f.StringVar(&m.Path, "file", "", "ONNX file to serve; alternative to --repository")
	f.StringVar(&c.Repository,
		"repository", "", "Triton model repository that contains the model and, for an ensemble, its steps")
	f.StringVar(&m.Name, "model", "", "model name in URLs (default: the file name without its extension)")
	f.StringVar(&m.Version, "version", "1", "model version in URLs")
	f.StringVar(&config, "model-config", "",
		"Triton model configuration, as a config.pbtxt path or inline JSON (default: tuned automatically)")
	identityFlags(cmd, &identity)
	f.StringVar(&c.Published, "published", "", "address that is mapped to --listen in a private network (used by agents)")
	f.StringVar(&work.block, "batch", "", "inputs to run the model over instead of serving it, as JSON (used by agents)")
	f.StringVar(&work.digest, "digest", "", "digest of the model's version, for --batch (used by agents)")
	f.StringVar(&work.list, "batch-list", "", "file that names the inputs for --batch (used by evaluations)")
	f.StringVar(&work.action, "batch-action", "",
		"what --batch does instead of writing rows: describe, tensors or time (used by evaluations)")
	f.StringVar(&prepareInto, "prepare", "",
		"directory to write the model to, optimized for this host, instead of serving it (used by agents)")
	f.StringToStringVar(&c.Prepared, "prepared", nil,
		"directory that --prepare has written, as NAME/VERSION=DIR (used by agents)")
	f.BoolVar(&check, "check", false, "load the model, print its metadata and exit")
	f.StringVar(&probe, "probe", "", "execution provider to test instead of serving a model (used by agents)")
	f.BoolVar(&selfTest, "self-test", false, "test the provider with a built-in model (used by rxvision doctor --gpu)")
	f.StringVar(&c.Comparison, "cpu-comparison", worker.CompareFail,
		"effect of answers that differ from the CPU's: fail, warn, or done to skip the comparison")
	f.BoolVar(&spare, "spare", false, "load ONNX Runtime and wait for the agent to assign a model (used by agents)")
	return cmd
}

// batchFlags hold the work of a task with the block "batch".
type batchFlags struct{ block, digest, list, action string }

func (b *batchFlags) run(cmd *cobra.Command, c *worker.Config) error {
	var block map[string]string
	if err := json.Unmarshal([]byte(b.block), &block); err != nil {
		return fmt.Errorf("--batch: %w", err)
	}
	spec, err := batch.Parse(block)
	if err != nil {
		return fmt.Errorf("--batch: %w", err)
	}
	log, err := cli.NewLogger(cmd.ErrOrStderr(), "error") // a bad input has its row instead of a warning
	if err != nil {
		return err
	}
	completeWorker(cmd, c)
	work := offline.Config{Spec: *spec, Digest: b.digest, List: b.list, Action: b.action, Progress: cmd.OutOrStdout()}
	if err := offline.RunWithWorker(cmd.Context(), work, *c, log); err != nil {
		fmt.Fprintln(cmd.ErrOrStderr(), err)
		if errors.Is(err, offline.ErrInterrupted) {
			return cli.ExitCode(batch.ExitInterrupted) // with 0, the job would count as finished
		}
		return cli.ExitCode(batch.ExitFinal)
	}
	return nil
}

// completeWorker sets the fields that follow from the flags of workerFlags.
func completeWorker(cmd *cobra.Command, c *worker.Config) {
	c.Library = local.ORTLibrary(c.Library)
	c.Release = cli.Version
	providers, _ := cmd.Flags().GetStringSlice("provider") // cannot fail: the flag exists
	for _, name := range providers {
		c.Providers = append(c.Providers, ort.Provider{Name: name})
	}
}

// identityFlags adds the flags with which an agent passes a certificate.
func identityFlags(cmd *cobra.Command, identity *worker.Identity) {
	f := cmd.Flags()
	f.StringVar(&identity.CA,
		"tls-ca", "", "PEM file of the region's CA; enables mTLS and admits only gateways and this node's agent")
	f.StringVar(&identity.Cert, "tls-cert", "", "PEM file of the worker's certificate")
	f.StringVar(&identity.Key, "tls-key", "", "PEM file of the private key for --tls-cert")
	f.StringVar(&identity.Node, "tls-node", "", "ID of the node whose agent may connect")
}

// probeProvider runs a tiny model on an execution provider. If that fails, it prints the reason as JSON.
func probeProvider(cmd *cobra.Command, library, provider string) error {
	log, err := cli.NewLogger(cmd.ErrOrStderr(), "info")
	if err != nil {
		return err
	}
	if err = ort.Load(library, log); err == nil {
		err = ort.Probe(cmd.Context(), provider)
	}
	return printFailure(cmd, err)
}

// printFailure prints an error as JSON for the agent, and returns it. It does nothing for nil.
func printFailure(cmd *cobra.Command, err error) error {
	if err == nil {
		return nil
	}
	return errors.Join(err, json.NewEncoder(cmd.OutOrStdout()).Encode(oip.ErrorResponse{Error: err.Error()}))
}

// awaitModel runs a spare worker, which the agent starts before a task needs it. The worker loads ONNX Runtime, then
// waits for the agent to assign a model.
func awaitModel(cmd *cobra.Command, library string) error {
	log, err := cli.NewLogger(cmd.ErrOrStderr(), "info")
	if err != nil {
		return err
	}
	if err := ort.Load(library, log); err != nil {
		return err
	}
	args, err := proc.Await()
	if errors.Is(err, io.EOF) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("wait for a model: %w", err)
	}
	if code := cli.Run(cmd.Context(), newRoot, args, cmd.OutOrStdout(), cmd.ErrOrStderr()); code != cli.ExitOK {
		return cli.ExitCode(code)
	}
	return nil
}

// tlsLoader returns the certificates and TLS configuration for a worker that listens on address. Nil results mean
// plaintext.
type tlsLoader func(
	address string, log *slog.Logger, reg prometheus.Registerer,
) (m *pki.Material, secure *tls.Config, err error)

// workerFlags adds the flags shared by serve and worker, and returns a function that runs the worker with them.
func workerFlags(cmd *cobra.Command, c *worker.Config) func(cmd *cobra.Command, open tlsLoader) error {
	var logLevel string
	f := cmd.Flags()
	f.StringVar(&c.Listen, "listen", local.DefaultWorkerAddr,
		"listen address for REST and gRPC, as host:port; port 0 picks a free port")
	f.StringSliceVar(&c.Origins, "allow-origin", []string{http1.Local}, allowOriginHelp)
	f.StringVar(&c.Library, "ort-library", "",
		"path of the ONNX Runtime library (default: the one in ../lib, relative to this program)")
	f.StringSlice("provider", nil,
		`execution providers in order of preference: cpu, cuda, tensorrt, webgpu (default: cpu; `+
			`"rxvision serve" uses cuda,cpu if ONNX Runtime includes CUDA)`)
	f.IntVar(&c.GPUs, "gpus", 0, "number of GPUs to use, starting with the first visible CUDA device (default: 1)")
	f.Int64Var(&c.MemoryLimit, "gpu-memory", 0,
		"memory limit per GPU, in bytes, shared among the worker's models (default: no limit)")
	f.IntVar(&c.Processors, "processors", 0,
		"number of CPUs available to the worker (default: all CPUs that the process may run on)")
	f.IntVar(&c.Decoders, "decoders", 0, "maximum number of processes that decode images (default: --processors)")
	f.IntVar(&c.Threads, "threads", 0, "number of threads per model execution (default: 1)")
	f.IntVar(&c.MaxConcurrent, "max-concurrent", 0,
		"maximum number of concurrent model executions (default: --processors divided by --threads, "+
			"or 1 on CUDA and TensorRT)")
	f.IntVar(&c.MaxQueue, "max-queue", 0, "maximum number of queued requests (default: 1024)")
	f.Int64Var(&c.MaxBody, "max-body-bytes", 0, "maximum size of a request body, in bytes (default: 64 MiB)")
	f.Int64Var(&c.BodyMemory, "body-memory", 0,
		"memory limit for all request bodies together, in bytes; excess requests get HTTP 429 (default: "+
			"8 times --max-body-bytes)")
	f.DurationVar(&c.DrainDelay, "drain-delay", 0,
		"how long to keep accepting requests after a shutdown signal (default: no delay)")
	f.StringVar(&logLevel, "log-level", "info", "log level: debug, info, warn or error")
	return func(cmd *cobra.Command, open tlsLoader) error {
		completeWorker(cmd, c)
		log, err := cli.NewLogger(cmd.ErrOrStderr(), logLevel)
		if err != nil {
			return err
		}
		reg := bootstrap.NewMetrics()
		m, secure, err := open(cmp.Or(c.Published, c.Listen), log, reg)
		if err != nil {
			return err
		}
		scheme := "http"
		if c.TLS = secure; secure != nil {
			scheme = "https"
		}
		if c.Tracer, err = tracing.Open(cmd.Context(), "rxvision-worker", cli.Version, log); err != nil {
			return err
		}
		defer c.Tracer.Close()
		g, ctx := errgroup.WithContext(cmd.Context())
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		if m != nil {
			g.Go(func() error { return m.Run(ctx) })
		}
		g.Go(func() error {
			defer cancel()
			return worker.Run(ctx, *c, log, reg, func(addr string) {
				limitGarbage(c.BodyMemory)
				what := c.Repository
				for _, m := range c.Models {
					what = m.Path
					addr += "/v2/models/" + m.Name
				}
				fmt.Fprintf(cmd.OutOrStdout(), "serving %s on %s://%s\n", what, scheme, addr)
			})
		})
		return g.Wait()
	}
}

// limitGarbage makes the garbage collector of a loaded worker keep close to its limit for request bodies, in bytes.
// Otherwise, garbage would double them, and take the half of a task's memory that is meant for the model.
func limitGarbage(bodyMemory int64) {
	if bodyMemory > 0 && os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(int64(proc.MappedMemory()) + bodyMemory + bodyMemory/8)
	}
}

// fromRepository looks up a model in a Triton model repository. Settings in m.Config override those in the
// repository.
func fromRepository(repository string, m worker.Model) (worker.Model, error) {
	found, err := worker.Find(repository, m.Name)
	if err != nil || m.Config == nil {
		return found, err
	}
	if found.Config, err = modelconfig.Override(found.Config, m.Config); err != nil {
		return found, fmt.Errorf("model %s: apply the job's configuration overrides: %w", m.Name, err)
	}
	return found, nil
}

// checkModel prints the model's metadata, or the reason why the model cannot be served. A non-nil loadErr is reported
// as that reason.
func checkModel(cmd *cobra.Command, m worker.Model, loadErr error, c *worker.Config) error {
	var meta oip.ModelMetadata
	if loadErr == nil {
		meta, loadErr = worker.Check(cmd.Context(), m, c.Repository, local.ORTLibrary(c.Library))
	}
	if loadErr != nil {
		// Strip the node's local file name, which means nothing to the user who pushed the model.
		why := strings.TrimPrefix(loadErr.Error(), filepath.Base(m.Path)+": ")
		if err := json.NewEncoder(cmd.OutOrStdout()).Encode(oip.ErrorResponse{Error: why}); err != nil {
			return err
		}
		return cli.ExitCode(exitInvalid)
	}
	if meta.Properties == nil {
		meta.Properties = map[string]string{}
	}
	meta.Properties[modelconfig.MemoryProperty] = strconv.Itoa(worker.PeakMemoryMiB())
	if quantized, _ := onnxfile.IsQuantized(m.Path); quantized { // an ensemble has no file
		meta.Properties[modelconfig.QuantizedProperty] = "int8"
	}
	return json.NewEncoder(cmd.OutOrStdout()).Encode(meta)
}

// modelConfig parses a model configuration given as inline JSON or as a file path. It returns nil for "".
func modelConfig(from string) (*pb.ModelConfig, error) {
	if strings.HasPrefix(strings.TrimSpace(from), "{") {
		c, err := modelconfig.ParseJSON([]byte(from))
		if err != nil {
			return nil, fmt.Errorf("--model-config: %w", err)
		}
		return c, nil
	}
	if from == "" {
		return nil, nil
	}
	text, err := os.ReadFile(from)
	if err != nil {
		return nil, fmt.Errorf("--model-config: %w", err)
	}
	c, err := modelconfig.ParseText(text)
	if err != nil {
		return nil, fmt.Errorf("--model-config %s: %w", from, err)
	}
	return c, nil
}

// mutualTLS returns the tlsLoader for workers started by an agent. Without a certificate, it allows only loopback
// addresses.
func mutualTLS(id worker.Identity) tlsLoader {
	return func(address string, log *slog.Logger, reg prometheus.Registerer) (*pki.Material, *tls.Config, error) {
		if id == (worker.Identity{}) {
			return nil, nil, bootstrap.LoopbackOnly(map[string]string{"listen": address})
		}
		return id.Load(log, reg)
	}
}
