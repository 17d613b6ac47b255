package imagetest

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// patience limits each wait. Software emulation on a busy machine is very slow.
const patience = 20 * time.Minute

// inRepo returns the absolute path of a file in the repository.
func inRepo(t *testing.T, path string) string {
	t.Helper()
	abs, err := filepath.Abs(filepath.Join("../..", path))
	if err != nil {
		t.Fatal(err)
	}
	return abs
}

// command returns a command that runs in dir and does not outlive the test.
func command(t *testing.T, dir string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
	cmd.Dir = dir
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	return cmd
}

// output runs a command that must succeed, and returns its trimmed standard output.
func output(t *testing.T, cmd *exec.Cmd) string {
	t.Helper()
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v\n%s%s", cmd, err, out, &stderr)
	}
	return strings.TrimSpace(string(out))
}

// packer returns a Packer command for a copy of the templates that lacks plugins.pkr.hcl.
func packer(t *testing.T, args ...string) *exec.Cmd {
	dir := t.TempDir()
	output(t, command(t, "..", "cp", "-r", "files", "scripts", "images.pkr.hcl", "variables.pkr.hcl", dir))
	program := []string{inRepo(t, "out/tools/packer")}
	cmd := command(t, inRepo(t, "."), slices.Concat(program, args, []string{dir})...)
	cmd.Env = append(os.Environ(), "CHECKPOINT_DISABLE=1", "PACKER_NO_COLOR=1", "PACKER_CACHE_DIR="+t.TempDir(),
		"PACKER_CONFIG_DIR="+t.TempDir(), "PKR_VAR_deb=out/image/rxvision_0.0.0-test_amd64.deb")
	return cmd
}

// TestValidate checks all sources with Packer.
func TestValidate(t *testing.T) {
	rxtest.Require(t, rxtest.Part("image"))
	output(t, command(t, "..", inRepo(t, "out/tools/packer"), "fmt", "-check", "-diff", "."))
	output(t, packer(t, "validate", "-var", "qemu_output="+t.TempDir()))
	out, err := packer(t, "validate", "-var", "nvidia_driver_version=latest").CombinedOutput()
	if err == nil || !strings.Contains(string(out), "The driver version must be") {
		t.Errorf("an invalid driver version: %v\n%s", err, out)
	}
}

// TestImages builds each image, and runs TestBoot on it. To boot the last build again, run TestImages/NAME/boot.
func TestImages(t *testing.T) {
	rxtest.Require(t, rxtest.Part("image"))
	accelerator := findAccelerator(t)
	t.Log("MEASURED accelerator:", accelerator)
	for _, image := range []string{"server", "gpu"} {
		t.Run(image, func(t *testing.T) {
			t.Parallel()
			if !t.Run("build", func(t *testing.T) { build(t, image, accelerator) }) {
				return
			}
			t.Run("boot", func(t *testing.T) {
				// In a network namespace, the test can have the metadata service's address and the default ports.
				cmd := command(t, ".", os.Args[0], "-test.v", "-test.run=^TestBoot$", "-image="+image,
					"-accelerator="+accelerator)
				cmd.SysProcAttr.Cloneflags = syscall.CLONE_NEWNET
				runLogged(t, cmd, image+"-boot.log")
				t.Log(string(read(t, inRepo(t, "out/image/"+image+"-boot.log"))))
			})
		})
	}
}

func build(t *testing.T, image, accelerator string) {
	args := []string{"build", "-force", "-timestamp-ui", "-only=qemu." + image, "-var=qemu_accelerator=" + accelerator}
	if image == "gpu" {
		dir := t.TempDir()
		script := inRepo(t, "packer/imagetest/testdata/nvidia-repository.sh")
		fingerprint := output(t, command(t, dir, script, inRepo(t, "out/cuda")))
		if err := os.Symlink(inRepo(t, "out/cuda-wheels"), dir+"/wheels"); err != nil {
			t.Fatal(err)
		}
		repository := httptest.NewServer(http.FileServer(http.Dir(dir)))
		defer repository.Close()
		url := strings.Replace(repository.URL, "127.0.0.1", "10.0.2.2", 1) // the host, as QEMU's guests see it
		args = append(args, "-var=nvidia_repository="+url, "-var=nvidia_key_fingerprint="+fingerprint,
			"-var=cuda_from="+url+"/wheels")
	}
	runLogged(t, packer(t, args...), image+"-build.log")
}

// runLogged runs a command that must succeed, and writes its output to a file in out/image.
func runLogged(t *testing.T, cmd *exec.Cmd, name string) {
	t.Helper()
	log, err := os.Create(inRepo(t, "out/image/"+name))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	cmd.Stdout = log
	cmd.Stderr = log
	if err := cmd.Run(); err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, read(t, log.Name()))
	}
}

// findAccelerator returns "kvm" if Linux starts under KVM, and otherwise "tcg". On some virtual machines, /dev/kvm
// exists but cannot run a guest.
func findAccelerator(t *testing.T) string {
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	cmd := exec.CommandContext(ctx, "qemu-system-x86_64", "-accel", "kvm", "-cpu", "max", "-m", "512", "-nodefaults",
		"-display", "none", "-serial", "stdio", "-snapshot",
		"-drive", "if=virtio,file="+inRepo(t, "out/image/base/debian.qcow2"))
	console, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	// The boot is quiet, so the first output on the serial console comes from a running Linux.
	_, err = io.ReadFull(console, make([]byte, 1))
	cancel()
	_ = cmd.Wait() // killed
	if err != nil {
		return "tcg"
	}
	return "kvm"
}
