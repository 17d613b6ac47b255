package state

import (
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/internal/sorted"
)

// tableFootprints holds the Footprint of each namespace that has one. Like the usage, it is derived data.
const tableFootprints = "footprints"

var footprintTable = &Table{
	Name: tableFootprints, New: func() any { return new(Footprint) },
	key: func(v any) string { return v.(*Footprint).Namespace },
}

// Footprint measures what a namespace keeps in the state of every server.
type Footprint struct {
	Namespace string
	Jobs      int64 // including children and finished jobs
	Bytes     int64 // of the records in measuredTables

	CheckpointBytes int64 // of the files in its checkpoints
}

// measuredTables lists the tables that tenants fill with text of their choice. Garbage collection limits evaluations,
// allocations and deployments, and cluster.MaxConsulNames limits names in Consul.
var measuredTables = []string{
	TableJobs, TableJobVersions, TableSubmissions, TableSummaries, TableScalingEvents, TableVariables,
	TableHostVolumes, TableCSIVolumes, TableSealedSecrets, TableModels, TableModelVersions, TableCheckpoints,
	TableAliasMoves, TableModelLinks,
}

// entryBytes is the size of an entry in a map, without its key.
const entryBytes = 32

// footprintOf returns what a record counts. A child counts in full, because it has its own copy in a snapshot. The
// result has no Namespace if nobody is charged for the record.
func (s *Snapshot) footprintOf(table string, record any) Footprint {
	var namespace string
	var size int
	switch r := record.(type) {
	case *cluster.Job:
		if table == TableJobs {
			return Footprint{Namespace: r.Namespace, Jobs: 1}
		}
		namespace, size = r.Namespace, r.SpecSize()
		if tag := r.VersionTag; tag != nil {
			size += len(tag.Name) + len(tag.Description)
		}
	case *cluster.JobSubmission:
		namespace, size = r.Namespace, len(cluster.Marshal(r))
	case *cluster.JobSummary: // keeps the groups of all earlier versions
		namespace, size = r.Namespace, keysSize(r.Summary)
	case *cluster.JobScaling:
		namespace, size = r.Namespace, len(cluster.Marshal(r))
	case *cluster.CheckpointSet:
		return checkpointFootprint(r)
	case *cluster.Variable:
		namespace, size = r.Namespace, len(r.Path)+len(r.Data)
	case *cluster.HostVolume:
		namespace, size = r.Namespace, len(cluster.Marshal(r))
	case *cluster.CSIVolume:
		namespace, size = r.Namespace, len(cluster.Marshal(r))
	case *cluster.SealedSecret:
		if volume, found := strings.CutPrefix(r.Owner, cluster.OwnerCSIVolume); found {
			namespace, _, _ = strings.Cut(volume, "/")
			size = len(r.Data)
		}
	case *cluster.Model:
		namespace = r.Namespace
		size = len(r.Name) + len(r.Description) + keysSize(r.Aliases) + len(strings.Join(r.AllowedNamespaces, ""))
		for alias, required := range r.Requirements { // order does not matter
			size += len(alias) + len(cluster.Marshal(required))
		}
	case *cluster.ModelLink:
		namespace, size = r.Namespace, len(cluster.Marshal(r))
	case *cluster.ModelVersion:
		if m := s.Model(nil, r.Model); m != nil {
			namespace, size = m.Namespace, len(cluster.Marshal(r))
		}
	case *cluster.AliasMove:
		if m := s.Model(nil, r.Model); m != nil {
			namespace, size = m.Namespace, len(cluster.Marshal(r))
		}
	}
	return Footprint{Namespace: namespace, Bytes: int64(size)}
}

func keysSize[V any](m map[string]V) (size int) {
	for key := range m { // order does not matter
		size += len(key) + entryBytes
	}
	return size
}

// Footprint returns a namespace's footprint.
func (s *Snapshot) Footprint(namespace string) Footprint {
	if f := first[Footprint](s.txn, nil, tableFootprints, "id", namespace); f != nil {
		return *f
	}
	return Footprint{Namespace: namespace}
}

// measure updates the footprints after a record changes.
func (t *tx) measure(of *Table, old, now any) {
	if sameFootprint(of.Name, old, now) {
		return
	}
	removed, added := t.footprintOf(of.Name, old), t.footprintOf(of.Name, now)
	if m, ok := now.(*cluster.Model); ok && removed.Namespace != added.Namespace {
		var size int64 // of the records that move to the new owner
		for _, v := range t.ModelVersions(nil, m.Name) {
			size += t.footprintOf(TableModelVersions, v).Bytes
		}
		for _, move := range t.AliasMoves(nil, m.Name) {
			size += t.footprintOf(TableAliasMoves, move).Bytes
		}
		removed.Bytes += size
		added.Bytes += size
	}
	if removed != added {
		t.addFootprint(removed, -1)
		t.addFootprint(added, 1)
	}
}

