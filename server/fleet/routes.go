package fleet

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// routesPart is the target size of a route message, in bytes. A model that exceeds it gets its own message.
	routesPart = 4 << 20
	// routesPause is the minimum interval between updates to a gateway. Changes during the pause are batched.
	routesPause = 20 * time.Millisecond
	// routesWait limits how long a gateway's first update waits for this server to catch up with the leader. Without
	// the wait, the update could replace newer routes that the gateway received from another server. After the timeout
	// the update is sent anyway, because stale routes are better than none.
	routesWait = 2 * time.Second
	// routesBeat is the interval between heartbeats to a gateway.
	routesBeat = time.Second
)

// Routes implements pb.FleetServer. It sends all routes, then each change as it is committed.
func (s *Server) Routes(req *pb.RoutesRequest, stream pb.Fleet_RoutesServer) error {
	if _, err := s.identify(stream.Context(), "Routes"); err != nil {
		return err
	}
	if req.Heartbeats && s.turnsAway(req.Any, req.Epoch) {
		return errCutOff
	}
	s.mu.Lock()
	s.gateways++
	s.mu.Unlock()
	defer func() { s.mu.Lock(); s.gateways--; s.mu.Unlock() }()
	ctx := stream.Context()
	beats := routeHeartbeats{server: s, request: req, stream: stream, started: time.Now()}
	if err := beats.sendIfDue(); err != nil {
		return err
	}
	waitCtx, cancel := context.WithTimeout(ctx, routesWait)
	err := s.catchUp.wait(waitCtx)
	cancel()
	if err != nil {
		if s.cfg.Store.State().Snapshot().Index(nil) == 0 { // an empty table would replace routes that work
			return status.Error(codes.Unavailable, "this server has not received the region's state yet: use another one")
		}
		s.log.Debug("routes may be stale: this server could not catch up", "error", err)
	}
	var sent *routes
	for {
		now := s.routes.current()
		for _, part := range now.since(sent) {
			if err := stream.Send(part); err != nil {
				return err
			}
		}
		sent = now
		if err := beats.sendIfDue(); err != nil {
			return err
		}
		waitCtx, cancel := context.WithTimeout(ctx, routesBeat)
		_ = now.watch.WatchCtx(waitCtx) // after a timeout, a heartbeat is due
		cancel()
		if !sleep.For(ctx, routesPause) {
			return nil
		}
	}
}

// routeHeartbeats lets a gateway notice that its server hangs, is fenced or is cut off.
type routeHeartbeats struct {
	server        *Server
	request       *pb.RoutesRequest
	stream        pb.Fleet_RoutesServer
	started, sent time.Time
}

// sendIfDue sends a heartbeat if the gateway wants one. It returns an error if the gateway should use another server.
func (h *routeHeartbeats) sendIfDue() error {
	if !h.request.Heartbeats || time.Since(h.sent) < routesBeat {
		return nil
	}
	lastResort := h.request.Any && time.Since(h.started) <= minSessionAge
	if h.server.turnsAway(lastResort, h.request.Epoch) {
		return errCutOff
	}
	h.sent = time.Now()
	return h.stream.Send(&pb.RoutesUpdate{Epoch: h.server.epoch(), Heartbeat: &pb.Heartbeat{Alone: h.server.isCutOff()}})
}

// routes is an immutable snapshot of all routes at one index.
type routes struct {
	index     uint64
	epoch     uint64
	abandoned <-chan struct{} // identifies the underlying state
	models    map[string]*modelRoute
	watch     state.WatchSet
}

// modelRoute is a model's route message and the versions it was built from. Later snapshots reuse it until the route
// changes.
type modelRoute struct {
	message  *pb.ModelRoute
	size     int
	versions []*cluster.ModelVersion
}

// routeTable caches the latest routes for all gateways of this server. Routes are computed once per state change, and
// each model version is marshaled once.
type routeTable struct {
	store  Store
	panics *panics.Guard
	mu     sync.Mutex
	last   *routes
}

