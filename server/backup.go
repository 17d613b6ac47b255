package server

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/raftstore"
	"github.com/rxvision/rxvision/raftstore/datadir"
	"github.com/rxvision/rxvision/raftstore/recovery"
	"github.com/rxvision/rxvision/raftstore/recovery/asset"
	"github.com/rxvision/rxvision/server/identity"
	"github.com/rxvision/rxvision/server/mlflow"
	"github.com/rxvision/rxvision/server/setupsync"
)

const (
	// DefaultSite is the name of a site that has not been given one.
	DefaultSite = "primary"
	// recoverySubdir is the directory in --data-dir for the server's part in recovery.
	recoverySubdir = "recovery"
	// hookTimeout limits one run of --promote-hook.
	hookTimeout = time.Minute
)

// BackupKeys names the key files of a backup. Either one opens the state.
type BackupKeys struct {
	BackupFile   string
	RecoveryFile string // also opens CA material and identity keys
}

// Given reports whether a file is named.
func (k BackupKeys) Given() bool { return k.BackupFile+k.RecoveryFile != "" }

// Load reads the key files. The keys in text, which may be empty, come first.
func (k BackupKeys) Load(text string) (*recovery.Keys, error) {
	for _, f := range [][2]string{{"backup-key-file", k.BackupFile}, {"recovery-key-file", k.RecoveryFile}} {
		if f[1] == "" {
			continue
		}
		data, err := os.ReadFile(f[1])
		if err != nil {
			return nil, fmt.Errorf("--%s: %w", f[0], err)
		}
		if _, err := recovery.ParseKeys(data); err != nil {
			return nil, fmt.Errorf("--%s %s: %w", f[0], f[1], err)
		}
		text += "\n" + string(data)
	}
	if text == "" {
		return nil, errors.New("the backup's key is required: set --backup-key-file or --recovery-key-file")
	}
	return recovery.ParseKeys([]byte(text))
}

// BackupConfig holds the settings of the continuous backup, and of a standby that follows it.
type BackupConfig struct {
	URL        string // the bucket; "" for no backup
	StandbyURL string // like URL, but a server without data follows the backup until it is promoted
	Site       string // shared by the servers that fail and are promoted together; "" means DefaultSite

	Keys      BackupKeys
	KeySecret string // path in Vault of the backup key
	Secret    string // path in Vault of the bucket's credentials

	Mode        string        // "async", or "sync" to acknowledge writes only once they are shipped
	Fencing     string        // "manual", or "strict" to stop all writes while the bucket is unreachable
	Lease       time.Duration // how long strict fencing allows writes without reaching the bucket
	PromoteHook string        // program that moves traffic to this site after a promotion

	Interval         time.Duration // time between uploads of the log in async mode
	SnapshotInterval time.Duration // longest time between snapshots
	Retention        recovery.Retention
	BufferBytes      uint64   // log to keep on disk while the bucket is unreachable
	Databases        []string // reported as missing until they have a dump in the backup
}

var defaultBackup = BackupConfig{
	Mode:             "async",
	Fencing:          "manual",
	Lease:            5 * time.Second,
	Interval:         250 * time.Millisecond,
	SnapshotInterval: time.Hour,
	Retention:        recovery.Retention{Age: 7 * 24 * time.Hour, Count: 200},
	BufferBytes:      1 << 30,
}

func (c BackupConfig) url() string { return cmp.Or(c.URL, c.StandbyURL) }

func (c BackupConfig) site() string { return cmp.Or(c.Site, DefaultSite) }

