package asset

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	cloud "gocloud.dev/blob"
	"gocloud.dev/gcerrors"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/raftstore/recovery"
)

const (
	mlflowIndex     = "mlflow/index"
	mlflowData      = "mlflow/data"
	mlflowReportKey = "mlflow/report"
	// completeKey names the object in MLflow's store that holds the epoch in which the store received all copies.
	// A file that the store lacks during that epoch has been deleted, not lost.
	completeKey = ".rxvision-epoch"
	// versionTag is the metadata of a restored file that holds the version of its original.
	versionTag = "rxvisionversion"

	// Listings cost money, so the pause between two rounds is mirrorInterval, plus pausePerFile for each file.
	mirrorInterval = 3 * time.Second
	pausePerFile   = time.Millisecond
	// Once the backup has maxMLflowFiles, it takes new files only from workspaces that have fewer than a tenth of that.
	maxMLflowFiles = 500_000
	// mirrorLagLimit is the age of the last complete round from which the status has a problem.
	mirrorLagLimit = 30 * time.Minute
	// A call to MLflow's store may take storeTimeout, plus the time to transfer its data at storeRate bytes per second.
	storeTimeout = 5 * time.Minute
	storeRate    = 128 << 10
)

// A fileVersion identifies the contents of a file. It is the time of the write in fixed width, a dot, and a checksum.
type fileVersion string

func timeText(t time.Time) string { return fmt.Sprintf("%016x", max(t.UnixMicro(), 0)) }

func (v fileVersion) written() string {
	at, _, _ := strings.Cut(string(v), ".")
	return at
}

// An mlflowFile is a file in MLflow's store.
type mlflowFile struct {
	key     string
	size    int64
	listed  fileVersion // of the object itself
	version fileVersion // differs from listed if the file was restored
}

func (f mlflowFile) id() string { return fmt.Sprintf("%.16x", sha256.Sum256([]byte(f.key))) }

// workspace returns the MLflow workspace that holds the file. Only the default one can write outside its directory.
func (f mlflowFile) workspace() string {
	if parts := strings.SplitN(f.key, "/", 3); len(parts) == 3 && parts[0] == "workspaces" {
		return parts[1]
	}
	return "default"
}

// outdatedBy reports whether a copy should replace the file. The zero mlflowFile is outdated by any copy.
func (f mlflowFile) outdatedBy(v fileVersion) bool {
	restored := f.version != f.listed
	return f.version.written() < v.written() || restored && f.version != v && f.version.written() == v.written()
}

// An mlflowCopy is the contents of an index object. That object's name is a hash of the key, a dash, and the version.
type mlflowCopy struct {
	Key   string
	Parts recovery.Parts
}

func copyName(id string, v fileVersion) string { return id + "-" + string(v) }

// An mlflowReport is the result of the last round. The zero value means that there was none.
type mlflowReport struct {
	Site    string    // the active one
	Files   int       // in the store
	Through time.Time // start of the last round that succeeded
	Problem string    // why the last round failed; "" if it did not
}

// A mirror keeps MLflow's store and the backup equal. Of two versions of a file, the later one wins.
type mirror struct {
	backup *recovery.Backup
	store  *cloud.Bucket
	active bool // a standby only restores
	limit  int  // see maxMLflowFiles

	report mlflowReport
	files  map[string]mlflowFile // by the hash of the key
	full   []string              // workspaces that have more files than the backup takes
	unused map[string]time.Time  // since when each copy has lacked its file
	pruned time.Time
}

// FollowMLflow fills a standby site's store of MLflow's artifacts from the backup, until ctx is done.
func (k *Keeper) FollowMLflow(ctx context.Context) error {
	k.mirrorMLflow(ctx, false)
	return nil
}

func (k *Keeper) mirrorMLflow(ctx context.Context, active bool) {
	if k.cfg.MLflow == nil {
		return
	}
	m := &mirror{backup: k.cfg.Backup, store: k.cfg.MLflow, active: active, limit: maxMLflowFiles}
	k.repeat(ctx, "copy MLflow's artifacts", mirrorInterval, func(ctx context.Context) error {
		sleep.For(ctx, time.Duration(len(m.files))*pausePerFile)
		err := m.round(ctx, time.Now())
		if ctx.Err() != nil {
			return nil
		}
		m.report.Problem = ""
		if err != nil {
			m.report.Problem = fmt.Sprintf("%.500s", err)
		}
		if active {
			err = errors.Join(err, m.backup.PutJSON(ctx, mlflowReportKey, m.report))
		}

		k.mu.Lock()
		defer k.mu.Unlock()
		if active {
			k.mlflowCopied = m.report
		} else {
			k.mlflowRestored = m.report
		}
		return err
	})
}

