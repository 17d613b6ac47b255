package jobspec

import (
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
)

// Diff types.
const (
	diffNone    = "None"
	diffAdded   = "Added"
	diffDeleted = "Deleted"
	diffEdited  = "Edited"
)

// Diff returns the differences between two jobs, as printed by `nomad job plan` and `nomad job history -p`. Fields
// are sorted by their Go names. Maps and driver configs are flattened to Name[key] and key[0]. Every group and task
// gets an entry, even if it is unchanged.
//
// For a new job, old is nil; for a deleted job, new is nil. If contextual is set, changed blocks also list their
// unchanged fields. If plan is not nil, groups and tasks are annotated with the planned actions.
//
// Fields managed by the server (status, version, indexes) are ignored. The model versions of a task are
// compared only if both jobs have pinned one.
func Diff(old, new *cluster.Job, contextual bool, plan *cluster.PlanAnnotations) *api.JobDiff {
	d := differ{contextual}
	o := reflect.ValueOf(old)
	n := reflect.ValueOf(new)
	out := &api.JobDiff{
		Fields: fieldDiffs(flatten(o, jobBlock.skip), flatten(n, jobBlock.skip), false), Objects: d.objects(o, n, jobBlock),
	}
	changed := len(out.Fields)+len(out.Objects) > 0
	var oldGroups, newGroups []*cluster.TaskGroup
	if old != nil {
		out.ID = old.ID
		oldGroups = old.TaskGroups
	}
	if new != nil {
		out.ID = new.ID
		newGroups = new.TaskGroups
	}
	for _, p := range pair(oldGroups, newGroups, func(g *cluster.TaskGroup) string { return g.Name }) {
		g := d.group(p)
		if changed = changed || g.Type != diffNone; plan != nil {
			annotate(g, plan.DesiredTGUpdates[p.key])
		}
		out.TaskGroups = append(out.TaskGroups, g)
	}
	out.Type = diffType(old == nil, new == nil, changed)
	return out
}

type differ struct{ contextual bool }

func (d differ) group(p pairOf[cluster.TaskGroup]) *api.TaskGroupDiff {
	o := reflect.ValueOf(p.old)
	n := reflect.ValueOf(p.new)
	out := &api.TaskGroupDiff{
		Name:    p.key,
		Fields:  fieldDiffs(flatten(o, groupBlock.skip), flatten(n, groupBlock.skip), false),
		Objects: d.objects(o, n, groupBlock),
	}
	for _, object := range out.Objects {
		if object.Name == "Volume" {
			hideMountSecrets(object)
		}
	}
	changed := len(out.Fields)+len(out.Objects) > 0
	var oldTasks, newTasks []*cluster.Task
	if p.old != nil {
		oldTasks = p.old.Tasks
	}
	if p.new != nil {
		newTasks = p.new.Tasks
	}
	for _, tasks := range pair(oldTasks, newTasks, func(t *cluster.Task) string { return t.Name }) {
		t := d.task(tasks, p)
		changed = changed || t.Type != diffNone
		out.Tasks = append(out.Tasks, t)
	}
	out.Type = diffType(p.old == nil, p.new == nil, changed)
	return out
}

func (d differ) task(p pairOf[cluster.Task], g pairOf[cluster.TaskGroup]) *api.TaskDiff {
	old := omitInheritedRestart(p.old, g.old)
	new := omitInheritedRestart(p.new, g.new)
	o := reflect.ValueOf(old)
	n := reflect.ValueOf(new)
	out := &api.TaskDiff{Name: p.key, Fields: fieldDiffs(flatten(o, taskBlock.skip), flatten(n, taskBlock.skip), false)}
	if config := d.object("Config", flatConfig(old), flatConfig(new), old == nil, new == nil, nil); config != nil {
		hidePasswords(config)
		out.Objects = append(out.Objects, config)
	}
	out.Objects = append(out.Objects, d.objects(o, n, taskBlock)...)
	for _, object := range out.Objects {
		if object.Name == "Artifact" {
			hideArtifactSecrets(object)
		}
	}
	inBoth := old != nil && new != nil
	if inBoth && pinned(old.Model) && pinned(new.Model) {
		out.Objects = append(out.Objects, d.objects(o, n, modelBlock)...)
	}
	out.Type = diffType(old == nil, new == nil, len(out.Fields)+len(out.Objects) > 0)
	return out
}

func pinned(m *cluster.ModelRef) bool { return m != nil && m.Digest != "" }

