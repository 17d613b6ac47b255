package node

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// metaNote is the name under which the dynamic metadata is stored.
const metaNote = "meta"

// maxDynamicMeta limits the total size of the dynamic keys and values, in bytes. Every node update carries them.
const maxDynamicMeta = 32 << 10

// metaKey matches the keys that a job can refer to as ${meta.KEY}.
var metaKey = regexp.MustCompile(`^[\pL_][\pL\pN_-]*(\.[\pL_][\pL\pN_-]*)*$`)

// reservedMeta lists the prefixes of keys that only the agent's configuration may set. The keys under "connect." select
// the image and settings of proxies that run inside other users' allocations. The last two keys tell the node
// autoscaler which instance to terminate.
var reservedMeta = []string{cluster.MetaPrefix, "rx.", "connect.", "cloud.instance", "cloud.group"}

// Meta is a node's metadata in the format of /v1/client/metadata.
type Meta struct {
	Meta    map[string]string  // in effect
	Dynamic map[string]*string // set through the API; nil hides a static key
	Static  map[string]string  // from the agent's configuration
}

// Meta returns the node's metadata.
func (m *Monitor) Meta() Meta {
	m.mu.Lock()
	defer m.mu.Unlock()
	meta := Meta{Meta: map[string]string{}, Dynamic: map[string]*string{}, Static: map[string]string{}}
	maps.Copy(meta.Static, m.cfg.Meta)
	maps.Copy(meta.Meta, m.cfg.Meta)
	maps.Copy(meta.Dynamic, m.dynamicMeta)
	for key, value := range m.dynamicMeta {
		if value == nil {
			delete(meta.Meta, key)
		} else {
			meta.Meta[key] = *value
		}
	}
	return meta
}

// ApplyMeta stores changes to the dynamic metadata and publishes them in the record. A nil value unsets a key. If any
// change is invalid, none is applied.
func (m *Monitor) ApplyMeta(changes map[string]*string) (Meta, error) {
	m.applyingMeta.Lock()
	defer m.applyingMeta.Unlock()
	dynamic := m.Meta().Dynamic
	var problems []error
	for _, key := range slices.Sorted(maps.Keys(changes)) {
		problems = append(problems, checkMeta(key, changes[key]))
		dynamic[key] = changes[key]
	}
	size := 0
	for key, value := range dynamic {
		_, static := m.cfg.Meta[key]
		switch {
		case value != nil:
			size += len(key) + len(*value)
		case !static:
			delete(dynamic, key) // there is nothing to hide
		}
	}
	if size > maxDynamicMeta {
		problems = append(problems,
			fmt.Errorf("the dynamic metadata would take %d bytes; the limit is %d", size, maxDynamicMeta))
	}
	if err := errors.Join(problems...); err != nil {
		return Meta{}, cluster.Errorf(cluster.CodeInvalid, "%v", err)
	}
	if err := m.cfg.Store.SaveNote(metaNote, dynamic); err != nil {
		return Meta{}, fmt.Errorf("store the node's metadata: %w", err)
	}
	m.mu.Lock()
	m.dynamicMeta = dynamic
	m.mu.Unlock()
	m.Refresh()
	m.cfg.Log.Info("node metadata changed", "keys", slices.Sorted(maps.Keys(changes)))
	return m.Meta(), nil
}

func checkMeta(key string, value *string) error {
	switch {
	case !metaKey.MatchString(key):
		return fmt.Errorf("invalid metadata key %.80q: use identifiers separated by dots, such as rack.row", key)
	case slices.ContainsFunc(reservedMeta, func(prefix string) bool { return strings.HasPrefix(key, prefix) }):
		return fmt.Errorf("metadata key %.80q is reserved: set it with the agent's --meta flag", key)
	case value != nil && strings.ContainsRune(*value, 0):
		return fmt.Errorf("the value of metadata key %.80q contains a NUL byte", key)
	}
	return nil
}
