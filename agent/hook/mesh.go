package hook

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/consul"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

// The loopback ports on which tasks in a network namespace reach the node's Consul agent. They differ from Consul's
// defaults, because TensorFlow Serving and others use those.
const (
	ConsulHTTPPort = 18500
	ConsulGRPCPort = 18502
)

const (
	meshTimeout    = time.Minute // limits the preparation of a task
	revokeTimeout  = 5 * time.Second
	bootstrapFile  = "envoy_bootstrap.json"
	envoyImage     = "docker.io/envoyproxy/envoy:v${NOMAD_envoy_version}"
	firstAdminPort = 19001 // of Envoy, as in Nomad
)

// Mesh provides access to Consul's service mesh. See consul.Registry.
type Mesh interface {
	Address() string
	GRPCAddress() string
	EnvoyVersion() string
	ConfigureGateway(ctx context.Context, gatewayType, name string, entry json.RawMessage) error
	AwaitProxy(ctx context.Context, owner, service string) (id string, err error)
	CreateToken(ctx context.Context, accessor, service, description string) (secret string, err error)
	DeleteToken(ctx context.Context, accessor string) error
}

// meshHook prepares the proxy, gateway or native task of a service in the mesh. The task gets a Consul token that is
// valid only for that service, and never the node's own token.
type meshHook struct {
	base
	state struct{ Accessor string } // identifies the token of the current run
}

func newMesh(b base) Hook {
	h := &meshHook{base: b}
	h.load(&h.state)
	return h
}

func (h *meshHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	spec := h.task.Spec()
	service := spec.Group.MeshService(c.Task)
	if service == nil {
		return nil
	}
	if h.node.Mesh == nil {
		return errors.New("connect: Consul is disabled on this node")
	}
	ctx, cancel := context.WithTimeout(ctx, meshTimeout)
	defer cancel()
	scope := &cluster.ServiceScope{Node: h.node.Record(), Job: spec.Job, Alloc: c.Alloc}
	name := scope.Name(service)
	vars := map[string]string{"CONSUL_HTTP_ADDR": h.node.Mesh.Address()}
	if c.Network.Namespace != "" {
		vars["CONSUL_HTTP_ADDR"] = "127.0.0.1:" + strconv.Itoa(ConsulHTTPPort)
	}
	err := h.claim(ctx, c.Alloc.ID, append(service.LinkedServices(), name))
	if err == nil {
		err = h.issueToken(ctx, c, name, vars)
	}
	if err == nil && service.Proxied() {
		err = h.prepareProxy(ctx, c, name, service, vars)
	}
	if err != nil {
		return retryable(driver.EventSetupFailure, "setup_error", fmt.Errorf("connect: service %q: %w", name, err))
	}
	c.Env.AddDefaults(vars)
	return nil
}

