package jobspec

import (
	"cmp"
	"encoding/json"
	"net/url"
	"strings"
	"time"
	"unicode"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/route"
)

const (
	defaultServerDrain = 5 * time.Minute
	maxServerText      = 1024 // bytes in a name, a path or a source
)

// modelServer parses the rx_model keys of a task, and sets its Model and Server.
func (c *checker) modelServer(t *cluster.Task, path string) {
	path = join(path, "meta")
	ref, serves := t.Meta[cluster.MetaModel]
	for _, key := range sortedKeys(t.Meta) {
		value := t.Meta[key]
		switch {
		case metaKeys[key].Level != cluster.LevelTask || !strings.HasPrefix(key, cluster.MetaModel+"_"):
		case !serves:
			c.errorf(join(path, key), "has no effect without %s", cluster.MetaModel)
		case value == "" || len(value) > maxServerText || strings.ContainsFunc(value, unicode.IsControl):
			c.errorf(join(path, key), "must be one line of 1 to %d bytes", maxServerText)
		case hasReference(value):
			c.errorf(join(path, key), "cannot refer to a node's variables: servers and gateways read it too")
		}
	}
	if _, startsWorkers := t.Meta[cluster.MetaWorker]; startsWorkers {
		c.workerModel(t, join(path, cluster.MetaWorker))
		return
	}
	if !serves {
		return
	}
	if t.Driver == DriverONNX {
		c.errorf(join(path, cluster.MetaModel),
			"is for tasks with their own server: the onnx driver takes model in its config")
		return
	}
	model, err := ParseModelRef(ref)
	if err != nil {
		c.errorf(join(path, cluster.MetaModel), "%v", err)
		return
	}
	if metaBool(t.Meta, cluster.MetaModelProgram) {
		t.Model, t.Server = model, c.programServer(t, path)
		return
	}
	if t.Meta[cluster.MetaModelSource] != "" && (model.Alias != "" || model.Version != 0) {
		c.errorf(join(path, cluster.MetaModel),
			"%s: expected a name without a version or alias, because %s registers a version",
			quote(ref), cluster.MetaModelSource)
	}

	s := &cluster.ModelServer{
		Protocol: t.Meta[cluster.MetaModelProtocol],
		Port:     cmp.Or(t.Meta[cluster.MetaModelPort], defaultServingPort),
		Name:     cmp.Or(t.Meta[cluster.MetaModelName], model.Name),
		Health:   t.Meta[cluster.MetaModelHealth],
		Slots:    metaInt(t.Meta, cluster.MetaModelSlots),
		Drain:    cmp.Or(metaDuration(t.Meta, cluster.MetaModelDrain), defaultServerDrain),
	}
	if _, err := url.ParseRequestURI(s.Health); s.Health != "" && (err != nil || s.Health[0] != '/') {
		c.errorf(join(path, cluster.MetaModelHealth), "%s is not a path such as /health", quote(s.Health))
	}
	switch s.Protocol {
	case cluster.ProtocolOIP:
		s.Health = cmp.Or(s.Health, "/v2/models/"+url.PathEscape(s.Name)+"/ready")
	case cluster.ProtocolOpenAI, cluster.ProtocolHTTP:
		s.Health = cmp.Or(s.Health, "/health")
	default:
		c.errorf(join(path, cluster.MetaModelProtocol),
			`is %s: use "openai" for the OpenAI API, "oip" for the Open Inference Protocol, or "http" for a plain service`,
			quote(s.Protocol))
	}
	c.checkRelayKeys(t.Meta, s.Protocol, path)
	t.Model = model
	t.Server = s
}

// workerModel sets the Model of a task with the key rx_worker.
func (c *checker) workerModel(t *cluster.Task, path string) {
	model, err := ParseModelRef(t.Meta[cluster.MetaWorker])
	switch {
	case err != nil:
		c.errorf(path, "%v", err)
	case t.Meta[cluster.MetaModel] != "":
		c.errorf(path, "cannot be combined with %s: a task has one model", cluster.MetaModel)
	case t.Driver != DriverExec && t.Driver != DriverRawExec:
		c.errorf(path, "needs the driver exec or raw_exec, which can run the node's worker program")
	case model.Version == 0:
		c.errorf(path, "needs a version, as in NAME:3")
	default:
		t.Model = model
	}
}

// checkRelayKeys checks the keys that only some protocols have.
func (c *checker) checkRelayKeys(meta map[string]string, protocol, path string) {
	c.checkEngine(meta, path)
	for _, key := range []string{cluster.MetaModelTimeout, cluster.MetaModelQueueTimeout} {
		if metaDuration(meta, key) > 0 && protocol == cluster.ProtocolOIP {
			c.errorf(join(path, key), `has no effect with "oip": set the gateway's --timeout, or a timeout in each request`)
		}
	}

	list, listed := meta[cluster.MetaModelPaths]
	at := join(path, cluster.MetaModelPaths)
	switch _, err := route.ParseServicePaths(list); {
	case protocol != cluster.ProtocolHTTP && listed:
		c.errorf(at, `has no effect unless rx_model_protocol is "http"`)
	case protocol == cluster.ProtocolHTTP && !listed:
		c.errorf(at, `is missing: list what callers may reach, such as "POST /predict, GET /items/*"`)
	case listed && err != nil:
		c.errorf(at, "%v", err)
	}
}

// needsOwnNetwork reports whether a task's model server must run in a network namespace of its group. In the node's,
// all tasks of the node could reach it. A container has a network of its own, where the proxy could not.
func (c *checker) needsOwnNetwork(t *cluster.Task) bool {
	return t.Server != nil && (c.options.TLS || t.Driver == DriverDocker || t.Driver == DriverPodman)
}

// checkModelServer checks the group of a task with its own model server. It must run before servingPorts, because it
// chooses the network mode of a group without a network block.
func (c *checker) checkModelServer(g *cluster.TaskGroup, path string) {
	for _, t := range g.Tasks {
		if t.Server == nil {
			continue
		}
		at := join(path, "task."+t.Name+".meta."+cluster.MetaModel)
		for _, other := range g.Tasks {
			if other != t && other.Model != nil {
				c.errorf(at, "task %s serves a model too: move one of them to another group", quote(other.Name))
			}
		}
		if g.Gang != nil {
			c.errorf(at, "cannot be used in a gang: every allocation of the group must be able to answer requests")
		}
		if t.Lifecycle.Once() {
			c.errorf(at, "cannot be used in a task that runs once: remove its lifecycle block")
		}
		var config struct {
			Mode any `json:"network_mode"`
		}
		if json.Unmarshal(t.Config, &config) == nil && config.Mode != nil && config.Mode != "" {
			c.errorf(join(path, "task."+t.Name+".config.network_mode"),
				"would take the model server out of the group's network, where its proxy runs: remove it")
		}

		switch {
		case !c.needsOwnNetwork(t):
		case len(g.Networks) == 0:
			g.Networks = []*cluster.NetworkResource{{Mode: cluster.NetworkBridge}}
		case !g.Network().Private():
			c.errorf(join(path, "network.mode"),
				`is "host", but only its proxy may reach the model server of task %s: use "bridge"`, quote(t.Name))
		}
	}
}