// omitInheritedRestart returns t without its restart policy if that policy equals the group's. A change to the
// group's policy then appears only once.
func omitInheritedRestart(t *cluster.Task, g *cluster.TaskGroup) *cluster.Task {
	if t == nil || g == nil || !reflect.DeepEqual(t.RestartPolicy, g.RestartPolicy) {
		return t
	}
	own := *t
	own.RestartPolicy = nil
	return &own
}

// block describes how to diff a struct: which scalar fields to skip and which nested blocks to compare.
type block struct {
	skip     []string
	children []child
}

// child describes a field that holds a pointer to a block, a list of blocks or a list of strings. Old and new blocks
// in a list are matched by key.
type child struct {
	field, name string
	key         func(any) string
	block       block
}

var (
	jobBlock = block{
		skip: []string{
			"ID", "Status", "StatusDescription", "Stable", "Version", "SubmitTime", "Submitter", "CreateIndex",
			"ModifyIndex", "JobModifyIndex", "PriorityGranted",
		},
		children: []child{
			{field: "Datacenters", name: "Datacenters"},
			constraints,
			affinities,
			spreads,
			{field: "Periodic", name: "Periodic", block: block{children: []child{{field: "Specs", name: "Specs"}}}},
			{field: "UI", name: "UI", block: block{children: []child{{field: "Links", name: "Link", key: fieldKey("Label")}}}},
			{field: "ParameterizedJob", name: "ParameterizedJob", block: block{children: []child{
				{field: "MetaOptional", name: "MetaOptional"}, {field: "MetaRequired", name: "MetaRequired"},
			}}},
		},
	}
	groupBlock = block{
		skip: []string{"Name", "Volumes", "MaxRunDuration", "Stopped", "TimesAllTasks"}, // the limit appears under Meta
		children: []child{
			constraints,
			affinities,
			spreads,
			{field: "Disconnect", name: "Disconnect"},
			{field: "RestartPolicy", name: "RestartPolicy"},
			{field: "Migrate", name: "Migrate"},
			{field: "ReschedulePolicy", name: "ReschedulePolicy"},
			{field: "EphemeralDisk", name: "EphemeralDisk"},
			{field: "Volumes", name: "Volume", key: fieldKey("Name"), block: block{children: []child{
				{field: "MountOptions", name: "MountOptions", block: block{children: []child{
					{field: "MountFlags", name: "MountFlags"},
				}}},
			}}},
			{field: "Scaling", name: "Scaling", block: block{skip: []string{"Policy", "Cooldown", "CooldownUp", "Window"}}},
			{field: "Update", name: "Update", block: block{skip: []string{"Stagger"}}},
			{field: "Networks", name: "Network", key: sameKey, block: networkBlock},
			{field: "Services", name: "Service", key: fieldKey("Name"), block: serviceBlock},
		},
	}
	networkBlock = block{
		skip: []string{"Device", "CIDR", "IP", "MBits"},
		children: []child{
			{field: "ReservedPorts", name: "Static Port", key: fieldKey("Label")},
			{field: "DynamicPorts", name: "Dynamic Port", key: fieldKey("Label"), block: block{skip: []string{"Value"}}},
			{field: "DNS", name: "DNS", block: block{children: []child{
				{field: "Servers", name: "Servers"}, {field: "Searches", name: "Searches"}, {field: "Options", name: "Options"},
			}}},
			{field: "CNI", name: "CNIConfig"},
		},
	}
	serviceBlock = block{children: []child{
		{field: "Tags", name: "Tags"},
		{field: "CanaryTags", name: "CanaryTags"},
		{field: "Weights", name: "Weights"},
		{field: "Connect", name: "ConsulConnect", block: block{children: []child{
			{field: "SidecarService", name: "SidecarService", block: block{children: []child{
				{field: "Tags", name: "Tags"}, {field: "Proxy", name: "ConsulProxy", block: proxyBlock},
			}}},
			{field: "Gateway", name: "Gateway", block: block{children: []child{{field: "Proxy", name: "Proxy"}}}},
		}}},
		{field: "Identity", name: "Identity", block: identityBlock},
		{
			field: "Checks", name: "Check", key: fieldKey("Name"),
			block: block{children: []child{{field: "Args", name: "Args"}, {field: "CheckRestart", name: "CheckRestart"}}},
		},
	}}
	proxyBlock = block{children: []child{
		{
			field: "Upstreams", name: "ConsulUpstreams", key: fieldKey("DestinationName", "Datacenter", "DestinationPeer"),
			block: block{children: []child{{field: "MeshGateway", name: "MeshGateway"}}},
		},
		{field: "TransparentProxy", name: "TransparentProxy", block: block{children: []child{
			{field: "ExcludeInboundPorts", name: "ExcludeInboundPorts"},
			{field: "ExcludeOutboundPorts", name: "ExcludeOutboundPorts"},
			{field: "ExcludeOutboundCIDRs", name: "ExcludeOutboundCIDRs"},
			{field: "ExcludeUIDs", name: "ExcludeUIDs"},
		}}},
		{field: "Expose", name: "Expose", block: block{children: []child{
			{field: "Paths", name: "Paths", key: fieldKey("Path", "ListenerPort")},
		}}},
	}}
	taskBlock = block{
		skip: []string{"Name", "Config"},
		children: []child{
			constraints,
			affinities,
			{field: "Resources", name: "Resources", block: block{children: []child{
				{field: "NUMA", name: "NUMA", block: block{children: []child{{field: "Devices", name: "Devices"}}}},
				{field: "Networks", name: "Network", key: sameKey, block: networkBlock},
				{
					field: "Devices", name: "Device", key: fieldKey("Name"),
					block: block{children: []child{constraints, affinities}},
				},
			}}},
			{field: "RestartPolicy", name: "RestartPolicy"},
			{field: "LogConfig", name: "LogConfig"},
			{field: "Artifacts", name: "Artifact", key: fieldKey("GetterSource", "RelativeDest")},
			{field: "Templates", name: "Template", key: fieldKey("DestPath"), block: block{children: []child{
				{field: "ChangeScript", name: "ChangeScript", block: block{children: []child{{field: "Args", name: "Args"}}}},
				{field: "Wait", name: "Wait"},
			}}},
			{field: "Vault", name: "Vault", block: block{children: []child{{field: "Policies", name: "Policies"}}}},
			{field: "Secrets", name: "Secret", key: fieldKey("Name")},
			{field: "DispatchPayload", name: "DispatchPayload"},
			{field: "Identity", name: "Identity", block: identityBlock},
			{field: "Identities", name: "Identity", key: fieldKey("Name"), block: identityBlock},
			{field: "Lifecycle", name: "Lifecycle"},
			{field: "VolumeMounts", name: "VolumeMount", key: fieldKey("Destination")},
			{field: "CSIPluginConfig", name: "CSIPluginConfig"},
			{
				field: "Actions", name: "Action", key: fieldKey("Name"),
				block: block{children: []child{{field: "Args", name: "Args"}}},
			},
			{field: "Services", name: "Service", key: fieldKey("Name"), block: serviceBlock},
		},
	}
	identityBlock = block{children: []child{{field: "Audience", name: "Audience"}}}
	modelBlock    = block{children: []child{{field: "Model", name: "Model"}}}
	constraints   = child{field: "Constraints", name: "Constraint", key: fieldKey("LTarget", "Operand", "RTarget")}
	affinities    = child{field: "Affinities", name: "Affinity", key: fieldKey("LTarget", "Operand", "RTarget")}
	spreads       = child{field: "Spreads", name: "Spread", key: fieldKey("Attribute"), block: block{children: []child{
		{field: "SpreadTarget", name: "SpreadTarget", key: fieldKey("Value")},
	}}}
)

