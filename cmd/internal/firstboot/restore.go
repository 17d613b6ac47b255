package firstboot

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/raftstore/recovery"
	"github.com/rxvision/rxvision/raftstore/recovery/asset"
	"github.com/rxvision/rxvision/server/setupsync"
)

const (
	recoveryFormat = "rxvision-recovery-1"
	recoveryName   = "recovery.json"
	// restoredFrom holds the path of the recovery file from which this host was restored.
	restoredFrom = ".restored-from"
	// movedObject is the key under which a former backup holds the setup that names its successor.
	movedObject = "setup/moved"
	// silence is the time without a write to the backup after which a site counts as stopped. An idle one writes every
	// ten seconds.
	silence = 15 * time.Second
)

// A recoveryFile restores a region from its backup. Its setup may be old: it has the key of the backup's newer one.
type recoveryFile struct {
	Format   string
	Region   string
	Operator operatorKeys
	Setup    *setup
}

// RecoveryFiles returns the recovery files that are known to be on this host.
func (c Config) RecoveryFiles() []string {
	h := c.newHost()
	used, _ := os.ReadFile(h.etc(restoredFrom)) // most hosts were not restored
	paths := slices.Compact([]string{h.etc(recoveryName), string(used)})
	return slices.DeleteFunc(paths, func(path string) bool { return !exists(path) })
}

// writeRecoveryFile writes the recovery file. Its token logs the operator in after a restore.
func (h *host) writeRecoveryFile(s *setup, token string) error {
	f := recoveryFile{Format: recoveryFormat, Region: h.doc.Region, Setup: s}
	operator, _ := os.ReadFile(h.etc(secretDir, operatorFile)) // a restore does not need it
	_ = json.Unmarshal(operator, &f.Operator)
	f.Operator.Token = token

	data, err := json.MarshalIndent(f, "", "  ")
	if err != nil {
		return err
	}
	return pki.Replace(h.etc(recoveryName), append(data, '\n'), pki.ModeKey)
}

func readRecoveryFile(path string) (*recoveryFile, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	f := new(recoveryFile)
	err = json.NewDecoder(io.LimitReader(file, 2*setupsync.MaxBytes)).Decode(f) // the error could quote a key
	if complete := f.Setup != nil && f.Setup.Settings != nil; err != nil || !complete || f.Format != recoveryFormat {
		return nil, fmt.Errorf("%s is not a whole recovery file: use the one that `rxvision server init --backup` wrote",
			path)
	}
	return f, nil
}

// RestoreOptions holds the choices for Restore. Empty ones keep what the region had.
type RestoreOptions struct {
	File          string
	Address       string // IP address of this host
	Backup, Blobs string // URLs
	Site          string
	Standby       bool // only follow the backup
	AcceptLoss    bool // see recovery.PromoteOptions
	// Confirm is called with the evidence if the old site is alive. Its error ends the restore.
	Confirm func(evidence string) error
}

// Restored describes the state that Restore has brought back.
type Restored struct {
	Result
	Position  recovery.Position
	LastWrite string   // the last change by a user; "" if there was none in the backup's last hour
	Missing   []string // what the state refers to, and neither the backup nor the store has
}

// A source is the backup of a recovery file.
type source struct {
	*recoveryFile
	ca      string
	bucket  *blob.Objects
	backup  *recovery.Backup
	replica *recovery.Replica
}

