package engine

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"runtime"
	"strings"
	"time"

	"github.com/containerd/errdefs"
	"github.com/distribution/reference"
	"github.com/moby/moby/api/pkg/authconfig"
	"github.com/moby/moby/api/types/registry"
	"github.com/moby/moby/client"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/rxvision/rxvision/agent/helper"
)

// DefaultPullTimeout is the default time limit for obtaining an image. It matches Nomad's.
const DefaultPullTimeout = 5 * time.Minute

// builtPrefix is the name prefix of images that `podman build` creates.
const builtPrefix = "localhost/"

// An Image describes an image in the engine's local store.
type Image struct {
	ID         string
	Env        []string
	StopSignal string

	tags     []string // normalized references with a tag
	names    []string // the tags, and references with a digest
	size     int64
	platform Platform
}

// Platform selects a variant of an image. Empty fields default to the host's platform.
type Platform struct{ OS, Arch, Variant string }

// orHost fills in the host's operating system and architecture.
func (p Platform) orHost() Platform {
	return Platform{cmp.Or(p.OS, runtime.GOOS), cmp.Or(p.Arch, runtime.GOARCH), p.Variant}
}

// accepts reports whether other matches every field that is set in p.
func (p Platform) accepts(other Platform) bool {
	return other == Platform{cmp.Or(p.OS, other.OS), cmp.Or(p.Arch, other.Arch), cmp.Or(p.Variant, other.Variant)}
}

// An ImageRequest describes the image that a task needs.
type ImageRequest struct {
	Name      string
	Namespace string // the task's namespace
	Platform  Platform
	Force     bool          // pull even if the image is cached
	Timeout   time.Duration // 0 means DefaultPullTimeout

	Auth          registry.AuthConfig // the job's credentials, if any
	AuthSoftFail  bool                // if credentials fail, try without them
	SkipTLSVerify bool                // Podman only

	Notice func(format string, args ...any) // reports progress

	Helpers *helper.Pool // read the archive for Engine.Load
}

// grant returns the key that determines which cached images the request may use. The grant is a hash of the request's
// namespace and credentials, or "public" if the request has no credentials. After a successful pull, the ledger records
// the grant with the image. Later requests with the same grant may then use the cached copy.
//
// If the grant is "public", the agent uses the operator's credentials for the pull. A request that skips TLS
// verification never gets that grant, because it could send the operator's credentials to a fake registry.
func (r *ImageRequest) grant() string {
	if r.Auth.Username == "" && r.Auth.Password == "" && !r.SkipTLSVerify {
		return public
	}
	return fmt.Sprintf("%x", sha256.Sum256(fmt.Appendf(nil, "%q%q%q", r.Namespace, r.Auth.Username, r.Auth.Password)))
}

// restrictedGrant is like grant, for an image from a registry that not every namespace may contact.
func (r *ImageRequest) restrictedGrant() string { return r.grant() + "/" + r.Namespace }

// Pull returns the requested image. It uses a cached copy if the request is allowed to, and otherwise downloads the
// image. As in Nomad, the tag "latest" is always checked for updates. If that check fails, Pull falls back to the
// cached copy.
func (e *Engine) Pull(ctx context.Context, r ImageRequest) (*Image, error) {
	ref, err := reference.ParseDockerRef(r.Name)
	if err != nil {
		return nil, errdefs.ErrInvalidArgument.WithMessage(fmt.Sprintf("image %q: %v", r.Name, err))
	}
	cached, err := e.cached(ctx, ref.String(), r.grant())
	if err == nil && cached == nil {
		cached, err = e.cached(ctx, ref.String(), r.restrictedGrant())
	}
	if err == nil && cached == nil && e.Status().Podman && isShortName(r.Name, ref) {
		cached, err = e.cached(ctx, builtPrefix+reference.FamiliarString(ref), r.grant())
	}
	if err != nil {
		return nil, err
	}
	usable := cached != nil && !r.Force && r.Platform.accepts(cached.platform)
	// If the request names no platform, compare the cached image with the host's platform. The engine keeps only one
	// image per tag, and another task may have pulled this tag for a different platform.
	exact := usable && r.Platform.orHost().accepts(cached.platform)
	if exact && !strings.HasSuffix(ref.String(), ":latest") {
		return cached, nil
	}
	r.Notice("Downloading image %s", r.Name)
	img, err := e.pullFrom(ctx, ref, &r)
	switch {
	case err == nil:
		return img, nil
	case usable && ctx.Err() == nil:
		r.Notice("Using the cached image, because the check for a newer one failed: %v", err)
		return cached, nil
	}
	return nil, fmt.Errorf("pull image %q: %w", r.Name, err)
}

// pullFrom downloads an image, if the request may contact its registry.
func (e *Engine) pullFrom(ctx context.Context, ref reference.Named, r *ImageRequest) (*Image, error) {
	key := transferKey{ref.String(), r.grant(), r.Platform, r.AuthSoftFail, r.SkipTLSVerify}
	if err := e.checkSource(key); err != nil {
		return nil, err
	}
	domain := reference.Domain(ref)
	if e.opts.MayPull != nil && domain != hubDomain {
		all, err := e.opts.MayPull(ctx, r.Namespace, domain)
		if err != nil {
			return nil, errdefs.ErrInvalidArgument.WithMessage(err.Error())
		}
		if !all {
			key.grant = r.restrictedGrant()
		}
	}
	return e.share(ctx, key, r, func(ctx context.Context, p *progress) error {
		auth, err := e.credentials(ctx, domain, r)
		if err == nil {
			err = e.download(ctx, key, auth, p)
		}
		if err != nil && r.AuthSoftFail && ctx.Err() == nil {
			err = e.download(ctx, key, registry.AuthConfig{}, p)
		}
		return err
	})
}