func sameKey(any) string { return "" }

func fieldKey(names ...string) func(any) string {
	return func(v any) string {
		s := reflect.ValueOf(v).Elem()
		var key []string
		for _, n := range names {
			key = append(key, s.FieldByName(n).String())
		}
		return strings.Join(key, "\x00")
	}
}

// objects compares the nested blocks of two structs. Both values are pointers and may be nil.
func (d differ) objects(old, new reflect.Value, b block) []*api.ObjectDiff {
	var out []*api.ObjectDiff
	for _, c := range b.children {
		o := fieldOf(old, c.field)
		n := fieldOf(new, c.field)
		var pairs []pairOf[any]
		switch {
		case c.key != nil:
			pairs = pair(blocks(o), blocks(n), func(p *any) string { return c.key(*p) })
		case isStrings(o) || isStrings(n):
			if s := stringsDiff(c.name, o, n); s != nil {
				out = append(out, s)
			}
			continue
		default:
			pairs = []pairOf[any]{{"", pointer(o), pointer(n)}}
		}
		for _, p := range pairs {
			ov := deref(p.old)
			nv := deref(p.new)
			inner := d.objects(ov, nv, c.block)
			diff := d.object(c.name, flatten(ov, c.block.skip), flatten(nv, c.block.skip), p.old == nil, p.new == nil, inner)
			if diff != nil {
				out = append(out, diff)
			}
		}
	}
	return out
}