// claim returns nil if the servers let the allocation use the names. It waits for an answer until ctx ends.
func (h *meshHook) claim(ctx context.Context, allocID string, names []string) error {
	for _, name := range names {
		err := h.node.ClaimName(ctx, allocID, name)
		for err != nil && !errors.As(err, new(consul.Refusal)) && sleep.For(ctx, time.Second) {
			err = h.node.ClaimName(ctx, allocID, name)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// issueToken creates the task's token, if Consul has ACLs enabled.
func (h *meshHook) issueToken(ctx context.Context, c *driver.Config, service string, vars map[string]string) error {
	if err := h.revoke(ctx); err != nil {
		return err
	}
	h.state.Accessor = uuid.NewString()
	h.save(h.state) // save first, so that the next agent can delete the token if this one dies
	secret, err := h.node.Mesh.CreateToken(ctx, h.state.Accessor, service, "rxvision allocation "+c.Alloc.ID)
	if secret == "" {
		if err == nil || errors.Is(err, fs.ErrPermission) { // after other errors, the token may exist
			h.forgetToken()
		}
		return err
	}
	c.Env.Hide(secret)
	vars["CONSUL_HTTP_TOKEN"] = secret
	return writeFile(c.Dir, "secrets/si_token", []byte(secret), privateMode(c.Sandbox), c.Owner)
}

func (h *meshHook) forgetToken() {
	h.state.Accessor = ""
	h.save(h.state)
}

// revoke deletes the token of the last run, if any.
func (h *meshHook) revoke(ctx context.Context) error {
	if h.state.Accessor == "" || h.node.Mesh == nil {
		return nil
	}
	if err := h.node.Mesh.DeleteToken(ctx, h.state.Accessor); err != nil {
		return fmt.Errorf("delete the Consul token with the accessor %s: %w", h.state.Accessor, err)
	}
	h.forgetToken()
	return nil
}

func (h *meshHook) AfterExit() {
	ctx, cancel := context.WithTimeout(context.Background(), revokeTimeout)
	defer cancel()
	if err := h.revoke(ctx); err != nil {
		h.task.Emit(driver.MessageEvent(driver.EventService,
			fmt.Sprintf("connect: cannot %v; unless the task restarts, remove it with `consul acl token delete`", err)))
	}
}

// configureGateway writes a gateway's configuration entry, if its type has one.
func (h *meshHook) configureGateway(ctx context.Context, name string, c *cluster.Connect) error {
	for _, entry := range []json.RawMessage{c.Gateway.Ingress, c.Gateway.Terminating} {
		if entry != nil {
			return h.node.Mesh.ConfigureGateway(ctx, c.Role(), name, entry)
		}
	}
	return nil
}

// prepareProxy waits for the registration of a sidecar or gateway, and writes Envoy's bootstrap file.
func (h *meshHook) prepareProxy(
	ctx context.Context, c *driver.Config, name string, service *cluster.Service, vars map[string]string,
) (err error) {
	if vars["CONNECT_PROXY_ID"], err = h.node.Mesh.AwaitProxy(ctx, c.Alloc.ID, name); err != nil {
		return err
	}
	adminIP := "127.0.0.2"
	vars["CONSUL_GRPC_ADDR"] = "127.0.0.1:" + strconv.Itoa(ConsulGRPCPort)
	if c.Network.Namespace == "" { // the gateways of a node must not collide
		sum := sha256.Sum256([]byte(c.Alloc.ID))
		adminIP = fmt.Sprintf("127.%d.%d.2", sum[0], sum[1])
		vars["CONSUL_GRPC_ADDR"] = h.node.Mesh.GRPCAddress()
	}
	sameName := func(s *cluster.Service) bool { return s.Name == service.Name }
	index := slices.IndexFunc(h.task.Spec().Group.Services, sameName)
	admin := adminIP + ":" + strconv.Itoa(firstAdminPort+index)
	vars[cluster.PlainEnvName("NOMAD_ENVOY_ADMIN_ADDR_"+name)] = admin
	c.Env.AddDefaults(map[string]string{"NOMAD_envoy_version": h.node.Mesh.EnvoyVersion()})
	c.Env.DefaultProperties(map[string]string{
		"meta.connect.sidecar_image":     envoyImage,
		"meta.connect.gateway_image":     envoyImage,
		"meta.connect.log_level":         "info",
		"meta.connect.proxy_concurrency": "1",
	})

	// Consul's own program translates the proxy's config block. That block is the job's, so the program runs in the
	// job's network, without privileges, with limits and with only the task's token.
	command := proc.Spec{
		Path: "consul", Args: []string{"connect", "envoy", "-bootstrap", "-admin-bind", admin},
		Env: []string{"PATH=" + os.Getenv("PATH")},
	}
	h.node.Drivers.Confine(c, &command)
	for key, value := range vars {
		command.Env = append(command.Env, key+"="+value)
	}
	if service.Connect.Gateway != nil {
		if err := h.configureGateway(ctx, name, service.Connect); err != nil {
			return err
		}
		command.Args = append(command.Args, "-gateway", service.Connect.Role())
	}
	bootstrap, err := proc.Output(ctx, command)
	switch {
	case err == nil:
		return writeFile(c.Dir, filepath.Join("secrets", bootstrapFile), bootstrap, privateMode(c.Sandbox), c.Owner)
	case bytes.Contains(c.Task.Config, []byte(bootstrapFile)):
		return fmt.Errorf("create Envoy's bootstrap file, which needs the consul program in the agent's PATH: %w", err)
	}
	c.Notice("No " + bootstrapFile + " was written: " + err.Error()) // another proxy may not need it
	return nil
}