// isShortName reports whether name, which was parsed into ref, omits the registry.
func isShortName(name string, ref reference.Named) bool {
	return !strings.Contains(name, reference.Domain(ref)+"/")
}

func (e *Engine) download(ctx context.Context, key transferKey, auth registry.AuthConfig, p *progress) error {
	var opts client.ImagePullOptions
	var err error
	if auth != (registry.AuthConfig{}) {
		if opts.RegistryAuth, err = authconfig.Encode(auth); err != nil {
			return err
		}
	}
	want := key.platform
	if want != (Platform{}) {
		want = want.orHost()
		opts.Platforms = []ocispec.Platform{{OS: want.OS, Architecture: want.Arch, Variant: want.Variant}}
	}
	var messages io.ReadCloser
	if key.skipTLSVerify {
		query := url.Values{
			"reference": {key.name}, "tlsVerify": {"false"}, "OS": {want.OS}, "Arch": {want.Arch}, "Variant": {want.Variant},
		}
		header := http.Header{registry.AuthHeader: strings.Fields(opts.RegistryAuth)}
		messages, err = e.call(ctx, http.MethodPost, libpod+"/images/pull?"+query.Encode(), "", header)
	} else if err = e.checkAccess(ctx, key.name, opts.RegistryAuth); err == nil {
		messages, err = e.ImagePull(ctx, key.name, opts)
	}
	if err == nil {
		err = p.follow(messages)
	}
	if err != nil {
		if ctx.Err() == nil {
			e.opts.Log.Warn("cannot pull an image", "image", key.name, "error", err)
		}
		return pullError{err}
	}
	return nil
}

// A pullError names only the kind of an engine's error. The original quotes responses, and a registry can redirect the
// engine to an address that the job must not read.
type pullError struct{ cause error }

var pullFailures = []struct {
	pattern *regexp.Regexp
	text    string
}{
	{regexp.MustCompile(`no space left`), "the engine's disk is full"},
	{regexp.MustCompile(`x509:|HTTP response to HTTPS`), "the engine does not trust the registry's certificate"},
	{regexp.MustCompile(`toomanyrequests`), "the registry limits the rate of pulls"},
	{regexp.MustCompile(`no matching manifest|no image found in`), "the image does not exist for this platform"},
	{regexp.MustCompile(`unauthorized|denied|credentials|username/password`), "access is denied"},
	{regexp.MustCompile(`manifest unknown|name unknown`), "the image does not exist"},
}

func (e pullError) Unwrap() error { return e.cause }

func (e pullError) Error() string {
	const advice = "; check the image's name and the auth block (the agent's log has the engine's error)"
	for _, f := range pullFailures {
		if f.pattern.MatchString(e.cause.Error()) {
			return f.text + advice
		}
	}
	return "the registry is unreachable, or sent no valid image" + advice
}

// checkSource rejects a pull that is unsafe or impossible on this engine.
func (e *Engine) checkSource(key transferKey) error {
	switch podman := e.Status().Podman; {
	case podman && strings.HasPrefix(key.name, builtPrefix):
		// Podman names locally built images localhost/NAME, and Pull accepts such an image when a job asks for NAME. A
		// task could exploit that by running a registry on localhost and pulling localhost/redis from it. Other tenants
		// that ask for "redis" could then get that task's image.
		return errdefs.ErrInvalidArgument.WithMessage(
			"names that start with localhost/ are reserved for images built on the node: build it, or add the registry's port")
	case !podman && key.skipTLSVerify:
		return errdefs.ErrInvalidArgument.WithMessage(
			"tls_verify = false needs Podman: remove it and add the registry to Docker's insecure-registries")
	}
	return nil
}

// checkAccess asks the registry whether the credentials allow access to an image. It is needed only when Docker pulls
// by digest. If Docker already has that image, the pull succeeds without any check of the credentials.
func (e *Engine) checkAccess(ctx context.Context, name, auth string) error {
	if e.Status().Podman || !strings.Contains(name, "@") {
		return nil
	}
	_, err := e.DistributionInspect(ctx, name, client.DistributionInspectOptions{EncodedRegistryAuth: auth})
	return err
}

// cached returns the named image from the engine's store. It returns nil if the image is missing or if the grant does
// not allow access to it (see ImageRequest.grant).
func (e *Engine) cached(ctx context.Context, name, grant string) (*Image, error) {
	e.removing.RLock()
	defer e.removing.RUnlock()
	img, err := e.inspect(ctx, name)
	if img == nil || !e.ledger.use(img, grant) {
		return nil, err
	}
	return img, nil
}

// inspect returns the image with the given name or ID, or nil if it is missing.
func (e *Engine) inspect(ctx context.Context, name string) (*Image, error) {
	ctx, cancel := context.WithTimeout(ctx, CallTimeout)
	defer cancel()
	info, err := e.ImageInspect(ctx, name)
	if errdefs.IsNotFound(err) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("inspect image %q: %w", name, err)
	}
	img := &Image{ID: info.ID, size: info.Size, platform: Platform{info.Os, info.Architecture, info.Variant}}
	if info.Config != nil {
		img.Env = info.Config.Env
		img.StopSignal = info.Config.StopSignal
	}
	for _, tag := range info.RepoTags {
		img.tags = append(img.tags, normalize(tag))
	}
	for _, name := range append(info.RepoDigests, info.RepoTags...) {
		img.names = append(img.names, normalize(name))
	}
	return img, nil
}

// normalize returns a reference in its full form, such as docker.io/library/redis:latest.
func normalize(name string) string {
	if ref, err := reference.ParseDockerRef(name); err == nil {
		return ref.String()
	}
	return name
}