// sameFootprint is a shortcut for the most frequent changes, which are to a job's status and counts.
func sameFootprint(table string, old, now any) bool {
	switch before := old.(type) {
	case *cluster.Job:
		after, ok := now.(*cluster.Job)
		return ok && (table == TableJobs || before.VersionTag == after.VersionTag && cluster.SpecEqual(before, after))
	case *cluster.JobSummary: // never loses a group
		after, ok := now.(*cluster.JobSummary)
		return ok && before.CreateIndex == after.CreateIndex && len(before.Summary) == len(after.Summary)
	}
	return false
}

// addFootprint adds a record's footprint to its namespace's, or subtracts it if sign is -1.
func (t *tx) addFootprint(change Footprint, sign int64) {
	if change.Namespace == "" {
		return
	}
	f := t.Footprint(change.Namespace)
	f.Jobs += sign * change.Jobs
	f.Bytes += sign * change.Bytes
	f.CheckpointBytes += sign * change.CheckpointBytes
	if f.Jobs == 0 && f.Bytes == 0 {
		t.batch.write(footprintTable, f.Namespace, nil)
	} else {
		t.batch.write(footprintTable, f.Namespace, &f)
	}
}

// checkGrowth rejects a command that has made a namespace's footprint grow beyond a limit since before.
func (t *tx) checkGrowth(before Footprint) *cluster.Error {
	return t.checkFootprint(before, t.Footprint(before.Namespace), t.stamp.Rules)
}

// checkRoom rejects a volume of a namespace that has no bytes left. The volume's own size does not matter, because it
// is known only after the volume has been created, when it is too late to refuse.
func (s *Snapshot) checkRoom(namespace string, rules uint64) *cluster.Error {
	before := s.Footprint(namespace)
	after := before
	after.Bytes++
	return s.checkFootprint(before, after, rules)
}

// checkFootprint rejects a change of a namespace's footprint that grows beyond a limit.
func (s *Snapshot) checkFootprint(before, after Footprint, rules uint64) *cluster.Error {
	n := s.Namespace(nil, after.Namespace)
	if rules < thirdRules || n == nil {
		return nil
	}
	applies := func(key string) bool { return n.Meta[key] != "" || !s.singleUser() }

	maxJobs := metaNumber(n, cluster.MetaMaxJobs, cluster.DefaultMaxJobs)
	if after.Jobs > max(before.Jobs, maxJobs) && applies(cluster.MetaMaxJobs) {
		return cluster.Errorf(cluster.CodeInvalid,
			"namespace %q has reached its limit of %d jobs, which includes children and finished jobs: "+
				"purge some, or have an operator raise its meta.%s", n.Name, maxJobs, cluster.MetaMaxJobs)
	}
	maxMB := metaNumber(n, cluster.MetaMaxStateMB, cluster.DefaultMaxStateMB)
	if after.Bytes > max(before.Bytes, maxMB<<20) && applies(cluster.MetaMaxStateMB) {
		return cluster.Errorf(cluster.CodeInvalid,
			"the jobs, variables, volumes and models of namespace %q would take %d bytes, more than its limit of %d MiB: "+
				"purge some, or have an operator raise its meta.%s", n.Name, after.Bytes, maxMB, cluster.MetaMaxStateMB)
	}
	return nil
}

// computeFootprints computes every namespace's footprint from its records.
func (s *Snapshot) computeFootprints() map[string]*Footprint {
	all := map[string]*Footprint{}
	add := func(more Footprint) bool {
		if more.Namespace == "" {
			return true
		}
		f := all[more.Namespace]
		if f == nil {
			f = &Footprint{Namespace: more.Namespace}
			all[more.Namespace] = f
		}
		f.Jobs += more.Jobs
		f.Bytes += more.Bytes
		f.CheckpointBytes += more.CheckpointBytes
		return true
	}
	for _, table := range measuredTables {
		q := newQuery(table, "id_prefix", []string{""})
		s.txn.rows[q.table.number].ScanStored(q.Query, func(record any) bool { return add(s.footprintOf(table, record)) })
	}
	return all
}

// checkFootprints compares the stored footprints with those computed from the records.
func (s *Snapshot) checkFootprints(report func(string, ...any)) {
	all := s.computeFootprints()
	for _, f := range list[Footprint](s.txn, nil, tableFootprints, "id_prefix", "") {
		if all[f.Namespace] == nil {
			all[f.Namespace] = &Footprint{Namespace: f.Namespace}
		}
	}
	for _, name := range sorted.Keys(all) {
		if stored := s.Footprint(name); stored != *all[name] {
			report("namespace %s: stored footprint is %+v, but records add up to %+v", name, stored, *all[name])
		}
	}
}
