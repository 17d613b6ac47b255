package doctor

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/rxvision/rxvision/agent"
	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/agent/network"
	"github.com/rxvision/rxvision/cmd/internal/cuda"
	"github.com/rxvision/rxvision/internal/inference/photo"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/worker/ort"
)

const (
	minCUDA       = 13 // major version of the pinned libraries
	installDriver = "from NVIDIA's repository: apt-get install nvidia-kernel-open-dkms nvidia-driver-cuda && reboot"
)

// Node runs the checks that apply only to agents. It uses the agent's own probes, with the given options.
func (r *Report) Node(ctx context.Context, role Role, o driver.Options) (err error) {
	if o.DataDir, err = os.MkdirTemp("", "rxvision-doctor-"); err != nil { // the agent's own may be in use
		return err
	}
	defer os.RemoveAll(o.DataDir)
	if o.CgroupParent == "none" {
		o.CgroupParent = ""
	}
	o.Users = agent.DefaultUsers
	d := driver.NewDrivers(ctx, o)

	r.sandbox(d, o)
	if err := network.BridgeProblem(); err != nil {
		r.warn("network", "this node cannot run the jobs of teams: "+err.Error(),
			"apt-get install nftables, and run the agent as root")
	} else {
		r.ok("network", "teams get private networks")
	}
	r.diskLimits(role.Flag("data-dir"))
	r.engines(d, o)
	cpuErr := d.ProbeProvider(ctx, "cpu", driver.ProbeGPU{})
	if cpuErr != nil {
		r.fail("provider", fmt.Sprint("cpu: ", cpuErr), "fix the isolation, set --ort-library, or reinstall rxvision")
	} else {
		r.ok("provider", "cpu loads from "+o.ORTLibrary)
	}
	r.images(o.ORTLibrary)
	probe, hasGPU := r.driver(role.Flag("nvml-library"))
	if cpuErr != nil {
		r.print("-", "provider", "no GPU is tried until workers can start", "")
		return ctx.Err()
	}
	if hasGPU {
		r.providers(ctx, d, probe, filepath.Dir(o.ORTLibrary))
	}
	if r.TestGPUs {
		r.gpus(ctx, d, role.Flag("nvml-library"))
	}
	return ctx.Err()
}

func (r *Report) sandbox(d *driver.Drivers, o driver.Options) {
	fix := func(asRoot string) string {
		if os.Geteuid() != 0 {
			return "run the agent as root, and also: sudo rxvision doctor"
		}
		return asRoot
	}
	host := d.Host()
	switch {
	case host.Isolation:
		r.ok("isolation", "workers and exec tasks are isolated")
	case o.Unisolated:
		r.warn("isolation", host.IsolateReason, fix("run the agent on the host, not in a container"))
	default:
		r.fail("isolation", host.IsolateReason, fix("run the agent on the host, or: rxvision agent --allow-unisolated"))
	}
	if host.Limits {
		r.ok("cgroups", "CPU and memory limits are enforced")
		return
	}
	r.warn("cgroups", "CPU and memory limits are not enforced: "+host.LimitsReason,
		fix("add systemd.unified_cgroup_hierarchy=1 to GRUB_CMDLINE_LINUX in /etc/default/grub; update-grub && reboot"))
}

// diskLimits reports how the disk usage of allocations is limited.
func (r *Report) diskLimits(dataDir string) {
	dir := filepath.Join(dataDir, "alloc")
	for !exists(dir) && dir != filepath.Dir(dir) {
		dir = filepath.Dir(dir)
	}

	if err := disk.CheckQuotas(dir); err != nil {
		r.warn("disk limits", fmt.Sprint("the agent measures files, so a task can fill the disk before it is stopped: ", err),
			"put --data-dir on XFS, or on ext4 from `mkfs.ext4 -O quota,project`, and mount that with -o prjquota")
		return
	}
	r.ok("disk limits", "the kernel enforces project quotas on bytes and inodes")
}

func (r *Report) images(ortLibrary string) {
	decoders := photo.NewDecoders(vision.DecoderLibrary(ortLibrary), 1)
	defer decoders.Close()
	switch limits, err := decoders.Limits(); {
	case err != nil:
		r.warn("images", err.Error(), "reinstall rxvision")
	case limits.NoSandbox != "":
		r.warn("images", "decoders can open files and connections: "+limits.NoSandbox, "use a kernel with seccomp filters")
	case limits.NoHEIC != "":
		r.warn("images", "HEIC photos are refused: "+limits.NoHEIC, "apt-get install "+photo.HEICPackages)
	default:
		r.ok("images", "workers decode "+photo.Formats)
	}
}

