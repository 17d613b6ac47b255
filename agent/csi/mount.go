package csi

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	spec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// mountsNote is the store key of the mounts.
const mountsNote = "csi-mounts"

// A mount records that a volume may be mounted for an allocation. It is stored before the first call to the plugin and
// removed after the last one, so that a crash at any point leaves nothing behind. It holds no secrets.
type mount struct {
	Volume     volumeKey
	PluginID   string
	ExternalID string
	AllocID    string
	// Target and Staging are relative to the plugin's mount directory. Allocations that use a volume in the same way
	// share the Staging directory. It is empty if the plugin does not stage volumes.
	Target, Staging string
	Boot            string // the boot during which publishing succeeded, or ""
}

// Mount makes a volume available to an allocation and returns its host path. The mount lasts until the allocation has
// finished. The error has cluster.CodeUnavailable if a retry may help.
func (m *Manager) Mount(ctx context.Context, alloc *cluster.Allocation, v cluster.AllocatedVolume) (string, error) {
	record := mount{
		Volume: volumeKey{alloc.Namespace, v.Source}, PluginID: v.PluginID, AllocID: alloc.ID,
		Target: filepath.Join("per-alloc", alloc.ID+"."+fileName(v.Name)),
	}
	path := filepath.Join(m.mountDir(v.PluginID), record.Target)
	// A task can restart without the servers and the plugin. The check of the path detects a FUSE mount that has died.
	done := func(r mount) bool { return r.Target == record.Target && r.Boot == m.boot && r.Boot != "" }
	if slices.ContainsFunc(m.mountsOf(record.Volume), done) && checkTarget(path) == nil {
		return path, nil
	}
	attached, err := m.cfg.Attached(ctx, alloc.ID, v.Name)
	if err != nil {
		return "", err
	}
	if attached.Volume == nil {
		return "", errors.New("it is no longer registered")
	}
	unlock, err := m.lock(ctx, record.Volume)
	if err != nil {
		return "", err
	}
	defer unlock()
	if err := m.unmountUnused(ctx, record.Volume); err != nil { // the previous writer must be gone
		return "", err
	}
	if err := m.publish(ctx, record, v, attached); err != nil {
		return "", err
	}
	return path, checkTarget(path)
}

// Invalidate makes the next Manager ask the plugins again before it uses a stored mount. Call it when the agent has
// forgotten its allocations. Until they return, Sweep may be unmounting their volumes.
func Invalidate(notes Notes) error {
	var mounts []mount
	if err := notes.Note(mountsNote, &mounts); err != nil || len(mounts) == 0 {
		return err
	}
	for i := range mounts {
		mounts[i].Boot = ""
	}
	return notes.SaveNote(mountsNote, mounts)
}

// checkTarget returns an error unless path exists and is not a link.
func checkTarget(path string) error {
	info, err := os.Lstat(path)
	if err == nil && info.Mode().Type() == fs.ModeSymlink {
		err = fmt.Errorf("%s is a link", path)
	}
	if err != nil {
		return fmt.Errorf("the plugin did not mount it where the agent expects: check its stage_publish_base_dir: %w", err)
	}
	return nil
}

// publish stages a volume, if the plugin requires that, and mounts it at the target.
func (m *Manager) publish(
	ctx context.Context, r mount, use cluster.AllocatedVolume, attached *cluster.CSIResult,
) error {
	c, err := m.connect(r.PluginID, cluster.CSITypeNode)
	if err != nil {
		return err
	}
	defer c.Close()
	v := attached.Volume
	r.ExternalID = v.ExternalID
	if c.instance.Can(cluster.CSICanStage) {
		r.Staging = filepath.Join("staging", fileName(v.Namespace, v.ID, use.AccessMode, use.AttachmentMode))
	}
	if err := m.makeDirs(r); err != nil {
		return err
	}
	if err := m.store(r.Target, &r); err != nil {
		return err
	}
	node := spec.NewNodeClient(c)
	req := &spec.NodePublishVolumeRequest{
		VolumeId: v.ExternalID, PublishContext: attached.PublishContext, TargetPath: filepath.Join(c.mountDir, r.Target),
		VolumeCapability: capability(v, use.Capability()), Readonly: use.ReadOnly,
		Secrets: v.Secrets, VolumeContext: v.Context,
	}
	if r.Staging != "" {
		req.StagingTargetPath = filepath.Join(c.mountDir, r.Staging)
		_, err := node.NodeStageVolume(ctx, &spec.NodeStageVolumeRequest{
			VolumeId: v.ExternalID, PublishContext: req.PublishContext, StagingTargetPath: req.StagingTargetPath,
			VolumeCapability: req.VolumeCapability, Secrets: v.Secrets, VolumeContext: v.Context,
		})
		if err != nil {
			return err
		}
	}
	if _, err := node.NodePublishVolume(ctx, req); err != nil {
		return err
	}
	r.Boot = m.boot
	return m.store(r.Target, &r)
}