// current returns the routes for the current state.
func (t *routeTable) current() *routes {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.last == nil || changed(t.last.watch) {
		t.last = derive(t.store.State().Snapshot(), t.last, t.panics)
	}
	return t.last
}

func changed(ws state.WatchSet) bool {
	for ch := range ws {
		select {
		case <-ch:
			return true
		default:
		}
	}
	return false
}

// versionKey identifies one version of a model.
type versionKey struct {
	model   string
	version uint64
}

// canaries holds routing information about unpromoted canaries.
type canaries struct {
	stable map[versionKey]bool // versions served by stable replicas
	// stableVersion has an entry for each version that only canaries serve. The value is the version that the stable
	// replicas of the same group serve.
	stableVersion map[versionKey]uint64
	analyses      map[string][]*pb.Trial // by model
	analysisOf    map[string]string      // canary allocation ID → analysis ID
}

// canariesOf finds the canaries among live allocations. The canaries of a failed deployment stay marked as under
// analysis, so that gateways send them no traffic. If a group has only canaries left, they act as regular replicas,
// because any response is better than none.
func canariesOf(snap *state.Snapshot, ws state.WatchSet, allocs []*cluster.Allocation) canaries {
	type group struct {
		cluster.JobKey
		group, model string
	}
	of := func(a *cluster.Allocation) group { return group{a.JobKey(), a.TaskGroup, a.Serving.Model} }
	c := canaries{map[versionKey]bool{}, map[versionKey]uint64{}, map[string][]*pb.Trial{}, map[string]string{}}
	newest := map[group]uint64{}
	for _, a := range allocs {
		if !a.Canary() {
			newest[of(a)] = max(newest[of(a)], a.Serving.Version)
			c.stable[versionKey{a.Serving.Model, a.Serving.Version}] = true
		}
	}
	for _, a := range allocs {
		k := versionKey{a.Serving.Model, a.Serving.Version}
		incumbent, ok := newest[of(a)]
		if !ok || !a.Canary() {
			continue
		}
		if !c.stable[k] {
			c.stableVersion[k] = incumbent
		}
		if t := analysisOf(snap.Deployment(ws, a.DeploymentID), a, incumbent); t != nil {
			c.analysisOf[a.ID] = t.Id
			if !slices.ContainsFunc(c.analyses[k.model], func(o *pb.Trial) bool { return o.Id == t.Id }) {
				c.analyses[k.model] = append(c.analyses[k.model], t)
			}
		}
	}
	for _, analyses := range c.analyses { // iteration order does not matter
		slices.SortFunc(analyses, func(a, b *pb.Trial) int { return strings.Compare(a.Id, b.Id) })
	}
	return c
}

// aliases returns the aliases of m. If an alias points to a version served only by canaries, the alias is redirected to
// the stable version.
func (c canaries) aliases(m *cluster.Model) map[string]uint64 {
	if len(c.stableVersion) == 0 {
		return m.Aliases
	}
	aliases := maps.Clone(m.Aliases)
	for alias, version := range m.Aliases {
		if v, ok := c.stableVersion[versionKey{m.Name, version}]; ok {
			aliases[alias] = v
		}
	}
	return aliases
}

// sortLast orders canary-only versions last, so that requests without a version avoid them.
func (c canaries) sortLast(model string, versions []*cluster.ModelVersion) {
	if len(c.stableVersion) == 0 {
		return
	}
	rank := func(v *cluster.ModelVersion) int {
		if _, ok := c.stableVersion[versionKey{model, v.Version}]; ok {
			return 1
		}
		return 0
	}
	slices.SortStableFunc(versions, func(a, b *cluster.ModelVersion) int { return rank(a) - rank(b) })
}

// analysisOf returns the analysis that a canary takes part in, or nil.
func analysisOf(d *cluster.Deployment, canary *cluster.Allocation, incumbent uint64) *pb.Trial {
	if d == nil || d.TaskGroups[canary.TaskGroup] == nil || d.TaskGroups[canary.TaskGroup].Trial == nil {
		return nil
	}
	analysis := d.TaskGroups[canary.TaskGroup].Trial
	t := &pb.Trial{
		Id: d.AnalysisID(canary.TaskGroup), Version: canary.Serving.Version, Incumbent: incumbent,
		Share: uint32(analysis.Share),
	}
	if p := analysis.Policy; d.Active() {
		t.Shadow = uint32(p.Shadow)
		t.Header = p.Header
		t.Value = p.HeaderValue
		t.SlowUs = p.SlowAfter.Microseconds()
	}
	return t
}