// object returns the diff of one block, or nil if the block is unchanged.
func (d differ) object(
	name string, old, new map[string]string, noOld, noNew bool, inner []*api.ObjectDiff,
) *api.ObjectDiff {
	changed := len(inner) > 0 || !maps.Equal(old, new)
	t := diffType(noOld, noNew, changed)
	if t == diffNone || len(old)+len(new) == 0 && len(inner) == 0 {
		return nil
	}
	return &api.ObjectDiff{Type: t, Name: name, Fields: fieldDiffs(old, new, d.contextual), Objects: inner}
}

// isStrings reports whether v is a list that is compared as a set of strings.
func isStrings(v reflect.Value) bool {
	return v.IsValid() && (v.Type() == reflect.TypeFor[[]string]() || v.Type() == reflect.TypeFor[[]int]())
}

func stringsDiff(name string, old, new reflect.Value) *api.ObjectDiff {
	list := func(v reflect.Value) (texts []string) {
		for i := 0; v.IsValid() && i < v.Len(); i++ {
			texts = append(texts, fmt.Sprint(v.Index(i)))
		}
		slices.Sort(texts)
		return texts
	}
	o := list(old)
	n := list(new)
	diff := &api.ObjectDiff{Type: diffType(len(o) == 0, len(n) == 0, true), Name: name}
	for _, s := range slices.Compact(slices.Sorted(slices.Values(slices.Concat(o, n)))) {
		_, inOld := slices.BinarySearch(o, s)
		_, inNew := slices.BinarySearch(n, s)
		switch {
		case !inOld:
			diff.Fields = append(diff.Fields, &api.FieldDiff{Type: diffAdded, Name: name, New: s})
		case !inNew:
			diff.Fields = append(diff.Fields, &api.FieldDiff{Type: diffDeleted, Name: name, Old: s})
		}
	}
	if len(diff.Fields) == 0 {
		return nil
	}
	return diff
}

func fieldDiffs(old, new map[string]string, contextual bool) []*api.FieldDiff {
	all := maps.Clone(old)
	if all == nil {
		all = map[string]string{}
	}
	maps.Copy(all, new)
	var out []*api.FieldDiff
	for _, name := range sortedKeys(all) {
		f := &api.FieldDiff{Name: name, Old: old[name], New: new[name]}
		f.Type = diffType(f.Old == "", f.New == "", f.Old != f.New)
		if f.Type != diffNone || contextual {
			out = append(out, f)
		}
	}
	return out
}

func diffType(noOld, noNew, changed bool) string {
	switch {
	case noOld && noNew:
		return diffNone
	case !noOld && !noNew && !changed:
		return diffNone
	case noOld:
		return diffAdded
	case noNew:
		return diffDeleted
	}
	return diffEdited
}

// pairOf holds the old and new versions of an element. A missing version is nil.
type pairOf[T any] struct {
	key      string
	old, new *T
}

// pair matches the elements of two lists by key and returns the pairs sorted by key. Duplicate keys are matched in
// list order.
func pair[T any](old, new []*T, key func(*T) string) []pairOf[T] {
	var out []pairOf[T]
	unmatched := map[string][]int{} // indexes in out
	for i, o := range old {
		k := key(o)
		out = append(out, pairOf[T]{key: k, old: o})
		unmatched[k] = append(unmatched[k], i)
	}

	for _, n := range new {
		k := key(n)
		if len(unmatched[k]) == 0 {
			out = append(out, pairOf[T]{key: k, new: n})
			continue
		}
		out[unmatched[k][0]].new = n
		unmatched[k] = unmatched[k][1:]
	}
	slices.SortStableFunc(out, func(a, b pairOf[T]) int { return strings.Compare(a.key, b.key) })
	return out
}

// fieldOf returns a field of the struct that v points to, or the zero Value if v is nil.
func fieldOf(v reflect.Value, name string) reflect.Value {
	if !v.IsValid() || v.IsNil() {
		return reflect.Value{}
	}
	return v.Elem().FieldByName(name)
}

// pointer wraps a struct pointer in an *any. It returns nil for a nil pointer.
func pointer(v reflect.Value) *any {
	if !v.IsValid() || v.IsNil() {
		return nil
	}
	p := v.Interface()
	return &p
}