// makeDirs creates the staging directory and the parent of the target. The plugin creates the target itself.
func (m *Manager) makeDirs(r mount) error {
	dir, err := taskfs.Open(m.mountDir(r.PluginID))
	if err != nil {
		return err
	}
	defer dir.Close()
	if err := dir.Mkdir(filepath.Dir(r.Target), 0o755, -1, -1); err != nil || r.Staging == "" {
		return err
	}
	if _, err := os.Lstat(filepath.Join(m.mountDir(r.PluginID), r.Staging)); !errors.Is(err, fs.ErrNotExist) {
		return nil // it may be a dead mount, which only the plugin can repair
	}
	return dir.Mkdir(r.Staging, 0o755, -1, -1)
}

// store replaces the mount with the given target by r, or removes it if r is nil.
func (m *Manager) store(target string, r *mount) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	mounts := slices.DeleteFunc(slices.Clone(m.mounts), func(other mount) bool { return other.Target == target })
	if r != nil {
		mounts = append(mounts, *r)
	}
	if err := m.cfg.Notes.SaveNote(mountsNote, mounts); err != nil {
		return fmt.Errorf("record the mount: %w", err)
	}
	m.mounts = mounts
	return nil
}

func (m *Manager) mountsOf(key volumeKey) []mount {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(m.mounts), func(r mount) bool { return r.Volume != key })
}

// Sweep unmounts the volumes of finished allocations. It logs failures, and the next call tries again.
func (m *Manager) Sweep(ctx context.Context) {
	m.mu.Lock()
	mounts := m.mounts
	m.mu.Unlock()
	for _, r := range mounts {
		if m.cfg.Active(r.AllocID) {
			continue
		}
		unlock, err := m.lock(ctx, r.Volume)
		if err != nil {
			return
		}
		if err := m.unmountUnused(ctx, r.Volume); err != nil && ctx.Err() == nil {
			m.cfg.Log.Warn("cannot unmount a CSI volume; retrying", "alloc", r.AllocID, "volume", r.Volume.ID, "error", err)
		}
		unlock()
	}
}

// release unmounts a volume, and fails if an allocation still uses it. The caller must hold the volume's lock.
func (m *Manager) release(ctx context.Context, key volumeKey) error {
	if err := m.unmountUnused(ctx, key); err != nil {
		return err
	}
	if left := m.mountsOf(key); len(left) > 0 {
		return cluster.Errorf(cluster.CodeUnavailable, "allocation %s is still stopping", left[0].AllocID)
	}
	return nil
}

// unmountUnused undoes the mounts of a volume whose allocations have finished. The caller must hold the volume's lock.
func (m *Manager) unmountUnused(ctx context.Context, key volumeKey) error {
	for _, r := range m.mountsOf(key) {
		if m.cfg.Active(r.AllocID) {
			continue
		}
		if err := m.unmount(ctx, r); err != nil {
			return err
		}
	}
	return nil
}

func (m *Manager) unmount(ctx context.Context, r mount) error {
	c, err := m.connect(r.PluginID, cluster.CSITypeNode)
	if err != nil {
		return err
	}
	defer c.Close()
	node := spec.NewNodeClient(c)
	_, err = node.NodeUnpublishVolume(ctx, &spec.NodeUnpublishVolumeRequest{
		VolumeId: r.ExternalID, TargetPath: filepath.Join(c.mountDir, r.Target),
	})
	if err := ignoreMissing(err); err != nil {
		return err
	}
	m.removeMountPoint(r.PluginID, r.Target)
	sharesStaging := func(other mount) bool { return other.Staging == r.Staging && other.Target != r.Target }
	if r.Staging != "" && !slices.ContainsFunc(m.mountsOf(r.Volume), sharesStaging) {
		_, err = node.NodeUnstageVolume(ctx, &spec.NodeUnstageVolumeRequest{
			VolumeId: r.ExternalID, StagingTargetPath: filepath.Join(c.mountDir, r.Staging),
		})
		if err := ignoreMissing(err); err != nil {
			return err
		}
		m.removeMountPoint(r.PluginID, r.Staging)
	}
	return m.store(r.Target, nil)
}

// removeMountPoint removes a mount point if the plugin has left it behind. It never removes a directory's contents,
// which could be the volume's data.
func (m *Manager) removeMountPoint(pluginID, rel string) {
	if root, err := os.OpenRoot(m.mountDir(pluginID)); err == nil {
		_ = root.Remove(rel)
		root.Close()
	}
}
