//go:build !laptop

package main

import (
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/cmd/internal/recoverycmd"
	"github.com/rxvision/rxvision/scheduler"
	"github.com/rxvision/rxvision/server"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/logsearch"
)

// addServerFlags adds a flag for each setting of a server. The current values in c become the defaults.
func addServerFlags(f *pflag.FlagSet, c *server.Config) {
	f.StringVar(&c.DataDir, "data-dir", c.DataDir,
		"directory for the Raft log, snapshots and models")
	f.StringVar(&c.SetupFile, "setup-file", "",
		`encrypted settings from "rxvision server init", to pass on to the other servers and the backup (default: none)`)
	f.StringVar(&c.Name, "name", c.Name, "server name")
	f.StringVar(&c.Region, "region", c.Region, "region of this server")
	f.StringVar(&c.Datacenter, "datacenter", c.Datacenter, "datacenter of this server")

	f.StringVar(&c.HTTP.Listen, "http-addr", c.HTTP.Listen, "listen address of the HTTP API")
	f.StringVar(&c.RPC.Listen, "rpc-addr", c.RPC.Listen, "listen address for agents and gateways")
	f.StringVar(&c.Raft.Listen, "raft-addr", c.Raft.Listen, "listen address for the other servers")
	f.StringVar(&c.HTTP.Advertise, "http-advertise", "", "host:port to advertise for the HTTP API (default: --http-addr)")
	f.StringVar(&c.RPC.Advertise, "rpc-advertise", "",
		"host:port to advertise to agents and gateways (default: --rpc-addr)")
	f.StringVar(&c.Raft.Advertise, "raft-advertise", "",
		"host:port to advertise to the other servers (default: --raft-addr)")
	f.IntVar(&c.BootstrapExpect, "bootstrap-expect", c.BootstrapExpect,
		"number of servers that bootstrap a new region: 1, 3 or 5; use 0 to only join an existing region")
	f.StringSliceVar(&c.RetryJoin, "retry-join", nil,
		"Raft address of a server to join, or consul://SERVICE; retried until it responds; repeatable")

	f.BoolVar(&c.Dev, "dev", false, "disable TLS and ACLs; allowed only on loopback addresses")
	f.BoolVar(&c.SingleUser, "single-user", false,
		"with --dev, lift the default limits on a namespace's state, names in Consul and canary queries")
	f.StringVar(&c.TLS.CA, "tls-ca", "", "PEM file of the region's CA")
	f.StringVar(&c.TLS.Cert, "tls-cert", "", "PEM file of this server's certificate")
	f.StringVar(&c.TLS.Key, "tls-key", "", "PEM file of the private key for --tls-cert")
	f.StringVar(&c.HTTPSCert, "http-tls-cert", "",
		"PEM file of your own certificate for the console and the API, used for the names in it (default: --tls-cert)")
	f.StringVar(&c.HTTPSKey, "http-tls-key", "", "PEM file of the private key for --http-tls-cert")
	f.StringVar(&c.TLS.NodeCACert, "node-ca-cert", "",
		"PEM file of the CA that signs node, gateway and worker certificates")
	f.StringVar(&c.TLS.NodeCAKey, "node-ca-key", "", "PEM file of the private key for --node-ca-cert")
	f.BoolVar(&c.ACL, "acl", c.ACL, `require ACL tokens (see "nomad acl bootstrap"); ignored with --dev`)
	f.BoolVar(&c.EnableDebug, "enable-debug", false, enableDebugUsage)

	f.StringVar(&c.Blobs, "blobs", "",
		"model artifact store: file:///DIR?shared=true for a directory that all servers share, "+
			"or an s3://, gs:// or azblob:// URL with credentials from the environment (default: "+
			"a directory in --data-dir for a single server, otherwise none)")
	f.StringVar(&c.BlobsSecret, "blobs-vault-secret", "",
		"path in Vault of the credentials for --blobs, such as rxvision-kv/data/blobs (default: from the environment)")
	f.Int64Var(&c.MaxModelBytes, "max-model-bytes", c.MaxModelBytes, "maximum size of a model version, in bytes")
	f.DurationVar(&c.KeepDeletedModels, "keep-deleted-models", c.KeepDeletedModels,
		"how long to keep the files of a deleted model version, for snapshots that you save yourself; "+
			"the backup and scheduled archives extend it")

	f.DurationVar(&c.HeartbeatTTL, "min-heartbeat-ttl", c.HeartbeatTTL,
		"time without a heartbeat before a node gets no more requests or allocations; large regions wait longer")
	f.DurationVar(&c.LostAfter, "node-lost-after", c.LostAfter,
		"time without a heartbeat before a node's allocations are lost; four times as long if its agent announced a restart")
	f.DurationVar(&c.CostInterval, "cost-interval", c.CostInterval,
		"interval between updates of the GPU cost report and its metrics; at least twice the scrape interval")
	f.StringVar(&c.Prometheus, "prometheus-address", "",
		"URL of the Prometheus server for rx_canary_query and the console's charts, such as http://prometheus:9090")
	f.StringArrayVar(&c.FeatureStores, "feature-store", nil,
		"feature_store.yaml of a Feast project that jobs may name, as on the gateways; only the registry is read; "+
			"repeatable")
	f.StringVar(&c.GatewayURL, "gateway-url", "",
		"URL of the inference API, where the console sends photos and tensors with the user's token")

	addRetentionFlags(f, &c.Retention)
	addLimitFlags(f, &c.Limits)
	addLogStoreFlags(f, &c.LogStore)
	addMLflowFlags(f, &c.MLflow)
	addKeyringFlags(f, &c.Keyring)
	addBackupFlags(f, &c.Backup)
	addArchiveFlags(f, &c.Archives)
	f.AddFlagSet(auditFlags(&c.Audit))
	f.AddFlagSet(consulAddressFlags(&c.Consul.Config))
	addConsulRegisterFlags(f, &c.Consul, "this server")
	f.BoolVar(&c.ConsulTaskIdentity, "consul-task-identity", false,
		"make the tasks of newly submitted jobs log in to Consul if they or their groups have a consul block")
	addProcessVaultFlags(f, &c.Vault)
}

