package driver

import (
	"cmp"
	"debug/elf"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"tags.cncf.io/container-device-interface/pkg/cdi"
	specs "tags.cncf.io/container-device-interface/specs-go"
)

const (
	cdiKind   = "nvidia.com/gpu"
	cdiRemedy = `run "nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml" on the node, or set --cdi-dir`
	// gpuLibraryDir holds links to the driver's libraries. CUDA images already have it on their library path.
	gpuLibraryDir = "/usr/local/nvidia/lib64"
)

// DefaultCDIDirs lists the standard directories of CDI specifications. Later ones take precedence.
var DefaultCDIDirs = cdi.DefaultSpecDirs

// exclusiveNode matches the device nodes that grant access to one GPU or MIG instance.
var exclusiveNode = regexp.MustCompile(`^/dev/nvidia(-caps/nvidia-cap)?\d+$`)

// gpus adds the task's GPUs to the container. The host's Container Device Interface (CDI) specifications list the
// changes that each GPU needs, such as device nodes, mounts and variables. CDI calls these changes edits. The agent
// applies the edits itself, because older engines do not support CDI.
func (b *containerBuilder) gpus(o *Options) error {
	// Keep NVIDIA's container runtime from adding more GPUs. It adds every GPU that this variable lists, and most CUDA
	// images set the variable to "all".
	b.env["NVIDIA_VISIBLE_DEVICES"] = "void"
	ids := Devices(b.task.Alloc, b.task.Task.Name)
	if len(ids) == 0 {
		return nil
	}
	edits, err := o.gpuEdits(ids, b.task.Devices)
	if err != nil {
		return err
	}
	for _, variable := range edits.Env {
		if name, value, _ := strings.Cut(variable, "="); !slices.Contains(deviceVariables, name) {
			b.env[name] = value
		}
	}
	for _, n := range edits.DeviceNodes {
		b.device(cmp.Or(n.HostPath, n.Path), n.Path, cmp.Or(n.Permissions, "rwm"))
	}
	for _, gid := range edits.AdditionalGIDs {
		b.host.GroupAdd = append(b.host.GroupAdd, fmt.Sprint(gid))
	}
	files := map[string]string{}
	for _, m := range edits.Mounts {
		// Check that the source exists, because the engine would create a directory at a missing path.
		if _, err := os.Stat(m.HostPath); err != nil {
			return fmt.Errorf("cannot mount a file of the CDI specification: %w: %s", err, cdiRemedy)
		}
		b.bind(m.HostPath, m.ContainerPath, mountOptions(slices.Contains(m.Options, "ro"))...)
		files[m.ContainerPath] = m.HostPath
	}
	return b.emulateHooks(edits.Hooks, files)
}

// gpuEdits returns the CDI edits for the GPUs with the given UUIDs and device nodes. It reads the specifications on
// every call, because a new GPU driver or MIG layout changes them.
func (o *Options) gpuEdits(ids, nodes []string) (*specs.ContainerEdits, error) {
	cache, err := cdi.NewCache(cdi.WithSpecDirs(o.CDIDirs...), cdi.WithAutoRefresh(false))
	if err != nil {
		return nil, err
	}
	want := exclusiveNodes(nodes)
	devices := findGPUs(cache, ids, want)
	if devices == nil && len(want) == 0 { // NVML does not report the device nodes
		devices = o.findGPUsByIndex(cache, ids)
	}
	if devices == nil {
		missing := fmt.Errorf("no CDI specification in %s describes %s: %s",
			strings.Join(o.CDIDirs, " or "), strings.Join(ids, " and "), cdiRemedy)
		return nil, errors.Join(missing, cache.Refresh()) // adds the reason if a file is invalid
	}
	var all *cdi.ContainerEdits
	seen := map[*cdi.Spec]bool{}
	for _, d := range devices {
		if spec := d.GetSpec(); !seen[spec] {
			seen[spec] = true
			all = all.Append(&cdi.ContainerEdits{ContainerEdits: &spec.ContainerEdits})
		}
		all = all.Append(&cdi.ContainerEdits{ContainerEdits: &d.ContainerEdits})
	}
	if got := grantedNodes(all.ContainerEdits); len(want) > 0 && !slices.Equal(got, want) {
		return nil, fmt.Errorf("the CDI specification is out of date: it grants %v, but the task's GPUs are %v: %s",
			got, want, cdiRemedy)
	}
	if all.IntelRdt != nil || len(all.NetDevices) > 0 {
		return nil, errors.New("the Docker Engine API cannot apply intelRdt or netDevices: " +
			"remove them from the CDI specification")
	}
	return all.ContainerEdits, nil
}

// findGPUs looks up CDI devices by UUID, or else by their device nodes.
func findGPUs(cache *cdi.Cache, ids, nodes []string) []*cdi.Device {
	var byID, byNode []*cdi.Device
	for _, qualified := range cache.ListDevices() {
		name, isGPU := strings.CutPrefix(qualified, cdiKind+"=")
		if !isGPU || name == "all" {
			continue
		}
		d := cache.GetDevice(qualified)
		if slices.Contains(ids, name) {
			byID = append(byID, d)
		}
		granted := grantedNodes(&d.ContainerEdits)
		foreign := func(node string) bool { return !slices.Contains(nodes, node) }
		if len(granted) > 0 && !slices.ContainsFunc(granted, foreign) {
			byNode = append(byNode, d)
		}
	}
	if len(byID) == len(ids) {
		return byID
	}
	return byNode
}