func (r *Report) engines(d *driver.Drivers, o driver.Options) {
	infos, _ := d.Fingerprints()
	for _, e := range []struct{ name, fix string }{
		{driver.DriverDocker, "apt-get install docker.io nftables && systemctl enable --now docker"},
		{driver.DriverPodman, "apt-get install podman nftables && systemctl enable --now podman.socket"},
	} {
		switch info := infos[e.name]; {
		case o.Engines.Hosts[e.name] == "":
			r.ok("engine", e.name+" is disabled")
		case !info.Healthy:
			r.warn("engine", e.name+": "+info.HealthDescription, e.fix)
		default:
			r.ok("engine", e.name+" "+info.Attributes["driver."+e.name+".version"])
		}
	}
}

// driver checks NVIDIA's driver, and returns a GPU on which the providers can be tried.
func (r *Report) driver(library string) (probe driver.ProbeGPU, ok bool) {
	source, err := gpu.Open(gpu.Options{Library: library})
	var inv gpu.Inventory
	if err == nil {
		defer source.Close()
		inv, err = source.Inventory()
	}
	switch {
	case len(inv.Devices) > 0:
	case library == "" && !hasNVIDIACard():
		r.ok("driver", "this host has no NVIDIA GPU")
		return probe, false
	default:
		r.fail("driver", errors.Join(errors.New("it reports no GPU"), err), installDriver)
		return probe, false
	}

	text := fmt.Sprintf("version %s, for CUDA %s; GPUs: %d", inv.DriverVersion, inv.CUDAVersion, len(inv.Devices))
	var major int
	if _, err := fmt.Sscanf(inv.CUDAVersion, "%d.", &major); err == nil && major < minCUDA {
		r.warn("driver", text+"; the CUDA runtime needs version 580 or later", installDriver)
	} else {
		r.ok("driver", text)
	}
	for _, d := range inv.Devices {
		if !d.Health.Healthy {
			r.fail("driver", d.UUID+": "+d.Health.Reason, "nvidia-smi --gpu-reset --id "+d.UUID)
		}
	}
	if probe.ID, probe.Nodes, err = gpu.Idlest(source); err != nil {
		r.warn("provider", fmt.Sprint("not tried: ", err), "stop a process from: nvidia-smi")
		return probe, false
	}
	if len(probe.Nodes) > 0 && !exists("/dev/nvidia-uvm") {
		r.fail("driver", "/dev/nvidia-uvm is missing, and workers cannot create it",
			"nvidia-modprobe --unified-memory --create-nvidia-device-file=0")
	}
	return probe, true
}

// providers tries the GPU providers. Only CUDA is required.
func (r *Report) providers(ctx context.Context, d *driver.Drivers, probe driver.ProbeGPU, dir string) {
	installed := exists(filepath.Join(dir, ort.InstalledCUDA))
	wheels, _ := cuda.Pinned(runtime.GOARCH) // none for an unknown architecture
	current := installed && cuda.Current(dir, wheels)
	install := driver.InstallCUDA + " && systemctl restart rxvision-agent"
	for _, name := range driver.GPUProviders {
		switch err := d.ProbeProvider(ctx, name, probe); {
		case err != nil && name != "cuda":
			r.print("-", "provider", fmt.Sprintf("%s, which is optional: %v", name, err), "")
		case err != nil && current:
			r.fail("provider", fmt.Sprint("cuda: ", err), installDriver)
		case err != nil:
			r.fail("provider", fmt.Sprint("cuda: ", err), install)
		case name == "cuda" && installed && !current:
			r.warn("provider", "cuda loads, but "+dir+" is incomplete or from another release", install)
		default:
			r.ok("provider", name+" loads")
		}
	}
}

// hasNVIDIACard reports whether the PCI bus has a display controller from NVIDIA. It works without a driver.
func hasNVIDIACard() bool {
	devices, _ := filepath.Glob("/sys/bus/pci/devices/*")
	for _, dir := range devices {
		vendor, _ := os.ReadFile(filepath.Join(dir, "vendor"))
		class, _ := os.ReadFile(filepath.Join(dir, "class"))
		if strings.HasPrefix(string(vendor), "0x10de") && strings.HasPrefix(string(class), "0x03") {
			return true
		}
	}
	return false
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}