func addRetentionFlags(f *pflag.FlagSet, r *scheduler.Retention) {
	f.DurationVar(&r.JobGCInterval, "job-gc-interval", r.JobGCInterval,
		"interval between garbage collection runs on the leader")
	f.DurationVar(&r.JobGCThreshold, "job-gc-threshold", r.JobGCThreshold, "how long to keep finished jobs")
	f.DurationVar(&r.EvalGCThreshold, "eval-gc-threshold", r.EvalGCThreshold,
		"how long to keep finished evaluations and allocations")
	f.DurationVar(&r.BatchEvalGCThreshold, "batch-eval-gc-threshold", r.BatchEvalGCThreshold,
		"how long to keep finished evaluations and allocations of batch jobs")
	f.DurationVar(&r.DeploymentGCThreshold, "deployment-gc-threshold", r.DeploymentGCThreshold,
		"how long to keep finished deployments")
	f.DurationVar(&r.NodeGCThreshold, "node-gc-threshold", r.NodeGCThreshold, "how long to keep nodes that are down")
}

func addLimitFlags(f *pflag.FlagSet, l *api.Limits) {
	f.IntVar(&l.BlockingQueries, "max-blocking-queries", l.BlockingQueries,
		"maximum number of concurrent blocking queries; excess requests get HTTP 429")
	f.IntVar(&l.NodeCalls, "max-node-calls", l.NodeCalls,
		"maximum number of concurrent log, file, exec and statistics requests per node; excess requests get HTTP 429")
	f.IntVar(&l.Uploads, "max-uploads", l.Uploads,
		"maximum number of concurrent model uploads; further pushes wait")
	f.IntVar(&l.Downloads, "max-downloads", l.Downloads,
		"maximum number of concurrent artifact and snapshot downloads; excess requests get HTTP 429")
	f.IntVar(&l.Plans, "max-plans", l.Plans,
		"maximum number of job plans and explanations computed concurrently; excess requests wait")
	f.IntVar(&l.Parses, "max-parses", l.Parses,
		"maximum number of job files parsed concurrently; excess requests wait")
	f.IntVar(&l.LogSearches, "max-log-searches", l.LogSearches,
		"maximum number of concurrent searches of the log store; excess requests wait")
	f.IntVar(&l.LogFollows, "max-log-follows", l.LogFollows,
		"maximum number of log searches that follow new lines; excess requests get HTTP 429")
	f.IntVar(&l.Connections, "max-connections", l.Connections,
		"maximum number of open HTTP API connections; excess connections are closed")
	f.IntVar(&l.ClientShare, "client-share", l.ClientShare,
		"percentage of each concurrency limit that one client (token or address) may use, after subtracting others' usage")
	f.IntVar(&l.NamespaceShare, "namespace-share", l.NamespaceShare,
		"percentage of each concurrency limit that one namespace may use, after subtracting others' usage")
	f.IntVar(&l.UploadRate, "min-upload-rate", l.UploadRate,
		"minimum upload speed, in bytes per second; slower uploads are aborted")
}

