package node

import (
	"maps"

	"github.com/rxvision/rxvision/cluster"
)

// vaultNote is the store key for the attributes of Vault.
const vaultNote = "vault"

// SetVault publishes the attributes of Vault in the node record. They are kept during an outage and across agent
// restarts, because running jobs may have constraints that refer to them.
func (m *Monitor) SetVault(attributes map[string]string) {
	m.mu.Lock()
	changed := !maps.Equal(m.vault, attributes)
	m.vault = attributes
	m.mu.Unlock()
	if !changed {
		return
	}
	if err := m.cfg.Store.SaveNote(vaultNote, attributes); err != nil {
		m.cfg.Log.Error("cannot store the attributes of Vault", "error", err)
	}
	m.Refresh()
}

// addVault adds the attributes of Vault to n.
func (m *Monitor) addVault(n *cluster.Node) {
	if !m.cfg.Vault {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	maps.Copy(n.Attributes, m.vault)
	n.Attributes[cluster.AttrVault] = "true"
}