// modelOwners indexes models by name, to look up which namespaces may serve them.
type modelOwners map[string]*cluster.Model

func ownersOf(snap *state.Snapshot) modelOwners {
	known := modelOwners{}
	for _, m := range snap.Models(nil) {
		known[m.Name] = m
	}
	return known
}

// allow reports whether replicas in a namespace may receive requests for a model.
func (o modelOwners) allow(model, namespace string) bool {
	m := o[model]
	return m == nil || m.Allows(namespace)
}

// derive computes the routes of all models. It reuses unchanged messages from the previous routes, which may be nil.
func derive(snap *state.Snapshot, before *routes, guard *panics.Guard) *routes {
	now := &routes{abandoned: snap.Abandoned(), models: map[string]*modelRoute{}, watch: state.WatchSet{}}
	now.epoch = snap.Epoch(nil)
	now.watch.Add(snap.Abandoned())
	snap.Index(now.watch, state.TableModels, state.TableModelVersions) // two watches instead of one for each model
	now.index = snap.Index(nil,
		state.TableAllocs, state.TableDeployments, state.TableModels, state.TableModelVersions)

	b := newRouteBuilder(snap, now.watch, guard)
	for _, m := range snap.Models(nil) {
		var old *modelRoute
		if before != nil {
			old = before.models[m.Name]
		}
		guard.Do("routes", m.Name, func() { now.models[m.Name] = b.modelRoute(m, old) })
	}
	return now
}

// routeBuilder indexes the allocations and jobs of a snapshot by the model version they serve.
type routeBuilder struct {
	snap     *state.Snapshot
	watch    state.WatchSet
	owners   modelOwners
	canaries canaries

	endpoints map[versionKey][]*pb.Endpoint
	configs   map[versionKey][]byte
	features  map[versionKey][][]byte // see pb.VersionRoute
	wakes     map[versionKey]bool     // replicas are about to start, or will start on demand
	obstacles map[versionKey]string   // why there are no replicas
	exiting   map[versionKey]int      // endpoints of own servers that keep exiting
	stale     map[versionKey]bool     // all its jobs have kept its program, although their aliases have moved

	// standIns holds, by model and alias, the newest version that a job which follows the alias has ready.
	standIns map[[2]string]uint64
	followed map[[2]string]bool // one of those jobs has not kept an earlier program
}

func newRouteBuilder(snap *state.Snapshot, watch state.WatchSet, guard *panics.Guard) *routeBuilder {
	b := &routeBuilder{
		snap:      snap,
		watch:     watch,
		owners:    ownersOf(snap),
		endpoints: map[versionKey][]*pb.Endpoint{},
		configs:   map[versionKey][]byte{},
		features:  map[versionKey][][]byte{},
		wakes:     map[versionKey]bool{},
		obstacles: map[versionKey]string{},
		exiting:   map[versionKey]int{},
		stale:     map[versionKey]bool{},
		standIns:  map[[2]string]uint64{},
		followed:  map[[2]string]bool{},
	}
	allocs := slices.DeleteFunc(snap.AllocsServing(watch, ""), func(a *cluster.Allocation) bool {
		return a.Terminal() || !b.owners.allow(a.Serving.Model, a.Namespace)
	})
	allocs = withoutSilent(snap, allocs)
	b.canaries = canariesOf(snap, watch, allocs)
	for _, a := range allocs {
		guard.Do("routes", a.ID, func() { b.addEndpoint(a) })
	}
	for _, j := range snap.JobsServing(watch) {
		for _, g := range j.TaskGroups {
			guard.Do("routes", j.Key(), func() { b.addGroup(j, g) })
		}
	}
	return b
}

