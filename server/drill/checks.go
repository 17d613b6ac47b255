package drill

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"math/rand/v2"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/agent"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/raftstore/recovery"
	"github.com/rxvision/rxvision/raftstore/recovery/asset"
	"github.com/rxvision/rxvision/server"
	"github.com/rxvision/rxvision/server/identity"
)

func (d *drill) checkState(ctx context.Context) (string, error) {
	start := time.Now()
	replica, err := d.Backup.Replay(ctx, d.Dir, recovery.Target{})
	_, damaged := errors.AsType[*recovery.DamageError](err)
	d.opened = err == nil || damaged
	if err != nil {
		return "", err
	}
	took := time.Since(start)
	d.replica = replica
	d.snap = replica.State().Snapshot()
	index := replica.Position().Index
	var errs []error
	for _, damage := range replica.Skipped() {
		errs = append(errs, damage)
	}
	if damage := replica.Damage(); damage != nil {
		errs = append(errs, fmt.Errorf("%w; the newest verifiable state is at index %d", damage, index))
	}
	hashed, err := replica.Verify()
	records := 0
	errs = append(errs, err, d.snap.Check(), d.snap.Records(func(*state.Table, string, any) error {
		records++
		return nil
	}))
	return fmt.Sprintf("restored index %d in %s; verified %d records, and the hash at index %d",
		index, roundMillis(took), records, hashed), errors.Join(errs...)
}

// checkLoss asks the live region for its newest index, and measures how long that index takes to reach the backup.
func (d *drill) checkLoss(ctx context.Context) (text string, err error) {
	if err := d.replica.CatchUp(ctx); err != nil {
		return "", err
	}
	live, liveErr := d.liveIndex(ctx)
	start := time.Now()
	if err := d.replica.CatchUp(ctx); err != nil {
		return "", err
	}
	first := d.replica.Position()
	switch {
	case liveErr != nil:
		d.result.Loss = max(0, time.Since(first.Time))
		text = fmt.Sprintf("at most %s, the age of the newest segment (not measured against the live region: %v)",
			roundMillis(d.result.Loss), liveErr)
	case first.Index >= live:
		text = fmt.Sprintf("none: the backup had the live region's index %d", live)
	default:
		for d.replica.Position().Index < live && time.Since(start) < d.Wait {
			time.Sleep(poll)
			if err := d.replica.CatchUp(ctx); err != nil {
				return "", err
			}
		}
		d.result.Loss = time.Since(start)
		if pos := d.replica.Position(); pos.Index < live {
			d.result.Loss = max(d.result.Loss, time.Since(pos.Time))
			return "", fmt.Errorf("the live region was at index %d, but the backup is still at %d; its newest segment is "+
				"%s old", live, pos.Index, roundMillis(time.Since(pos.Time)))
		}
		text = fmt.Sprintf("%s: the backup was at index %d, and took that long to reach the live region's %d",
			roundMillis(d.result.Loss), first.Index, live)
	}
	if d.result.Loss > d.MaxLoss {
		return "", fmt.Errorf("%s; that exceeds --max-loss %s", text, d.MaxLoss)
	}
	return text, nil
}

// liveIndex returns the newest log index of the live region.
func (d *drill) liveIndex(ctx context.Context) (uint64, error) {
	live, err := d.Live()
	if err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, liveTimeout)
	defer cancel()
	var status recovery.Status
	if err := live.Call(ctx, http.MethodGet, []string{"operator", "recovery"}, nil, nil, &status); err != nil {
		return 0, err
	}
	if status.Standby {
		return 0, fmt.Errorf("%s is a standby", live.Addr())
	}
	return status.Index, nil
}

// restoredStore lets a keyring read a restored state.
type restoredStore struct{ state *state.State }

func (s restoredStore) State() *state.State { return s.state }

func (restoredStore) IsLeader() bool { return false }

func (restoredStore) Apply(context.Context, state.Command) (state.Result, error) {
	return state.Result{}, errors.New("a drill changes nothing")
}