func addMLflowFlags(f *pflag.FlagSet, c *server.MLflowConfig) {
	f.StringVar(&c.URL, "mlflow-url", "",
		"URL of the MLflow server to proxy, such as https://mlflow.example.com:5000 (default: no MLflow)")
	f.StringVar(&c.Listen, "mlflow-addr", "",
		"listen address of the proxy for MLflow's API and UI (default: port "+server.DefaultMLflowPort+
			" on the host of --http-addr)")
	f.StringVar(&c.Artifacts, "mlflow-artifacts", "",
		"this site's bucket of MLflow's artifacts, to include in the backup, such as "+
			"s3://BUCKET?region=REGION&prefix=mlflow/ (default: none)")
	f.StringVar(&c.ArtifactsSecret, "mlflow-artifacts-vault-secret", "",
		"path in Vault of the credentials for --mlflow-artifacts (default: those in the environment)")
	f.StringVar(&c.CAFile, "mlflow-ca", "", "PEM file of the CA of --mlflow-url (default: the system's CAs)")
	f.StringVar(&c.User, "mlflow-user", c.User, "user name for --mlflow-url")
	f.StringVar(&c.PasswordFile, "mlflow-password-file", "",
		"file with the password for --mlflow-url, read for each request (default: no authentication)")
}

func addLogStoreFlags(f *pflag.FlagSet, c *logsearch.Config) {
	f.StringVar(&c.URL, "log-store", "",
		`URL of the VictoriaLogs server that "rxvision logs" searches, such as https://logs.example.com:9428`)
	f.StringVar(&c.CAFile, "log-store-ca", "", "PEM file of the CA of --log-store (default: the system's CAs)")
	f.StringVar(&c.User, "log-store-user", c.User, "user name for --log-store")
	f.StringVar(&c.PasswordFile, "log-store-password-file", "",
		"file with the password for --log-store, read for each search (default: no authentication)")
}

func addKeyringFlags(f *pflag.FlagSet, c *server.KeyringConfig) {
	f.StringVar(&c.File, "keyring-key-file", "",
		`file from "rxvision keyring create-key", the same on all servers (default: `+
			"a new file in --data-dir for a single server, otherwise none, which disables variables and identities)")
	f.StringVar(&c.TransitKey, "keyring-transit-key", "",
		"key in Vault's transit engine that encrypts the keyring, as MOUNT/NAME; a key file then only decrypts "+
			"(default: none)")
	f.StringVar(&c.PreviousTransitKey, "keyring-previous-transit-key", "",
		"transit key that only decrypts, for a move to a key file or another transit key, as MOUNT/NAME (default: none)")
	f.DurationVar(&c.Rotation, "keyring-rotation", c.Rotation,
		"how long a root key stays active; the next key is published after half this time")
	f.BoolVar(&c.AllowLostKeys, "keyring-allow-lost-keys", false,
		"restore snapshots even if their variables or secrets cannot be decrypted")
	f.StringVar(&c.Issuer, "oidc-issuer", "",
		"URL under which other systems reach this API; sets the iss claim of workload identities and enables "+
			"OIDC discovery (default: none)")
}