// check validates the settings and reports all errors together.
func (c BackupConfig) check() error {
	var p problems
	if c.Mode != "async" && c.Mode != "sync" {
		p.addf(`--backup-mode %q: use "async" or "sync"`, c.Mode)
	}
	if c.Fencing != "manual" && c.Fencing != "strict" {
		p.addf(`--fencing %q: use "manual" or "strict"`, c.Fencing)
	}
	if c.url() == "" {
		if c.Mode == "sync" || c.Fencing == "strict" || c.PromoteHook != "" {
			p.addf("--backup-mode, --fencing and --promote-hook need --backup or --standby")
		}
		return p.err()
	}
	if c.URL != "" && c.StandbyURL != "" && c.URL != c.StandbyURL {
		p.addf("--backup and --standby name different buckets: all sites share one, and --standby alone is enough")
	}
	if c.StandbyURL != "" && c.Site == "" {
		p.addf("--site is required with --standby: name this place, such as --site west")
	}
	if c.KeySecret == "" || c.Keys.Given() {
		_, err := c.Keys.Load("")
		p.add(err)
	}
	p.add(checkRange("fencing-lease", c.Lease, time.Second, time.Hour))
	p.add(checkRange("backup-interval", c.Interval, 10*time.Millisecond, 5*time.Second))
	p.add(checkRange("backup-snapshot-interval", c.SnapshotInterval, time.Second, 30*24*time.Hour))
	for _, name := range c.Databases {
		if err := asset.CheckDatabaseName(name); err != nil {
			p.addf("--backup-database: %w", err)
		}
	}
	if c.Retention.Age <= 0 {
		p.addf("--backup-retain-age %s: want a positive duration", c.Retention.Age)
	}
	if c.Retention.Count < 2 {
		p.addf("--backup-retain-count %d: want at least 2", c.Retention.Count)
	}
	if info, err := os.Stat(c.PromoteHook); c.PromoteHook != "" && (err != nil || info.IsDir() || info.Mode()&0o111 == 0) {
		p.addf("--promote-hook %s: want the path of an executable file", c.PromoteHook)
	}
	p.add(bootstrap.CheckBucketSecret("backup-vault-secret", c.Secret, "backup", c.url()))
	return p.err()
}

// openBackup opens the bucket and the server's record in it, if there is a backup.
func (p *process) openBackup(ctx context.Context) error {
	c := p.conf
	b := c.Backup
	if b.url() == "" {
		return nil
	}
	keys, err := p.backupKeys(ctx)
	if err != nil {
		return err
	}

	dir, err := filepath.Abs(filepath.Join(c.DataDir, recoverySubdir))
	if err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	lock, err := datadir.Lock(dir)
	if err != nil {
		return err
	}
	p.onClose(func() { _ = lock.Close() }) // it holds no data

	bucket, err := blob.OpenObjects(ctx, b.url(), p.vault.BucketCredentials(b.Secret))
	if err != nil {
		return fmt.Errorf("open the backup: %w", err)
	}
	p.onClose(func() { _ = bucket.Close() }) // it holds no unwritten data
	p.bucket = bucket
	p.backup = recovery.New(bucket, keys)
	if keys.CanRecover() {
		p.keks = append(p.keks, identity.Escrow(asset.RootKeys(p.backup)))
	}
	if m := c.MLflow; m.Artifacts != "" {
		p.mlflowFiles, err = blob.OpenBucket(ctx, m.Artifacts, p.vault.BucketCredentials(m.ArtifactsSecret))
		if err != nil {
			return fmt.Errorf("--mlflow-artifacts: %w", err)
		}
		p.onClose(func() { _ = p.mlflowFiles.Close() }) // it holds no unwritten data
	}

	conf := recovery.Config{
		Backup:           p.backup,
		Dir:              dir,
		Site:             b.site(),
		Server:           c.Name,
		Standby:          b.StandbyURL != "",
		Joins:            len(c.RetryJoin) > 0 || c.BootstrapExpect == 0,
		Sync:             b.Mode == "sync",
		Interval:         b.Interval,
		SnapshotInterval: b.SnapshotInterval,
		Retention:        b.Retention,
		BufferBytes:      b.BufferBytes,
		Check:            p.checkPromotion,
		Logger:           p.log.With("part", "recovery"),
	}
	if b.Fencing == "strict" {
		conf.Lease = b.Lease
	}
	if b.PromoteHook != "" {
		conf.Hook = func(ctx context.Context, e recovery.Epoch) error { return p.runPromoteHook(ctx, dir, e) }
	}
	p.member, err = recovery.Open(conf)
	return err
}

// backupKeys reads the backup's keys from Vault and from files.
func (p *process) backupKeys(ctx context.Context) (keys *recovery.Keys, err error) {
	b := p.conf.Backup
	var fromVault string
	if b.KeySecret != "" {
		if fromVault, err = p.vault.Credentials(b.KeySecret).Field(ctx, "key"); err != nil {
			return nil, fmt.Errorf("--backup-key-vault-secret: %w", err)
		}
	}
	if keys, err = b.Keys.Load(fromVault); err != nil {
		return nil, fmt.Errorf("read the backup's key: %w", err)
	}
	return keys, nil
}