// findGPUsByIndex looks up CDI devices by names such as "0". It is a last resort, because indexes can change at a
// reboot. It returns nil unless it finds every GPU.
func (o *Options) findGPUsByIndex(cache *cdi.Cache, ids []string) (devices []*cdi.Device) {
	if o.GPUIndexes == nil {
		return nil
	}
	for _, index := range o.GPUIndexes(ids) {
		devices = append(devices, cache.GetDevice(fmt.Sprintf("%s=%d", cdiKind, index)))
	}
	if len(devices) != len(ids) || slices.Contains(devices, nil) {
		return nil
	}
	return devices
}

// grantedNodes returns the device nodes that the given edits add to a container. It includes only those that match
// exclusiveNode.
func grantedNodes(edits *specs.ContainerEdits) []string {
	var paths []string
	for _, n := range edits.DeviceNodes {
		paths = append(paths, n.Path, n.HostPath)
	}
	return exclusiveNodes(paths)
}

// exclusiveNodes returns the paths that match exclusiveNode, sorted and without duplicates.
func exclusiveNodes(paths []string) []string {
	sorted := slices.Compact(slices.Sorted(slices.Values(paths)))
	return slices.DeleteFunc(sorted, func(path string) bool { return !exclusiveNode.MatchString(path) })
}

// emulateHooks reproduces the effects of the CDI hooks create-symlinks and update-ldcache. CUDA needs both, but the
// Engine API does not support hooks. All other hooks are skipped and listed in a task event. The files argument maps
// the container path of each mounted file to its host path.
func (b *containerBuilder) emulateHooks(hooks []*specs.Hook, files map[string]string) error {
	links := map[string]string{} // targets by path
	var libraryDirs, skipped []string
	for _, h := range hooks {
		switch {
		case slices.Contains(h.Args, "create-symlinks"):
			for _, pair := range flagValues(h.Args, "--link") {
				target, link, _ := strings.Cut(pair, "::")
				if !filepath.IsAbs(target) {
					target = filepath.Join(filepath.Dir(link), target)
				}
				links[link] = target
			}
		case slices.Contains(h.Args, "update-ldcache"):
			libraryDirs = append(libraryDirs, flagValues(h.Args, "--folder")...)
		default:
			skipped = append(skipped, fmt.Sprintf("hook %.80q", cmp.Or(strings.Join(h.Args, " "), h.Path)))
		}
	}
	for file, host := range files {
		if dir := filepath.Dir(file); slices.Contains(libraryDirs, dir) {
			if name := soname(host); name != "" {
				links[filepath.Join(dir, name)] = file // as ldconfig does
			}
		}
	}
	// Emulate each symlink by mounting its target file at the link's path. Links may point to other links, so this
	// takes several passes.
	for range len(links) {
		for link, target := range links {
			if host, ok := files[target]; ok {
				files[link] = host
				b.bind(host, link, "ro")
				delete(links, link)
			}
		}
	}
	for _, link := range slices.Sorted(maps.Keys(links)) {
		skipped = append(skipped, "link "+link)
	}
	if skipped != nil {
		b.task.notice("Skipped CDI edits that the engine cannot apply: %s", strings.Join(skipped, ", "))
	}
	return b.linkLibraries(libraryDirs, files)
}

// linkLibraries makes the mounted driver libraries in dirs available to the container's programs. It links them into
// gpuLibraryDir and adds that directory to LD_LIBRARY_PATH.
//
// The original directories stay out of LD_LIBRARY_PATH because they also hold the image's system libraries. A program
// that ships its own version of such a library would load the wrong version.
func (b *containerBuilder) linkLibraries(dirs []string, files map[string]string) error {
	if len(dirs) == 0 {
		return nil
	}
	search, ok := b.env["LD_LIBRARY_PATH"]
	for _, variable := range b.engine.ImageEnv {
		if value, found := strings.CutPrefix(variable, "LD_LIBRARY_PATH="); found && !ok {
			search = value
		}
	}
	b.env["LD_LIBRARY_PATH"] = strings.TrimPrefix(search+":"+gpuLibraryDir, ":")
	if slices.Contains(dirs, gpuLibraryDir) {
		return nil
	}
	host := filepath.Join(b.task.Private, "gpu-libraries")
	if err := os.RemoveAll(host); err != nil {
		return err
	}
	if err := os.MkdirAll(host, 0o700); err != nil {
		return err
	}
	if err := os.Chmod(host, 0o755); err != nil {
		return err
	}
	for file, source := range files {
		if slices.Contains(dirs, filepath.Dir(file)) && soname(source) != "" {
			if err := os.Symlink(file, filepath.Join(host, filepath.Base(file))); err != nil && !os.IsExist(err) {
				return err
			}
		}
	}
	b.bind(host, gpuLibraryDir, "ro", "z")
	return nil
}

// soname returns the name by which programs load a 64-bit shared library. It returns "" for any other file.
func soname(file string) string {
	f, err := elf.Open(file)
	if err != nil {
		return ""
	}
	defer f.Close()
	names, _ := f.DynString(elf.DT_SONAME)
	if len(names) == 0 || f.Class != elf.ELFCLASS64 {
		return ""
	}
	return names[0]
}

// flagValues returns the values of a repeatable command-line flag.
func flagValues(args []string, flag string) (values []string) {
	for i, arg := range args {
		if value, ok := strings.CutPrefix(arg, flag+"="); ok {
			values = append(values, value)
		} else if i > 0 && args[i-1] == flag {
			values = append(values, arg)
		}
	}
	return values
}