// round copies what either side lacks. A file that fails does not hold up the others.
func (m *mirror) round(ctx context.Context, now time.Time) error {
	epoch, err := m.backup.NewestEpoch(ctx)
	if err != nil {
		return err
	}
	names, err := nameSet(ctx, m.backup, mlflowIndex)
	if err != nil {
		return err
	}
	copies := map[string]fileVersion{}
	for name := range names {
		id, v, _ := strings.Cut(name, "-")
		copies[id] = max(copies[id], fileVersion(v))
	}
	completeIn, err := m.list(ctx, copies)
	if err != nil {
		return fmt.Errorf("read --mlflow-artifacts: %w", err)
	}
	number := strconv.FormatUint(epoch.Number, 10)
	complete := completeIn == number

	var saveErr, restoreErr error
	for id, f := range m.files {
		if m.active && f.version != copies[id] && (complete || !f.outdatedBy(copies[id])) {
			saveErr = cmp.Or(saveErr, m.save(ctx, id, f, copies[id]))
		}
	}
	for id, v := range copies {
		if !complete && m.files[id].outdatedBy(v) {
			restoreErr = cmp.Or(restoreErr, m.restore(ctx, id, v))
		}
	}
	if m.active && !complete && restoreErr == nil {
		ctx, cancel := storeContext(ctx, 0)
		defer cancel()
		restoreErr = m.store.WriteAll(ctx, completeKey, []byte(number), nil)
	}
	if err := cmp.Or(saveErr, restoreErr); err != nil {
		return err
	}

	m.report = mlflowReport{Site: epoch.Site, Files: len(m.files), Through: now}
	if m.active && now.Sub(m.pruned) > time.Hour {
		err = m.prune(ctx, names, now)
	}
	if m.active && len(m.full) > 0 {
		err = cmp.Or(err, fmt.Errorf("the backup has reached its limit of %d files, and skips new ones of the workspaces "+
			"%s: delete their runs, or replicate the bucket instead", m.limit, summary(m.full)))
	}
	return err
}

func storeContext(ctx context.Context, bytes int64) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, storeTimeout+time.Duration(bytes/storeRate)*time.Second)
}

// unlessGone returns nil if err means that MLflow's store lacks an object, and otherwise err.
func unlessGone(err error) error {
	if gcerrors.Code(err) == gcerrors.NotFound {
		return nil
	}
	return err
}

// list updates m.files, and returns the contents of completeKey.
func (m *mirror) list(ctx context.Context, copies map[string]fileVersion) (completeIn string, err error) {
	listing, cancel := storeContext(ctx, 0)
	defer cancel()
	marker, err := m.store.ReadAll(listing, completeKey)
	if unlessGone(err) != nil {
		return "", err
	}
	files, err := m.selectFiles(listing, copies)
	if err != nil {
		return "", err
	}

	for id, f := range files {
		if known := m.files[id]; known.listed == f.listed {
			f = known
		} else if copies[id] != "" && copies[id] != f.listed {
			attributes, err := m.attributes(ctx, f.key)
			if err != nil {
				return "", err
			}
			f.version = cmp.Or(fileVersion(attributes.Metadata[versionTag]), f.listed)
		}
		files[id] = f
	}
	m.files = files
	return string(marker), nil
}

// selectFiles lists the store, and updates m.full. It returns all files that have a copy, because any other copy counts
// as that of a deleted file. It adds the new files that are within the limit or within their workspace's share.
func (m *mirror) selectFiles(ctx context.Context, copies map[string]fileVersion) (map[string]mlflowFile, error) {
	files := map[string]mlflowFile{}
	copied := map[string]int{} // by workspace
	fresh := map[string][]mlflowFile{}
	share := m.limit / 10
	for objects := m.store.List(nil); ; {
		o, err := objects.Next(ctx)
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return nil, err
		}
		if o.Key == completeKey || o.Key == "" || strings.HasSuffix(o.Key, "/") {
			continue
		}
		v := fileVersion(fmt.Sprintf("%s.%x%.8x", timeText(o.ModTime), o.Size, o.MD5))
		f := mlflowFile{o.Key, o.Size, v, v}
		if id, workspace := f.id(), f.workspace(); copies[id] != "" {
			files[id] = f
			copied[workspace]++
		} else if len(fresh[workspace]) <= max(share, m.limit-len(files)) { // one more shows that some are left out
			fresh[workspace] = append(fresh[workspace], f)
		}
	}

	m.full = nil
	for _, workspace := range slices.Sorted(maps.Keys(fresh)) {
		taken := fresh[workspace]
		if room := max(0, share-copied[workspace], m.limit-len(files)); len(taken) > room {
			taken = taken[:room]
			m.full = append(m.full, strconv.Quote(workspace))
		}
		for _, f := range taken {
			files[f.id()] = f
		}
	}
	return files, nil
}

// attributes returns those of a file, which are empty if it does not exist.
func (m *mirror) attributes(ctx context.Context, key string) (*cloud.Attributes, error) {
	ctx, cancel := storeContext(ctx, 0)
	defer cancel()
	attributes, err := m.store.Attributes(ctx, key)
	return cmp.Or(attributes, new(cloud.Attributes)), unlessGone(err)
}