// newKeeper returns the part of a server that backs up models and keys, and a keyring that cooperates with it. Without
// a backup, the keeper is nil.
func (p *process) newKeeper(
	store identity.Store, blobs *blob.Store, checkpoints *blob.Objects, mayDelete func(context.Context) bool,
) (keeper *asset.Keeper, keyring *identity.Keyring) {
	if p.backup == nil {
		return nil, p.newKeyring(store, nil)
	}
	conf := asset.Config{
		Backup: p.backup, State: store.State, Blobs: blobs, Checkpoints: checkpoints, Sync: p.conf.Backup.Mode == "sync",
		Databases: p.conf.Backup.Databases, MLflow: p.mlflowFiles, MayDelete: mayDelete,
		Logger: p.log.With("part", "recovery"), Panics: p.panics,
		Export: func(ctx context.Context, key *cluster.RootKey) ([]byte, error) { return keyring.Export(ctx, key) },
	}
	if !p.conf.Dev {
		conf.TLS = p.readTLS
	}
	keeper = asset.New(conf)
	if conf.Sync {
		return keeper, p.newKeyring(store, keeper.SaveRootKey)
	}
	return keeper, p.newKeyring(store, nil)
}

// readTLS returns the server's TLS files. It separates keys from certificates, which may share a file. It fails if the
// files do not fit together, as happens while they are being replaced.
func (p *process) readTLS() (*asset.TLS, error) {
	var errs []error
	certs := func(path string) string {
		list, err := pki.ReadCerts(path)
		errs = append(errs, err)
		var chain [][]byte
		for _, cert := range list {
			chain = append(chain, cert.Raw)
		}
		return string(pki.EncodeChain(chain))
	}
	key := func(path string) string {
		var text []byte
		key, err := pki.ReadKey(path)
		if err == nil {
			text, err = pki.EncodeKey(key)
		}
		errs = append(errs, err)
		return string(text)
	}

	f := p.tlsFiles
	files := &asset.TLS{
		Region: p.conf.Region, CA: certs(f.CA), Cert: certs(f.Cert), Key: key(f.Key),
		NodeCA: certs(f.NodeCACert), NodeCAKey: key(f.NodeCAKey),
	}
	_, _, err := f.Load(p.conf.Region, slog.New(slog.DiscardHandler), nil)
	return files, errors.Join(append(errs, err)...)
}

// shippedStore is the store as a shipper sees it.
type shippedStore struct{ *raftstore.Store }

func (s shippedStore) Ask(ctx context.Context, report []byte) ([]byte, error) {
	q, err := json.Marshal(leaderQuery{Shipping: report})
	if err != nil {
		return nil, err
	}
	return s.Store.Ask(ctx, q)
}

// recoveryAPI exposes a shipper or a standby to the API.
type recoveryAPI struct {
	role interface {
		Status() recovery.Status
		Promote(context.Context, recovery.PromoteOptions) (*recovery.Promotion, error)
	}
	*recovery.Keys
	keeper *asset.Keeper
	conf   *Config
	syncer *setupsync.Syncer // nil on a standby
}

func (r recoveryAPI) Status(ctx context.Context) any {
	s := withAssets(r.role.Status(), r.keeper)
	if r.syncer != nil {
		s.Problems = append(s.Problems, r.syncer.Problems()...)
	}
	if r.conf.MLflow.URL != "" && r.conf.MLflow.Artifacts == "" {
		s.Artifacts = "MLflow's files are not in the backup: set --mlflow-artifacts, unless their bucket outlives this site"
	}

	ctx, cancel := context.WithTimeout(ctx, feast.DefaultTimeout)
	defer cancel()
	for _, file := range r.conf.FeatureStores {
		text, lacking := feast.DescribeFill(ctx, file)
		s.Features = append(s.Features, text)
		if lacking && !s.Standby { // Feast cannot materialize while its registry is read-only
			s.Problems = append(s.Problems, text+": materialize all rows, as the job rxvision-feast-materialize does")
		}
	}
	return s
}

func (r recoveryAPI) Promote(ctx context.Context, req apitype.PromoteRequest) (any, error) {
	return r.role.Promote(ctx, recovery.PromoteOptions{Stopped: req.OldSiteStopped, AcceptLoss: req.AcceptLoss})
}

// withAssets completes a status with what the keeper knows. The active site already reports what is missing.
func withAssets(s recovery.Status, keeper *asset.Keeper) recovery.Status {
	if s.Standby {
		s.Missing = slices.Concat(s.Missing, keeper.Missing())
	}
	s.Drill = keeper.DrillStatus()
	s.Postgres = keeper.PostgresStatus()
	s.Artifacts, _ = keeper.MLflowStatus()
	s.Checkpoints = keeper.CheckpointStatus()
	s.MLflow = mlflow.Summary(keeper.State().Snapshot())
	s.Problems = slices.Concat(s.Problems, keeper.Problems())
	return s
}