// checkKeys reads the root keys with the recovery key alone, and decrypts all variables.
func (d *drill) checkKeys(ctx context.Context) (string, error) {
	escrow := asset.RootKeys(d.Backup)
	keyring := identity.New(identity.Config{
		Store: restoredStore{d.replica.State()}, KEKs: []identity.KEK{identity.Escrow(escrow)},
	})
	keys := 0
	for _, key := range d.snap.RootKeys(nil) {
		if key.State == cluster.RootKeyInactive && d.snap.RootKeyInUse(key, false) == nil {
			continue
		}
		_, err := escrow(ctx, key.KeyID) // for a plain error; the keyring's would suggest another key file
		if err == nil {
			_, err = keyring.Export(ctx, key)
		}
		if err != nil {
			return "", fmt.Errorf("root key %s: %w", key.KeyID, err)
		}
		keys++
	}
	variables := d.snap.Variables(nil, cluster.AllNamespaces, "")
	for _, v := range variables {
		if _, err := keyring.Decrypt(d.snap, v); err != nil {
			return "", err
		}
	}
	return fmt.Sprintf("read %s and decrypted %s",
		errtext.Count(keys, "root key"), errtext.Count(len(variables), "variable")), nil
}

// checkCertificates loads the TLS files as a server would, issues a node certificate and verifies it.
func (d *drill) checkCertificates(ctx context.Context) (string, error) {
	t, err := asset.ReadTLS(ctx, d.Backup)
	if err != nil {
		return "", err
	}
	var errs []error
	write := func(name, text string) string {
		path := filepath.Join(d.Dir, name)
		errs = append(errs, pki.Create(path, []byte(text), pki.ModeKey))
		return path
	}
	files := server.TLSFiles{
		CA: write("ca.pem", t.CA), Cert: write("server.pem", t.Cert), Key: write("server-key.pem", t.Key),
		NodeCACert: write("node-ca.pem", t.NodeCA), NodeCAKey: write("node-ca-key.pem", t.NodeCAKey),
	}
	if err := errors.Join(errs...); err != nil {
		return "", err
	}
	material, issuer, err := files.Load(t.Region, slog.New(slog.DiscardHandler), nil)
	if err != nil {
		return "", err
	}

	key, err := pki.NewKey()
	if err != nil {
		return "", err
	}
	issued, err := issuer.Issue(pki.Identity{Role: pki.RoleNode, Region: t.Region, Name: "drill"}, key.Public(), 0)
	if err != nil {
		return "", err
	}
	chain, err := pki.DecodeCerts("the new certificate", pki.EncodeChain(issued))
	if err != nil {
		return "", err
	}
	if _, err := material.Verify(chain, pki.Only(pki.RoleNode), x509.ExtKeyUsageClientAuth, time.Now()); err != nil {
		return "", err
	}

	caKey, err := d.checkCAKey(ctx, files.CA)
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("issued and verified a node certificate; the server certificate expires on %s; %s",
		material.Leaf().NotAfter.UTC().Format(time.DateOnly), caKey), nil
}

// checkCAKey compares the CA's key, if the backup has it, with the certificate in caFile.
func (d *drill) checkCAKey(ctx context.Context, caFile string) (string, error) {
	key, err := asset.ReadCAKey(ctx, d.Backup)
	if errors.Is(err, blob.ErrNotFound) {
		return "the CA's key is not in the backup", nil
	}
	if err != nil {
		return "", err
	}
	keyFile := filepath.Join(d.Dir, "ca-key.pem")
	if err := pki.Create(keyFile, key, pki.ModeKey); err != nil {
		return "", err
	}
	if _, err := pki.LoadAuthority(caFile, keyFile); err != nil {
		return "", fmt.Errorf("%w; run `rxvision recovery save-ca` again", err)
	}
	return "the CA's key matches", nil
}

// checkModels looks for the files of all models. It loads a sample from the backup, as a node does during a push.
func (d *drill) checkModels(ctx context.Context) (text string, err error) {
	files, err := asset.VerifyModels(ctx, d.Backup, d.snap)
	if err != nil || files == 0 {
		return "the state has no models", err
	}
	cache, err := blob.OpenCache(filepath.Join(d.Dir, "models"), math.MaxInt64, slog.New(slog.DiscardHandler), nil)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, cache.Close()) }()
	drivers := driver.NewDrivers(ctx, driver.Options{
		Users: agent.DefaultUsers, Unisolated: d.Unisolated, ORTLibrary: d.ORTLibrary, CheckDir: d.Dir,
		Cache: cache, Fetch: asset.Fetcher(d.Backup),
	})
	var names []string
	for _, v := range sampleModels(d.snap, d.Models) {
		ref := &cluster.ModelRef{Name: v.Model}
		ref.Pin(v)
		name := fmt.Sprintf("%s:%d", v.Model, v.Version)
		if _, err := drivers.CheckModel(ctx, ref); err != nil {
			return "", fmt.Errorf("%s: %w", name, err)
		}
		names = append(names, name)
	}
	loaded := "loaded and ran " + strings.Join(names, ", ")
	if names == nil {
		loaded = "loaded no model"
	}
	return fmt.Sprintf("found %s; %s%s", errtext.Count(files, "file"), loaded, outsideBackup(d.snap)), nil
}