func addBackupFlags(f *pflag.FlagSet, c *server.BackupConfig) {
	f.StringVar(&c.URL, "backup", "",
		"bucket that receives a continuous backup: s3://, gs://, azblob:// or file:// (default: none)")
	f.StringVar(&c.StandbyURL, "standby", "",
		"like --backup, but a server without data follows the backup until it is promoted (default: none)")
	f.StringVar(&c.Site, "site", "",
		"name shared by the servers in this place, which fail and are promoted together; required with --standby "+
			"(default: "+server.DefaultSite+")")
	recoverycmd.AddBackupKeyFlags(f, &c.Keys)
	f.StringVar(&c.KeySecret, "backup-key-vault-secret", "",
		"path in Vault of a secret whose field key holds the contents of backup.key (default: none)")
	f.StringVar(&c.Secret, "backup-vault-secret", "",
		"path in Vault of the credentials for the backup's bucket (default: from the environment)")
	f.StringVar(&c.Mode, "backup-mode", c.Mode, "when writes are acknowledged: async, or sync for once they are shipped")
	f.StringVar(&c.Fencing, "fencing", c.Fencing,
		"protection against two active sites: manual, or strict to stop all writes while the bucket is unreachable")
	f.DurationVar(&c.Lease, "fencing-lease", c.Lease,
		"how long strict fencing allows writes without reaching the bucket; a promotion waits this long")
	f.DurationVar(&c.Interval, "backup-interval", c.Interval, "time between uploads of the log in async mode")
	f.DurationVar(&c.SnapshotInterval, "backup-snapshot-interval", c.SnapshotInterval,
		"longest time between snapshots in the backup")
	f.DurationVar(&c.Retention.Age, "backup-retain-age", c.Retention.Age, "how far back the backup can be restored")
	f.IntVar(&c.Retention.Count, "backup-retain-count", c.Retention.Count, "maximum number of snapshots in the backup")
	f.Uint64Var(&c.BufferBytes, "backup-buffer-bytes", c.BufferBytes,
		"bytes of log to keep on disk while the bucket is unreachable")
	f.StringSliceVar(&c.Databases, "backup-database", nil,
		"database that the status reports as missing until it has a dump in the backup; repeatable (default: none)")
	f.StringVar(&c.PromoteHook, "promote-hook", "",
		"program that moves traffic to this site; it runs after a promotion until it succeeds (default: none)")
}

func addArchiveFlags(f *pflag.FlagSet, a *server.ArchiveConfig) {
	f.StringVar(&a.URL, "archive-url", "",
		`bucket for scheduled archives in the format of "nomad operator snapshot save": `+
			"a file://, s3://, gs:// or azblob:// URL (default: no archives)")
	f.StringVar(&a.Secret, "archive-vault-secret", "",
		"path in Vault of the S3 credentials for --archive-url (default: from the environment)")
	f.DurationVar(&a.Schedule.Interval, "archive-interval", a.Schedule.Interval,
		"interval between scheduled archives")
	f.IntVar(&a.Schedule.RetainCount, "archive-retain-count", a.Schedule.RetainCount,
		"maximum number of scheduled archives to keep; 0 means no limit")
	f.DurationVar(&a.Schedule.RetainAge, "archive-retain-age", a.Schedule.RetainAge,
		"how long to keep scheduled archives other than the newest; 0 means no limit")
}

// auditFlags returns the flags of the audit log. The server and dev commands share them.
func auditFlags(a *server.AuditConfig) *pflag.FlagSet {
	f := pflag.NewFlagSet("audit", pflag.ContinueOnError)
	f.StringVar(&a.Mode, "audit-mode", a.Mode,
		"audit log of API calls: off, best-effort, enforced (refuses calls that it cannot record) or synced "+
			"(also syncs the log before each change)")
	f.StringVar(&a.File, "audit-file", "",
		"path of the audit log (default: audit/audit.log in the server's data directory)")
	f.Int64Var(&a.Rotation.Bytes, "audit-rotate-bytes", a.Rotation.Bytes,
		"maximum size of an audit log file, in bytes; 0 means no limit")
	f.DurationVar(&a.Rotation.Duration, "audit-rotate-duration", a.Rotation.Duration,
		"age at which the audit log is rotated; 0 means no limit")
	f.IntVar(&a.Rotation.MaxFiles, "audit-rotate-max-files", a.Rotation.MaxFiles,
		"number of rotated audit log files to keep; 0 means no limit")
	f.StringSliceVar(&a.Exclude, "audit-exclude", nil,
		`events to leave out of the audit log, as "[STAGE] [METHOD] ROUTE", such as "GET /v1/metrics"; repeatable`)
	return f
}