// withoutSilent removes the replicas whose status is unknown because their node is silent.
//
// Such a replica may well be serving, so it stays while its version has no other ready replica. Once it has a spare,
// requests wait for the spare instead, unless the agent is known to be restarting. A group with a disconnect block
// keeps its replicas until they are lost.
func withoutSilent(snap *state.Snapshot, allocs []*cluster.Allocation) []*cluster.Allocation {
	unknown := func(a *cluster.Allocation) bool { return a.ClientStatus == cluster.AllocClientUnknown }
	if !slices.ContainsFunc(allocs, unknown) {
		return allocs
	}
	served := map[versionKey]bool{}
	for _, a := range allocs {
		if a.Serving.Ready && !unknown(a) {
			served[versionKey{a.Serving.Model, a.Serving.Version}] = true
		}
	}
	return slices.DeleteFunc(allocs, func(a *cluster.Allocation) bool {
		if !unknown(a) {
			return false
		}
		if j := snap.JobOf(a); j != nil {
			if g := j.Group(a.TaskGroup); g != nil && g.Disconnect != nil {
				return false
			}
		}
		n := snap.Node(nil, a.NodeID)
		mayBeDead := n == nil || n.Silent() && !n.Restarting()
		return served[versionKey{a.Serving.Model, a.Serving.Version}] || a.NextAllocation != "" && mayBeDead
	})
}

// addEndpoint adds a live allocation to the version it serves.
func (b *routeBuilder) addEndpoint(a *cluster.Allocation) {
	k := versionKey{a.Serving.Model, a.Serving.Version}
	// If stable replicas serve the same version, ignore the canary's config, which may differ from theirs.
	testsConfig := a.Canary() && b.canaries.stable[k]
	task := servingTask(b.snap, a)
	if b.configs[k] == nil && !testsConfig {
		b.configs[k] = modelConfig(task)
	}
	if j := b.snap.Job(nil, a.JobKey()); j != nil && a.Serving.Ready && !a.Canary() {
		for g, r := range j.Models() {
			if key := [2]string{r.Name, r.Alias}; g.Name == a.TaskGroup && r.Name == k.model {
				b.addStandIn(key, k.version, !b.keepsProgram(g.ProgramTask()))
			}
		}
	}
	e := &pb.Endpoint{
		AllocId:   a.ID,
		Namespace: a.Namespace,
		NodeId:    a.NodeID,
		Address:   a.Serving.Address,
		Ready:     a.Serving.Ready,
		Trial:     b.canaries.analysisOf[a.ID],
		Features:  b.addFeatures(k, a.Namespace, task.Features),
	}
	if s := task.Server; s != nil {
		e.Protocol = s.Protocol
		e.Slots = uint32(s.Slots)
		e.ServedName = s.Name
	}
	if task.Server != nil && !e.Ready && keepsExiting(a.Unpacked().TaskStates[task.Name]) {
		b.exiting[k]++
	}
	b.endpoints[k] = append(b.endpoints[k], e)
}

// addStandIn records a ready version of a job with an alias. Jobs that have followed the alias's moves come first.
func (b *routeBuilder) addStandIn(key [2]string, version uint64, follows bool) {
	if follows == b.followed[key] {
		b.standIns[key] = max(b.standIns[key], version)
	} else if follows {
		b.followed[key] = true
		b.standIns[key] = version
	}
}

// keepsExiting reports whether a task has exited twice in the minutes before its latest event. The state may be nil.
func keepsExiting(s *cluster.TaskState) bool {
	const recently = 10 * time.Minute
	if s == nil {
		return false
	}
	exits := 0
	for _, e := range s.Events {
		if e.Type == "Terminated" && time.Duration(s.Events[len(s.Events)-1].Time-e.Time) < recently {
			exits++
		}
	}
	return exits >= 2
}