func deref(p *any) reflect.Value {
	if p == nil {
		return reflect.Value{}
	}
	return reflect.ValueOf(*p)
}

// blocks wraps each element of a list or map in an *any. A list may hold structs or struct pointers.
func blocks(v reflect.Value) []*any {
	if !v.IsValid() {
		return nil
	}
	var out []*any
	for _, e := range v.Seq2() {
		if e.Kind() == reflect.Struct {
			e = e.Addr()
		}
		out = append(out, pointer(e))
	}
	return out
}

// flatten returns the scalar fields of the struct that v points to, keyed by name. Map entries appear as Name[key].
// It returns nil if v is nil.
func flatten(v reflect.Value, skip []string) map[string]string {
	if !v.IsValid() || v.IsNil() {
		return nil
	}
	out := map[string]string{}
	s := v.Elem()
	for i := range s.NumField() {
		name := s.Type().Field(i).Name
		f := s.Field(i)
		if slices.Contains(skip, name) {
			continue
		}
		switch f.Kind() {
		case reflect.Map:
			for _, k := range f.MapKeys() {
				out[fmt.Sprintf("%s[%s]", name, k)] = fmt.Sprint(f.MapIndex(k))
			}
		case reflect.Pointer:
			if d, ok := f.Interface().(*time.Duration); ok && d != nil {
				out[name] = fmt.Sprint(int64(*d))
			}
		case reflect.Struct:
		case reflect.Slice:
			var config map[string]any
			if raw, ok := f.Interface().(json.RawMessage); ok && json.Unmarshal(raw, &config) == nil {
				flattenJSON(out, name, config)
			}
		case reflect.Int64:
			out[name] = fmt.Sprint(f.Int())
		default:
			out[name] = fmt.Sprint(f.Interface())
		}
	}
	return out
}

func flatConfig(t *cluster.Task) map[string]string {
	if t == nil {
		return nil
	}
	var config map[string]any
	if json.Unmarshal(t.Config, &config) != nil {
		return map[string]string{"config": string(t.Config)} // not an object: show it verbatim
	}
	out := map[string]string{}
	for k, v := range config {
		flattenJSON(out, k, v)
	}
	return out
}

func flattenJSON(out map[string]string, name string, v any) {
	const maxPrefix = 256 // bytes; every leaf repeats it
	if len(name) > maxPrefix {
		text, _ := json.Marshal(v) // it was decoded from JSON
		out[name] = string(text)
		return
	}

	switch v := v.(type) {
	case []any:
		for i, e := range v {
			flattenJSON(out, fmt.Sprintf("%s[%d]", name, i), e)
		}
	case map[string]any:
		for k, e := range v {
			flattenJSON(out, name+"."+k, e)
		}
	case nil:
		out[name] = ""
	default:
		out[name], _ = scalar(v)
	}
}

// annotate adds the planned actions to a group's diff.
func annotate(g *api.TaskGroupDiff, u *cluster.DesiredUpdates) {
	if u == nil {
		u = &cluster.DesiredUpdates{}
	}
	for verb, n := range map[string]uint64{
		"ignore": u.Ignore, "create": u.Place, "destroy": u.Stop, "migrate": u.Migrate, "canary": u.Canary,
		"in-place update": u.InPlaceUpdate, "create/destroy update": u.DestructiveUpdate,
	} {
		if n > 0 {
			if g.Updates == nil {
				g.Updates = map[string]uint64{}
			}
			g.Updates[verb] = n
		}
	}
	for _, f := range g.Fields {
		if f.Name == "Count" {
			f.Annotations = countNote(f)
		}
	}
	for _, t := range g.Tasks {
		switch {
		case t.Type == diffAdded:
			t.Annotations = []string{"forces create"}
		case t.Type == diffDeleted:
			t.Annotations = []string{"forces destroy"}
		case t.Type == diffEdited && u.DestructiveUpdate+u.Canary > 0:
			t.Annotations = []string{"forces create/destroy update"}
		case t.Type == diffEdited && u.InPlaceUpdate > 0:
			t.Annotations = []string{"forces in-place update"}
		}
	}
}

func countNote(f *api.FieldDiff) []string {
	var old, new int
	_, _ = fmt.Sscan(f.Old, &old) // "" counts as 0
	_, _ = fmt.Sscan(f.New, &new)
	switch {
	case new > old:
		return []string{"forces create"}
	case new < old:
		return []string{"forces destroy"}
	}
	return nil
}