// outsideBackup names the models that a restored site cannot start from the backup alone.
func outsideBackup(snap *state.Snapshot) string {
	needsMore := func(v *cluster.ModelVersion) bool {
		p := v.Program()
		return p != nil && (p.Image != "" || p.Packages.Installs())
	}
	var names []string
	for _, m := range snap.Models(nil) {
		if slices.ContainsFunc(snap.ModelVersions(nil, m.Name), needsMore) {
			names = append(names, m.Name)
		}
	}
	if names == nil {
		return ""
	}
	return "; the packages or images of " + errtext.Names(names) + " are not in the backup: a restored site needs " +
		"a package index, a conda channel or an image registry that has them"
}

// sampleModels returns up to n versions that a worker can load: the newest, and others at random.
func sampleModels(snap *state.Snapshot, n int) (all []*cluster.ModelVersion) {
	for _, m := range snap.Models(nil) {
		all = append(all, snap.ModelVersions(nil, m.Name)...)
	}
	all = slices.DeleteFunc(all, func(v *cluster.ModelVersion) bool { return v.Platform == cluster.PlatformFiles })
	slices.SortFunc(all, func(a, b *cluster.ModelVersion) int { return cmp.Compare(b.CreateIndex, a.CreateIndex) })
	others := all[min(1, len(all)):]
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	return all[:min(n, len(all))]
}

// checkArtifacts reads a sample of the copies of MLflow's artifacts.
func (d *drill) checkArtifacts(ctx context.Context) (string, error) {
	read, total, err := asset.VerifyMLflow(ctx, d.Backup)
	return fmt.Sprintf("read %d of MLflow's %s", read, errtext.Count(total, "file")), err
}

// checkCheckpoints reads the copies of checkpoints. A running job is always ahead of its copies, so the check only
// names the checkpoints without one.
func (d *drill) checkCheckpoints(ctx context.Context) (string, error) {
	verified, uncopied, err := asset.VerifyCheckpoints(ctx, d.Backup, d.snap)
	text := "read " + errtext.Count(verified, "checkpoint")
	if uncopied != "" {
		text += "; not in the backup: " + uncopied
	}
	return text, err
}

// checkDatabases restores the newest dump of each database into a temporary server.
func (d *drill) checkDatabases(ctx context.Context) (text string, err error) {
	dumps, err := asset.NewestDumps(ctx, d.Backup)
	if err != nil {
		return "", err
	}
	for _, name := range d.Databases {
		if dumps[name].IsZero() {
			return "", fmt.Errorf("the backup has no dump of database %s", name)
		}
	}
	if len(dumps) == 0 {
		return "the backup has no dumps, and --database requires none", nil
	}
	scratch, err := asset.StartScratchPostgres(ctx, d.PostgresBin)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, scratch.Close()) }()
	var lines []string
	for _, name := range slices.Sorted(maps.Keys(dumps)) {
		line, err := d.restoreDatabase(ctx, scratch, name)
		if err != nil {
			return "", fmt.Errorf("database %s: %w", name, err)
		}
		lines = append(lines, line)
	}
	return strings.Join(lines, "; "), nil
}

func (d *drill) restoreDatabase(ctx context.Context, scratch *asset.ScratchPostgres, name string) (string, error) {
	db, err := scratch.CreateDatabase(ctx, name)
	if err != nil {
		return "", err
	}
	at, err := db.Restore(ctx, d.Backup, name, asset.RestoreOptions{})
	if err != nil {
		return "", err
	}
	age := d.result.Time.Sub(at)
	if age > d.MaxDumpAge {
		return "", fmt.Errorf("the newest dump is %s old, which exceeds --max-dump-age %s", roundMillis(age), d.MaxDumpAge)
	}
	tables, err := db.Query(ctx, name, "SELECT relid FROM pg_stat_user_tables")
	return fmt.Sprintf("restored %s of %s from a dump that is %s old",
		errtext.Count(len(strings.Fields(tables)), "table"), name, age.Round(time.Second)), err
}

// checkPostgres restores the server whose log is archived in the backup.
func (d *drill) checkPostgres(ctx context.Context) (string, error) {
	text, err := asset.DrillPostgres(ctx, d.Backup, d.URL, d.PostgresBin)
	return cmp.Or(text, "no server archives its log in the backup"), err
}