// modelConfig returns the model configuration that gateways get for a task. The config of a task with its own server
// describes a command, which may hold secrets and is of no use to them. They learn only the protocol, the engine
// and the time limits, which they need even while there are no replicas.
func modelConfig(t *cluster.Task) []byte {
	if t.Server == nil {
		return t.Config
	}
	config := []byte(`{"protocol":"` + t.Server.Protocol + `"`)
	if name := t.Engine(); name != "" {
		config = fmt.Appendf(config, `,"engine":%q`, name)
	}
	for _, key := range []string{cluster.MetaModelTimeout, cluster.MetaModelQueueTimeout, cluster.MetaModelStartTimeout} {
		if limit, err := time.ParseDuration(t.Meta[key]); err == nil {
			config = fmt.Appendf(config, `,%q:%d`, key, int64(limit))
		}
	}
	return append(config, '}')
}

// addFeatures adds the features of a task in a namespace to a version, and returns the value for pb.Endpoint. Each
// replica gets only the features of its own job. After a model has changed owners, the former owner's jobs get none.
func (b *routeBuilder) addFeatures(k versionKey, namespace string, f *cluster.TaskFeatures) uint32 {
	if m := b.owners[k.model]; f == nil || m == nil || !m.AllowsFeatures(namespace) {
		return 0
	}
	record := cluster.Marshal(f)
	i := slices.IndexFunc(b.features[k], func(other []byte) bool { return bytes.Equal(other, record) })
	if i < 0 {
		i = len(b.features[k])
		b.features[k] = append(b.features[k], record)
	}
	return uint32(i + 1)
}

// addGroup records whether a group will provide replicas. Gateways need this information while the group is scaled to
// zero or not yet placed. All endpoints must have been added first.
func (b *routeBuilder) addGroup(j *cluster.Job, g *cluster.TaskGroup) {
	scaled := g.Scaling != nil && g.Scaling.Enabled && len(g.Scaling.Checks) > 0
	for _, t := range g.Tasks {
		if !t.Serves() || !b.owners.allow(t.Model.Name, j.Namespace) {
			continue
		}
		k := versionKey{t.Model.Name, t.Model.Version}
		if stale, seen := b.stale[k]; stale || !seen {
			b.stale[k] = b.keepsProgram(t)
		}

		coming := scaled
		obstacle := ""
		if g.Count > 0 && len(b.endpoints[k]) == 0 {
			coming, obstacle = replicasExpected(b.snap, b.watch, j, g, scaled)
		} else if n := b.exiting[k]; n > 0 && n == len(b.endpoints[k]) {
			obstacle = reasonFailing
		}
		// Report an obstacle only if every group that serves this version is blocked.
		if previous, seen := b.obstacles[k]; !seen || previous != "" {
			b.obstacles[k] = obstacle
		}
		if coming {
			b.wakes[k] = true
			if b.configs[k] == nil {
				b.configs[k] = modelConfig(t)
				b.addFeatures(k, j.Namespace, t.Features)
			}
		}
	}
}

// keepsProgram reports whether a task runs the program of a version that its alias has left.
func (b *routeBuilder) keepsProgram(t *cluster.Task) bool {
	if !t.RunsProgram() || t.Model.Alias == "" {
		return false
	}
	m := b.snap.Model(nil, t.Model.Name)
	return m != nil && m.Aliases[t.Model.Alias] != t.Model.Version
}

// sortStaleLast makes requests without a version follow a rollback that another namespace's job has not followed.
func (b *routeBuilder) sortStaleLast(versions []*cluster.ModelVersion) {
	rank := func(v *cluster.ModelVersion) int {
		if b.stale[versionKey{v.Model, v.Version}] {
			return 1
		}
		return 0
	}
	slices.SortStableFunc(versions, func(x, y *cluster.ModelVersion) int { return rank(x) - rank(y) })
}

// aliases returns the version that answers for each alias. While the alias's own version has no ready replica, the jobs
// that follow it answer with the version that they still serve, as at the start of a rollout or after a failed one.
func (b *routeBuilder) aliases(m *cluster.Model) map[string]uint64 {
	aliases := maps.Clone(b.canaries.aliases(m))
	for alias, version := range aliases {
		ready := slices.ContainsFunc(b.endpoints[versionKey{m.Name, version}], (*pb.Endpoint).GetReady)
		standIn := b.standIns[[2]string{m.Name, alias}]
		// A job that keeps its program must not answer for as long as the others are scaled to zero.
		mustWake := !b.followed[[2]string{m.Name, alias}] && b.wakes[versionKey{m.Name, version}]
		if standIn != 0 && !ready && !mustWake {
			aliases[alias] = standIn
		}
		if !b.admits(m, alias, aliases[alias]) {
			aliases[alias] = m.Aliases[alias]
		}
	}
	return aliases
}

