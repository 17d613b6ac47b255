package state

import "github.com/rxvision/rxvision/cluster"

// ModelLimit returns the limit on the files of a namespace's models in bytes, or 0 if there is none.
func (s *Snapshot) ModelLimit(namespace string) int64 {
	n := s.Namespace(nil, namespace)
	if n == nil || n.Meta[cluster.MetaMaxModelGB] == "" && s.singleUser() {
		return 0
	}
	return metaNumber(n, cluster.MetaMaxModelGB, cluster.DefaultMaxModelGB) << 30
}

// ModelFiles returns the sizes of the files of a namespace's models, by digest.
func (s *Snapshot) ModelFiles(namespace string) map[string]int64 {
	sizes := map[string]int64{}
	for _, m := range s.Models(nil) {
		if m.Namespace != namespace {
			continue
		}
		for _, v := range s.ModelVersions(nil, m.Name) {
			if v.Manifest == nil {
				sizes[v.Digest] = v.Size
				continue
			}
			for _, f := range v.Manifest.Files {
				sizes[f.Digest] = f.Size
			}
		}
	}
	return sizes
}

// checkModelLimit rejects a command that has added to a namespace's models, if their files exceed its limit.
func (t *tx) checkModelLimit(namespace string) *cluster.Error {
	limit := t.ModelLimit(namespace)
	if limit == 0 || t.stamp.Rules < thirdRules {
		return nil
	}
	var total int64
	for _, size := range t.ModelFiles(namespace) { // order does not matter
		total += size
	}
	if total > limit {
		return cluster.Errorf(cluster.CodeTooLarge,
			"the models of namespace %q would take %d bytes, more than its limit of %d GiB: "+
				"delete some versions, or have an operator raise its meta.%s",
			namespace, total, limit>>30, cluster.MetaMaxModelGB)
	}
	return nil
}
