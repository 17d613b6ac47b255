package firstboot

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Cloud connects a host to its provider's metadata, volumes and secrets.
type Cloud interface {
	SecretStore
	// Name returns the provider's name in the settings "cloud" and "spot_provider".
	Name() string
	// Instance describes this host.
	Instance(ctx context.Context) (Instance, error)
	// CheckSecret returns an error unless ref has the form of a reference to one of the provider's secrets.
	CheckSecret(ref string) error
	// Device returns the path at which a volume appears once it is attached.
	Device(volume string) (string, error)
}

// Instance is a host in a cloud.
type Instance struct {
	ID       string
	Address  string // private IP address
	UserData []byte
}

// Config configures Run.
type Config struct {
	Root  string // absolute path of the directory that contains etc and var
	Cloud Cloud
	// Renew limits Run to replacing credentials. It then mounts and starts nothing.
	Renew bool
	// CheckSetting returns an error unless the role has this setting and accepts the value.
	CheckSetting func(role, name string, v Value) error
	Logger       *slog.Logger
	// Patience limits how long a step is retried. Zero means no limit.
	Patience time.Duration
}

// host is one run on one host.
type host struct {
	Config
	doc      *Document
	instance Instance // zero unless the document came from the cloud
	address  string
	http     *http.Client      // trusts the region's CA; only servers have it
	digests  map[string]string // of the files that writeServices wrote, by directory

	byCommand  bool             // the document is in documentDir
	files      map[string]Value // the server's settings that name files from its setup
	newFolders []string         // created for the server by this command
	snapshot   string           // see ServerOptions.Snapshot

	// Tests replace these.
	now     func() time.Time
	command func(ctx context.Context, name string, args ...string) (string, error)
}

// Run configures this host and starts its services. It fails if the boot document is invalid. It retries and logs
// all other failures until ctx is done.
func Run(ctx context.Context, cfg Config) error {
	if slices.ContainsFunc([]string{RoleServer, RoleGateway, RoleAgent}, cfg.Has) {
		return cfg.newHost().maintain(ctx)
	}
	return cfg.newHost().run(ctx)
}

func (h *host) run(ctx context.Context) error {
	if err := h.loadDocument(ctx); err != nil {
		return err
	}
	return h.configure(ctx)
}

// configure carries out h.doc.
func (h *host) configure(ctx context.Context) error {
	if err := h.retry(ctx, "find this host's address", h.findAddress); err != nil {
		return err
	}
	if h.doc.DataVolume != "" && !h.Renew {
		if err := h.retry(ctx, "mount the data volume "+h.doc.DataVolume, h.mountVolume); err != nil {
			return err
		}
	}
	configure := h.runClient
	if h.doc.Role == RoleServer {
		configure = h.runServer
	}
	if err := configure(ctx); err != nil {
		return err
	}
	h.Logger.Info("this host is configured", "role", h.doc.Role, "cluster", h.doc.Cluster, "address", h.address)
	return nil
}

// loadDocument waits for the boot document and checks it.
func (h *host) loadDocument(ctx context.Context) error {
	file := h.etc("boot.json")
	source := file
	var data []byte
	err := h.retry(ctx, "read the boot document", func(ctx context.Context) (err error) {
		if data, err = os.ReadFile(file); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		instance, err := h.Cloud.Instance(ctx)
		if err != nil {
			return fmt.Errorf("%s does not exist, and the user data is unavailable: %w", file, err)
		}
		h.instance = instance
		source = "the user data"
		data = instance.UserData
		return nil
	})
	if err != nil {
		return err
	}
	if h.doc, err = Parse(data); h.doc != nil {
		err = errors.Join(err, h.checkDocument())
	}
	if err != nil {
		return fmt.Errorf("the boot document in %s is invalid:\n%w", source, err)
	}
	return nil
}

// checkDocument checks the parts of the document that depend on the cloud and on the program's flags.
func (h *host) checkDocument() error {
	var errs []error
	refs := h.doc.neededSecrets()
	for _, name := range slices.Sorted(maps.Keys(refs)) {
		if ref := refs[name]; ref != "" && !strings.HasPrefix(ref, fileScheme+"/") {
			if h.Cloud == nil {
				errs = append(errs, fmt.Errorf("secrets.%s: want file:///PATH", name))
			} else if err := h.Cloud.CheckSecret(ref); err != nil {
				errs = append(errs, fmt.Errorf("secrets.%s: %w, or file:///PATH", name, err))
			}
		}
	}
	if h.doc.DataVolume != "" {
		if _, err := h.device(); err != nil {
			errs = append(errs, fmt.Errorf("data_volume: %w, or the path of a device", err))
		}
	}
	for _, name := range slices.Sorted(maps.Keys(h.doc.Settings)) {
		if err := h.CheckSetting(h.doc.Role, name, h.doc.Settings[name]); err != nil {
			errs = append(errs, fmt.Errorf("settings.%s: %w", name, err))
		}
	}
	return errors.Join(errs...)
}

// findAddress determines the address under which other hosts reach this one.
func (h *host) findAddress(ctx context.Context) error {
	if h.address = cmp.Or(h.doc.Address, h.instance.Address); h.address != "" {
		return nil
	}
	if h.address = bootstrap.OwnAddress(ctx, h.doc.serverAddresses(rpcPort)); h.address != "" {
		return nil
	}
	return errors.New("there is no default route and none to a server: set address in the boot document")
}

const (
	firstRetry     = 100 * time.Millisecond
	maxRetry       = 3 * time.Second
	attemptTimeout = 5 * time.Minute
	// logInterval is the time between two log lines about a step that keeps failing.
	logInterval = 30 * time.Second
)

// retry repeats a step until it succeeds. It returns an error only if ctx is done or h.Patience is used up.
func (h *host) retry(ctx context.Context, step string, attempt func(context.Context) error) error {
	start := time.Now()
	var logged time.Time
	for delay := firstRetry; ; delay = min(delay*3/2, maxRetry) {
		limited, cancel := context.WithTimeout(ctx, attemptTimeout)
		err := attempt(limited)
		cancel()
		if err == nil {
			h.Logger.Info("step done", "step", step)
			return nil
		}
		if time.Since(logged) >= logInterval && ctx.Err() == nil {
			logged = time.Now()
			h.Logger.Warn("step is not done yet; retrying until it is", "step", step,
				"waited", time.Since(start).Round(time.Second), "reason", err)
		}
		if h.Patience > 0 && time.Since(start) > h.Patience {
			return fmt.Errorf("%s: %w; see `journalctl -u 'rxvision-*'`, and then repeat this command", step, err)
		}
		if !sleep.For(ctx, delay) {
			return fmt.Errorf("%s: interrupted; the last attempt failed: %w", step, err)
		}
	}
}

// etc returns a path below /etc/rxvision.
func (h *host) etc(elem ...string) string {
	return filepath.Join(h.Root, "etc/rxvision", filepath.Join(elem...))
}

// file returns the path of a file in the directory of the host's role.
func (h *host) file(name string) string { return h.etc(h.doc.Role, name) }

func (h *host) dataDir() string { return filepath.Join(h.Root, "var/lib/rxvision", h.doc.Role) }