// admits reports whether a version may answer for an alias. A job can have served any version before it follows an
// alias. One with a requirement therefore admits only its own version, and those that its last move has left.
func (b *routeBuilder) admits(m *cluster.Model, alias string, version uint64) bool {
	if m.Requirements[alias] == nil || version == m.Aliases[alias] {
		return true
	}
	move := b.snap.LatestAliasMove(nil, m.Name, alias)
	return move != nil && (version == move.From || version == move.Fallback)
}

// guard keeps the versions that an alias with a requirement does not admit from its requests, which a canary analysis
// would share out. It also makes the requests without a version prefer that alias's.
func (b *routeBuilder) guard(m *cluster.Model, r *modelRoute) {
	rank := map[uint64]int{}
	for alias, version := range r.message.Aliases {
		if m.Requirements[alias] == nil {
			continue
		}
		rank[version] = -1
		r.message.Trials = slices.DeleteFunc(slices.Clone(r.message.Trials), func(t *pb.Trial) bool {
			return t.Incumbent == version && !b.admits(m, alias, t.Version)
		})
	}
	slices.SortStableFunc(r.versions, func(a, b *cluster.ModelVersion) int { return rank[a.Version] - rank[b.Version] })
}

// modelRoute returns the route of a model. It reuses the old route if nothing has changed.
func (b *routeBuilder) modelRoute(m *cluster.Model, old *modelRoute) *modelRoute {
	r := &modelRoute{
		versions: b.snap.ModelVersions(nil, m.Name),
		message:  &pb.ModelRoute{Name: m.Name, Aliases: b.aliases(m), Trials: b.canaries.analyses[m.Name]},
	}
	b.sortStaleLast(r.versions)
	b.canaries.sortLast(m.Name, r.versions)
	if m.Requirements != nil {
		b.guard(m, r)
	}
	for _, v := range r.versions {
		r.message.Versions = append(r.message.Versions, b.versionRoute(m.Name, v, old.version(v)))
	}
	if old != nil && sameModelRoute(old.message, r.message) {
		return old
	}
	r.size = proto.Size(r.message)
	return r
}

// versionRoute returns the route of a version. It reuses the old route if nothing has changed.
func (b *routeBuilder) versionRoute(model string, v *cluster.ModelVersion, old *pb.VersionRoute) *pb.VersionRoute {
	k := versionKey{model, v.Version}
	var record []byte
	switch {
	case old == nil:
		record = cluster.Marshal(v)
	case b.upToDate(k, old):
		return old
	default:
		record = old.Record
	}
	return &pb.VersionRoute{
		Version:   v.Version,
		Record:    record,
		Endpoints: b.endpoints[k],
		Wakes:     b.wakes[k],
		Config:    b.configs[k],
		Obstacle:  b.obstacles[k],
		Features:  b.features[k],
	}
}

// upToDate reports whether route still describes how version k is served.
func (b *routeBuilder) upToDate(k versionKey, route *pb.VersionRoute) bool {
	return route.Wakes == b.wakes[k] &&
		route.Obstacle == b.obstacles[k] &&
		bytes.Equal(route.Config, b.configs[k]) &&
		slices.EqualFunc(route.Features, b.features[k], bytes.Equal) &&
		slices.EqualFunc(route.Endpoints, b.endpoints[k], sameEndpoint)
}

// sameModelRoute reports whether two routes of a model are equal. It compares their versions by pointer, because an
// unchanged version reuses its message.
func sameModelRoute(a, b *pb.ModelRoute) bool {
	return maps.Equal(a.Aliases, b.Aliases) &&
		slices.Equal(a.Versions, b.Versions) &&
		slices.EqualFunc(a.Trials, b.Trials, sameAnalysis)
}