// save copies a file to the backup, and deletes its old copy.
func (m *mirror) save(ctx context.Context, id string, f mlflowFile, old fileVersion) error {
	ctx, cancel := storeContext(ctx, f.size)
	defer cancel()
	r, err := m.store.NewReader(ctx, f.key, nil)
	if err != nil {
		return unlessGone(err)
	}
	defer r.Close()

	name := copyName(id, f.version)
	if err := m.remove(ctx, name); err != nil { // an earlier attempt may have read other contents
		return err
	}
	parts, err := m.backup.Upload(ctx, mlflowData+"/"+name, r)
	if err != nil {
		return err
	}
	if err := m.backup.PutJSON(ctx, mlflowIndex+"/"+name, mlflowCopy{f.key, parts}); err != nil || old == "" {
		return err
	}
	return m.remove(ctx, copyName(id, old))
}

func (m *mirror) remove(ctx context.Context, name string) error {
	return remove(ctx, m.backup, mlflowIndex+"/"+name, mlflowData+"/"+name)
}

// withCopy calls use with an index object. A copy that is replaced before or during the call is no error.
func withCopy(ctx context.Context, b *recovery.Backup, name string, use func(mlflowCopy) error) error {
	var c mlflowCopy
	err := b.GetJSON(ctx, mlflowIndex+"/"+name, &c)
	if err == nil {
		err = use(c)
	}
	if err != nil && isNotFound(b.GetJSON(ctx, mlflowIndex+"/"+name, &c)) {
		return nil
	}
	return err
}

// restore writes a copy to the store, unless MLflow or another server has written that file since the listing.
func (m *mirror) restore(ctx context.Context, id string, v fileVersion) error {
	return withCopy(ctx, m.backup, copyName(id, v), func(c mlflowCopy) error {
		now, err := m.attributes(ctx, c.Key)
		if err != nil {
			return err
		}
		m.files[id] = mlflowFile{key: c.Key, version: v} // the next listing completes or drops it
		tag := fileVersion(now.Metadata[versionTag])
		if tag == v || tag == "" && timeText(now.ModTime) > v.written() {
			return nil
		}

		ctx, cancel := storeContext(ctx, c.Parts.Size)
		defer cancel()
		w, err := m.store.NewWriter(ctx, c.Key, &cloud.WriterOptions{
			ContentType: "application/octet-stream", Metadata: map[string]string{versionTag: string(v)},
		})
		if err != nil {
			return err
		}
		if err = m.backup.Download(ctx, c.Parts, w); err != nil {
			cancel() // discards the file
		}
		return cmp.Or(err, w.Close())
	})
}

// prune deletes the copies whose files have been gone for copyLinger, and the parts of abandoned uploads.
func (m *mirror) prune(ctx context.Context, indexed map[string]bool, now time.Time) error {
	names, err := nameSet(ctx, m.backup, mlflowData)
	if err != nil {
		return err
	}
	maps.Copy(names, indexed) // an empty file has no parts
	unused := map[string]time.Time{}
	for name := range names {
		if id, _, _ := strings.Cut(name, "-"); name == copyName(id, m.files[id].version) {
			continue
		}
		if unused[name] = cmp.Or(m.unused[name], now); now.Sub(unused[name]) >= copyLinger {
			err = cmp.Or(err, m.remove(ctx, name))
		}
	}
	m.unused = unused
	m.pruned = now
	return err
}

// MLflowStatus describes the copies of MLflow's artifacts in one line, and what needs an operator's attention.
func (k *Keeper) MLflowStatus() (line string, problems []string) {
	if k.cfg.MLflow == nil {
		return "", nil
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	line = "MLflow's files have not all been copied yet"
	if r := k.mlflowCopied; !r.Through.IsZero() {
		line = fmt.Sprintf("the backup has the %s that MLflow had at site %s at %s",
			errtext.Count(r.Files, "file"), r.Site, r.Through.UTC().Format(time.RFC3339))
		if time.Since(r.Through) > mirrorLagLimit {
			problems = append(problems, "the copies of MLflow's artifacts are behind")
		}
	}
	if r := k.mlflowRestored; !r.Through.IsZero() {
		line += "; this site has " + errtext.Count(r.Files, "file")
	}
	if p := k.mlflowCopied.Problem; p != "" {
		problems = append(problems, "the active site cannot copy MLflow's artifacts: "+p)
	}
	if p := k.mlflowRestored.Problem; p != "" {
		problems = append(problems, "this site cannot restore MLflow's artifacts: "+p)
	}
	return line, problems
}

// VerifyMLflow reads a random sample of the copies of MLflow's artifacts. It returns how many it read, and the total.
func VerifyMLflow(ctx context.Context, b *recovery.Backup) (read, total int, err error) {
	const sample = 100
	names, err := nameSet(ctx, b, mlflowIndex)
	for name := range names {
		if err != nil || read == sample {
			break
		}
		err = withCopy(ctx, b, name, func(c mlflowCopy) error { return b.Download(ctx, c.Parts, io.Discard) })
		read++
	}
	return read, len(names), err
}