// Restore sets up a standby from a recovery file, and promotes it unless o.Standby is set. It changes nothing until it
// has read the region's state from the backup.
func Restore(ctx context.Context, cfg Config, o RestoreOptions) (*Restored, error) {
	h := cfg.newHost()
	unlock, err := h.lock(ctx)
	if err != nil {
		return nil, err
	}
	defer unlock()

	// 1. Check the file, the host and the backup.
	f, err := readRecoveryFile(o.File)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(checkURL("backup", o.Backup), checkURL("blobs", o.Blobs), h.checkEmpty()); err != nil {
		return nil, err
	}
	tmp, err := os.MkdirTemp("", "rxvision-restore-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(tmp)

	h.useCredentials(ctx, f.Setup.Secrets)
	at := cmp.Or(o.Backup, h.doc.Settings["standby"].text(), f.Setup.Settings["backup"].text())
	src := &source{recoveryFile: f}
	if src.bucket, err = openExisting(ctx, at); err != nil {
		return nil, fmt.Errorf("this host cannot reach the backup %s: %w, or name it with --backup", at, err)
	}
	defer src.bucket.Close()
	if err := src.read(ctx, tmp, o.AcceptLoss); err != nil {
		return nil, fmt.Errorf("%s cannot restore the backup %s: %w", o.File, at, err)
	}
	if next := src.successor(ctx); next != "" && o.Backup == "" {
		return nil, fmt.Errorf("the region's backup has moved since %s was written: add --backup '%s', or for the "+
			"older state, --backup '%s'", o.File, next, at)
	}
	h.Logger.Info("step done", "step", "read the backup")
	if err := h.planStandby(ctx, src, at, o); err != nil {
		return nil, err
	}

	// 2. Ask before taking the region from a site that is alive.
	if !o.Standby && !h.hasState() {
		evidence, err := src.signOfLife(ctx)
		if evidence != "" {
			err = o.Confirm(evidence)
		}
		if err != nil {
			return nil, err
		}
		h.Logger.Info("step done", "step", "check whether the old site is alive")
	}

	// 3. Start a standby, and promote it.
	api, err := h.startStandby(ctx, src, o)
	if err != nil {
		return nil, err
	}
	r := &Restored{Position: src.replica.Position()}
	if o.Standby {
		r.Login, err = cfg.OperatorLogin(ctx)
		return r, err
	}
	promotion, err := h.promote(ctx, api, o.AcceptLoss)
	if err != nil {
		return nil, err
	}
	if !promotion.Already {
		r.Position = promotion.From
	}

	// 4. Go on like any server.
	if r.Result, err = h.startRegion(ctx, o.Backup != ""); err != nil {
		return nil, fmt.Errorf("%w; the region is restored, and `rxvision server init` finishes this host", err)
	}
	src.describe(ctx, r, h.doc.blobs())
	return r, nil
}

// hasState reports whether this host's server has Raft data.
func (h *host) hasState() bool { return !isEmpty(filepath.Join(h.serverDir(), "raft")) }

// serverDir returns the server's data directory, which an operator may have moved.
func (h *host) serverDir() string {
	_, overrides, _ := h.operatorSettings() // chosenSettings reports errors
	return cmp.Or(overrides["data_dir"].text(), h.doc.Settings["data_dir"].text(), h.dataDir())
}

// checkEmpty fails if a restore would replace data. It sets h.doc to the server's document, or to a new one.
func (h *host) checkEmpty() error {
	if err := h.checkHost(RoleServer, RoleGateway); err != nil {
		return err
	}
	d, err := h.ownDocument(RoleServer)
	if err != nil {
		return err
	}
	h.doc = cmp.Or(d, &Document{Role: RoleServer})
	if h.hasState() && !h.doc.standby() {
		return fmt.Errorf("this host already has a server with data in %s: restore on an empty host, "+
			"or stop rxvision-server and move that directory away", h.serverDir())
	}
	return nil
}

// read loads the newest setup and the state from the backup.
func (s *source) read(ctx context.Context, tmp string, acceptLoss bool) error {
	sealed, err := s.bucket.Get(ctx, setupsync.BackupObject)
	if err != nil && !errors.Is(err, blob.ErrNotFound) {
		return err
	}
	if err == nil {
		stored, err := openSetup(sealed, s.Setup.Secrets[setupKeyFile])
		if err != nil && !acceptLoss {
			return fmt.Errorf("object %s: %w", setupsync.BackupObject, err)
		}
		if err == nil && stored.version() >= s.Setup.version() {
			s.Setup = stored
		}
	}

	var region regionKeys
	_ = json.Unmarshal(s.Setup.Secrets["server.json"], &region) // the keys are checked next
	if _, err := pki.DecodeAuthority([]byte(region.CA), []byte(region.CAKey)); err != nil {
		return err
	}
	backupKey := cmp.Or(string(s.Setup.Secrets[copyPrefix+"backup_key_file"]), region.BackupKey)
	keys, err := recovery.ParseKeys([]byte(backupKey))
	if err != nil {
		return err
	}
	s.ca = region.CA
	s.backup = recovery.New(s.bucket, keys)

	if s.replica, err = s.backup.Replay(ctx, tmp, recovery.Target{}); err != nil {
		return err
	}
	if damage := s.replica.Damage(); damage != nil && !acceptLoss {
		return fmt.Errorf("%w: repeat with --accept-loss to give up the changes after %s",
			damage, s.replica.Position().Time.Format(time.RFC3339))
	}
	return nil
}

// noteMove leaves the new setup in a former backup, so that an old recovery file does not restore it unnoticed.
func (h *host) noteMove(ctx context.Context, from, to string) {
	if from == "" || from == to {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	sealed, err := os.ReadFile(h.file(setupFile))
	if err != nil {
		return
	}
	bucket, err := openExisting(ctx, from)
	if err != nil {
		return // a backup is often moved because it is gone
	}
	defer bucket.Close()
	if bucket.Put(ctx, movedObject, sealed) == nil {
		h.Logger.Info("step done", "step", "note the move in the former backup")
	}
}

// successor returns the URL to which the backup has moved, or "".
func (s *source) successor(ctx context.Context) string {
	sealed, _ := s.bucket.Get(ctx, movedObject) // most backups have not moved
	next, err := openSetup(sealed, s.Setup.Secrets[setupKeyFile])
	if err != nil || next.version() < s.Setup.version() {
		return ""
	}
	return next.Settings["backup"].text()
}

// signOfLife describes why the old site seems to be alive, or returns "".
func (s *source) signOfLife(ctx context.Context) (string, error) {
	start := s.replica.Position()
	deadline := time.Now().Add(min(silence, silence-time.Since(start.Time)))
	for _, server := range s.replica.State().Snapshot().Servers(nil) {
		api, err := s.client("https://" + server.HTTPAddr)
		if err != nil {
			return "", err
		}
		limited, cancel := context.WithTimeout(ctx, 2*time.Second)
		status, err := recoveryStatus(limited, api)
		cancel()
		if active := !status.Standby && !status.Joining; err == nil && active {
			return "its server at " + server.HTTPAddr + " answers", nil
		}
	}

	for {
		if err := s.replica.CatchUp(ctx); err != nil {
			return "", err
		}
		if s.replica.Position().Segment > start.Segment {
			return "it is writing to the backup", nil
		}
		if time.Now().After(deadline) || !sleep.For(ctx, time.Second/2) {
			return "", ctx.Err()
		}
	}
}

// client returns a client that may read a server's recovery status, and promote it.
func (s *source) client(address string) (*client.Client, error) {
	transport := &http.Transport{TLSClientConfig: login.Login{CA: s.ca}.TLS(), DisableKeepAlives: true}
	return client.New(address, s.backup.Keys().Proof(), &http.Client{Transport: transport})
}

func recoveryStatus(ctx context.Context, api *client.Client) (status recovery.Status, err error) {
	err = api.Call(ctx, http.MethodGet, []string{"operator", "recovery"}, nil, nil, &status)
	return status, err
}

// planStandby replaces h.doc with the checked document of a standby. It writes no settings.
func (h *host) planStandby(ctx context.Context, src *source, backup string, o RestoreOptions) error {
	if !hasContents(h.etc(secretDir, setupKeyFile), string(src.Setup.Secrets[setupKeyFile])) {
		if err := h.checkSameRegion(src.ca); err != nil {
			return err
		}
	}

	chosen := maps.Clone(src.Setup.Settings)
	site, blobs := cmp.Or(chosen["site"].text(), "primary"), chosen["blobs"].text()
	if h.doc.standby() {
		site, blobs = h.doc.Settings["site"].text(), h.doc.blobs()
	} else if o.Standby { // it must not depend on the other site's store
		site, blobs = "standby", ""
	}
	chosen["site"] = one(cmp.Or(o.Site, site))
	chosen["backup"] = one(backup)
	delete(chosen, "blobs")
	if err := h.checkShared(ctx, chosen, src.Setup.Secrets); err != nil {
		return err
	}
	if blobs = cmp.Or(o.Blobs, blobs); blobs != "" {
		chosen["blobs"] = one(blobs)
	}
	if o.Blobs == "" {
		if err := h.checkShared(ctx, chosen, nil); err != nil {
			return fmt.Errorf("%w; if the store is lost, name a new one with --blobs", err)
		}
	}

	chosen["standby"] = one(backup)
	h.doc = &Document{
		Role: RoleServer, Region: src.Region, Address: h.doc.Address, Names: src.Setup.Names, Settings: chosen,
	}
	return h.planServer(ctx, ServerOptions{Address: o.Address})
}

// startStandby writes the planned standby's files, and returns a client for it once it has loaded the backup.
func (h *host) startStandby(ctx context.Context, src *source, o RestoreOptions) (*client.Client, error) {
	if err := h.createFolders(foldersIn(h.doc.Settings)); err != nil {
		return nil, err
	}
	secrets := maps.Clone(src.Setup.Secrets)
	secrets[operatorFile], _ = json.Marshal(src.Operator) // strings cannot fail
	if err := h.writeSecrets(nil, secrets); err != nil {
		return nil, err
	}
	file, _ := filepath.Abs(o.File) // it has been read
	if strings.HasPrefix(file, "/dev/") {
		file = ""
	}
	if err := h.writeSetup(ctx, src.Setup); err != nil {
		return nil, err
	}
	if err := writeFile(h.etc(restoredFrom), file, modePublic); err != nil {
		return nil, err
	}
	if err := h.requestRestart(); err != nil {
		return nil, err
	}
	err := h.saveCredentials(h.doc.Settings["backup"].text(), h.doc.blobs())
	if err != nil {
		return nil, err
	}
	if isEmpty(filepath.Join(h.Root, "var/lib/rxvision", RoleGateway)) { // the gateway must enroll under a new name
		if err := os.RemoveAll(h.documentFile(RoleGateway)); err != nil {
			return nil, err
		}
	}
	if err := h.saveServer(); err != nil {
		return nil, err
	}
	if err := h.runOwn(ctx, RoleServer); err != nil {
		return nil, err
	}

	api, err := src.client(h.apiURL())
	if err != nil {
		return nil, err
	}
	return api, h.retry(ctx, "load the backup", func(ctx context.Context) error {
		status, err := recoveryStatus(ctx, api)
		if err == nil && status.Index == 0 {
			return errors.New(strings.Join(slices.Concat(status.Problems, status.Missing), "; "))
		}
		return err
	})
}

// promote promotes this host's standby, and makes its document that of an active server.
func (h *host) promote(ctx context.Context, api *client.Client, acceptLoss bool) (p recovery.Promotion, err error) {
	request := apitype.PromoteRequest{OldSiteStopped: true, AcceptLoss: acceptLoss}
	if err := api.Call(ctx, http.MethodPut, []string{"operator", "recovery", "promote"}, nil, request, &p); err != nil {
		return p, err
	}
	err = h.retry(ctx, "take over the region", func(ctx context.Context) error {
		return api.Call(ctx, http.MethodGet, []string{"agent", "health"}, nil, nil, nil)
	})
	if err != nil {
		return p, err
	}

	// The setting no longer has an effect, and a restart would interrupt the work that follows a promotion.
	delete(h.doc.Settings, "standby")
	if err := writeFile(h.file(appliedSettings), h.appliedText(RoleServer, h.serverSettings()), modePrivate); err != nil {
		return p, err
	}
	return p, h.saveDocument(h.doc)
}

// describe completes the result of a restore. The store's URL is "" for the one in the data directory.
func (s *source) describe(ctx context.Context, r *Restored, store string) {
	snap := s.replica.State().Snapshot()
	r.Moved = !slices.ContainsFunc(snap.Servers(nil), func(old *cluster.Server) bool {
		return "https://"+old.HTTPAddr == r.Login.Address
	})

	// After an error, the position alone names the last write.
	var last string
	end := r.Position
	err := s.backup.Changes(ctx, end.Time.Add(-time.Hour), end.Time, func(c recovery.Change) error {
		if !c.Routine && c.Kind != "StartEpoch" && c.Index <= end.Index {
			last = strings.TrimSpace(c.Kind+" "+cluster.Printable(c.Subject)) + " at " + c.Time.UTC().Format(time.RFC3339)
		}
		return nil
	})
	if err == nil {
		r.LastWrite = last
	}

	models, err := blob.OpenStore(ctx, cmp.Or(store, "mem://"), nil)
	if err != nil {
		return // only the server can read it
	}
	defer models.Close()
	if err := asset.CheckModelFiles(ctx, snap, models, s.backup); err != nil {
		r.Missing = append(r.Missing, err.Error())
	}
}

// restoreSnapshot loads an archive into a server that has the region's keys but no state.
func (h *host) restoreSnapshot(ctx context.Context) error {
	l, err := h.OperatorLogin(ctx)
	if err != nil {
		return err
	}
	anonymous, err := h.client("")
	if err != nil {
		return err
	}
	err = h.retry(ctx, "set up access control", func(ctx context.Context) error {
		return bootstrapACL(ctx, anonymous, l.Token)
	})
	if err != nil {
		return err
	}

	api, err := client.New(l.Address, l.Token, &http.Client{Transport: h.http.Transport})
	if err != nil {
		return err
	}
	archive, err := os.Open(h.snapshot)
	if err != nil {
		return err
	}
	defer archive.Close()
	info, err := archive.Stat()
	if err != nil {
		return err
	}
	warning, err := api.RestoreSnapshot(ctx, archive, info.Size(), func(_, _ int64) {})
	if err != nil {
		return err
	}
	h.Logger.Info("step done", "step", strings.TrimSuffix("restore the snapshot; "+cluster.Printable(warning), "; "))
	return os.Remove(h.etc(snapshotDue))
}

// snapshotDue is a file that exists while a server's state is only a placeholder for a snapshot.
const snapshotDue = ".snapshot-due"

// checkState fails if this host has the keys of a region whose state is lost, unless a snapshot is to replace it.
func (h *host) checkState(ctx context.Context, snapshot string) error {
	keys, err := h.readKeys(ctx)
	established := err == nil && keys.Operator == nil
	lost := exists(h.etc(snapshotDue)) || (established && !h.doc.joins() && !h.hasState())

	switch {
	case h.doc.standby():
		return errors.New("this host is a standby: `rxvision server restore FILE` makes it the active server")
	case snapshot == "" && lost:
		return errors.New("this host has the keys of a region, but not its state: run `rxvision server restore FILE` " +
			"with the recovery file, or without a backup, `rxvision server init --snapshot FILE`. " +
			"If the region runs elsewhere, use `rxvision server join`")
	case snapshot == "":
		return nil
	case !lost || !exists(h.etc(secretDir, operatorFile)):
		return fmt.Errorf("--snapshot needs a host without data, and the region's copy of %s with %s; "+
			"for a running region, use `rxvision snapshot restore`", h.SecretsDir(), operatorFile)
	case !exists(snapshot):
		return fmt.Errorf("--snapshot %s: no such file", snapshot)
	}
	h.snapshot = snapshot
	return writeFile(h.etc(snapshotDue), "", modePublic)
}

// dnsName returns one of the server's names that resolves to its address, or "".
func (h *host) dnsName(ctx context.Context) string {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	for _, name := range splitNames(h.doc.Names).DNS {
		if found, err := net.DefaultResolver.LookupHost(ctx, name); err == nil && slices.Contains(found, h.address) {
			return name
		}
	}
	return ""
}