// Reasons why a group is missing replicas. Clients see the reason when they request the group's model.
const (
	reasonNoCapacity = "no node has capacity for a replica"
	reasonNoQuota    = "a replica would exceed the namespace's quota"
	reasonFailing    = "its replicas keep failing; the next one starts after a backoff"
	reasonStopped    = "its replicas have stopped and will not be replaced"
)

// replicasExpected reports whether a group without replicas will get some soon, and returns the reason for any delay.
// An autoscaled group can expect replicas even if no node has capacity now, because idle groups may scale down and free
// up capacity.
func replicasExpected(
	snap *state.Snapshot, ws state.WatchSet, j *cluster.Job, g *cluster.TaskGroup, scaled bool,
) (expected bool, reason string) {
	reason = reasonStopped
	isForGroup := func(c *cluster.Claim) bool { return c.TaskGroup == g.Name }
	for _, e := range snap.EvalsByJob(ws, j.Key()) {
		switch {
		case e.Terminal():
		case slices.ContainsFunc(e.Claims, isForGroup): // it starts once the preempted work has stopped
			return true, ""
		case e.Status == cluster.EvalStatusBlocked && e.FailedTGAllocs[g.Name] == nil:
		case e.WaitsForCapacity():
			expected = scaled
			reason = reasonNoCapacity
		case e.Status == cluster.EvalStatusBlocked && e.QuotaLimitReached != "":
			reason = reasonNoQuota
		case e.TriggeredBy == cluster.TriggerAllocFailure && e.WaitUntil > 0:
			reason = reasonFailing
		default:
			return true, ""
		}
	}
	return expected, reason
}

// servingTask returns the allocation's serving task, or one with an empty config if the task is unknown.
func servingTask(snap *state.Snapshot, a *cluster.Allocation) *cluster.Task {
	if j := snap.JobOf(a); j != nil {
		for _, g := range j.TaskGroups {
			for _, t := range g.Tasks {
				if g.Name == a.TaskGroup && t.Name == a.Serving.Task {
					return t
				}
			}
		}
	}
	return &cluster.Task{Config: []byte{}}
}

// version returns the route built from the record v, or nil if the record is new or has changed.
func (r *modelRoute) version(v *cluster.ModelVersion) *pb.VersionRoute {
	if r == nil {
		return nil
	}
	i := slices.Index(r.versions, v)
	if i < 0 {
		return nil
	}
	return r.message.Versions[i]
}

func sameEndpoint(a, b *pb.Endpoint) bool {
	sameReplica := a.AllocId == b.AllocId && a.NodeId == b.NodeId && a.Address == b.Address
	sameServer := a.Protocol == b.Protocol && a.Slots == b.Slots && a.ServedName == b.ServedName
	return sameReplica && sameServer && a.Ready == b.Ready && a.Trial == b.Trial && a.Features == b.Features
}

func sameAnalysis(a, b *pb.Trial) bool { return proto.Equal(a, b) }

// since returns the messages that bring a gateway up to date, given the routes that were last sent to it.
// If the argument is nil, the update is full. The result is empty if nothing has changed.
func (r *routes) since(sent *routes) []*pb.RoutesUpdate {
	full := sent == nil || sent.abandoned != r.abandoned
	u := &pb.RoutesUpdate{Index: r.index, Full: full, Epoch: r.epoch}
	parts := []*pb.RoutesUpdate{u}
	size := 0
	for _, name := range slices.Sorted(maps.Keys(r.models)) {
		m := r.models[name]
		if !full && sent.models[name] == m {
			continue
		}
		if len(u.Models) > 0 && size+m.size > routesPart {
			u.More = true
			u = &pb.RoutesUpdate{Index: r.index}
			size = 0
			parts = append(parts, u)
		}
		u.Models = append(u.Models, m.message)
		size += m.size
	}
	if !full {
		for name := range sent.models {
			if r.models[name] == nil {
				u.Gone = append(u.Gone, name)
			}
		}
		if len(parts) == 1 && len(u.Models) == 0 && len(u.Gone) == 0 {
			return nil
		}
	}
	return parts
}
