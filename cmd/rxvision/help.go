package main

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/internal/cli"
)

// manyFlags is the number of flags from which a command's help groups them.
const manyFlags = 15

// commonFlags lists the flags that a command's help shows first, by the command's path.
var commonFlags = map[string]string{
	"dev":          "demo simulate-gpus data-dir http-addr gateway-addr mlflow python feature-store log-level stop",
	"server":       "config data-dir name region http-addr rpc-addr raft-addr bootstrap-expect retry-join blobs log-level",
	"agent":        "config data-dir server discover name datacenter node-pool task-addr gpus raw-exec log-level",
	"gateway":      "config data-dir server discover name http-addr timeout log-level",
	"run":          "gpus nodes memory spot data mount sweep parallel resume after port image name detach print",
	"serve":        "model repository listen provider labels",
	"worker":       "file repository model listen provider",
	"model push":   "description namespace files labels",
	"model deploy": "gpus replicas memory alias namespace print labels",
}

// topics assigns the other flags by the beginnings of their names. The first match wins.
var topics = []struct{ title, prefixes string }{
	{"Connection", "address ca-cert json"},
	{"Images", "image-size mean std scale channel-order layout resize crop-pct fill filter decode task= output act"},
	{"Addresses", "http-addr http-advertise rpc- raft- grpc- gateway- agent-http trusted-proxy allow-origin"},
	{"TLS and access", "tls- http-tls node-ca- intro- acl jwt- token- oidc- keyring- region"},
	{"Models and GPUs", "blobs max-model keep-deleted ort- nvml- gpu provider health- spare- threads processors model-"},
	{"Tasks", "allow-user allow-unisolated task-users host-path cgroup disable-remote stop-tasks reserve- overhead- spot"},
	{"Containers", "container- docker- podman- cdi- image-cache registry-"},
	{"Networks", "bridge- cni- host-network allow-bridge allow-metadata allow-check allow-artifact dynamic-port"},
	{"Storage", "host-volume allow-volume artifact- min-free cache record-"},
	{"Limits", "max- client- namespace-share min-upload hold hedge- drain- stream- body-"},
	{"Retention", "job-gc eval-gc batch-eval deployment-gc node-gc"},
	{"Backups", "backup standby site fencing recovery- promote- archive-"},
	{"Monitoring", "audit- log-store spool- prometheus- cost- enable-debug"},
	{"Consul", "consul-"},
	{"Vault", "vault-"},
	{"MLflow and Feast", "mlflow- feature"},
}

// groupFlags assigns a topic to each flag of the commands that have many.
func groupFlags(cmd *cobra.Command) {
	for _, sub := range cmd.Commands() {
		groupFlags(sub)
	}
	var flags []*pflag.Flag
	cmd.Flags().VisitAll(func(f *pflag.Flag) { flags = append(flags, f) })
	common := strings.Fields(commonFlags[strings.TrimPrefix(cmd.CommandPath(), "rxvision ")])
	if len(flags) < manyFlags || len(common) == 0 {
		return
	}

	for _, f := range flags {
		begins := func(prefix string) bool { return strings.HasPrefix(f.Name+"=", prefix) }
		i := slices.IndexFunc(topics, func(t struct{ title, prefixes string }) bool {
			return slices.ContainsFunc(strings.Fields(t.prefixes), begins)
		})
		switch {
		case slices.Contains(common, f.Name):
			cli.SetTopic(f, 0, "Common flags")
		case i >= 0:
			cli.SetTopic(f, 1+i, topics[i].title)
		}
	}
}
