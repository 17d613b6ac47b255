package photo

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"image"
	"io"
	"net/http"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

const (
	idleTime = 10 * time.Second // after which an unused decoder process exits
	// longIdleTime applies to a process that replaces an expired one within this time. Occasional photos then do not each
	// wait for a start.
	longIdleTime = time.Minute
	decodeTime   = time.Minute // limit for one file
	maxWaiting   = 1024        // files that wait for a decoder
)

// request and response are the messages between a worker and a decoder process. Each is a line of JSON, followed by the
// file or by the pixels unless they fit into the sharedMemory.
type (
	request struct {
		Bytes     int
		MaxPixels int
		Settings  *vision.Preprocess
	}
	response struct {
		Original image.Point
		Flaw     flaw
		Status   int // if not 0, the request failed
		Error    string
		Limits   Limits // only in the first message, which answers no request
	}
)

// Limits holds what a decoder process lacks on this host. Each field is a reason, or empty.
type Limits struct{ NoHEIC, NoSandbox string }

// Limits starts a process if there is none, and returns what it lacks.
func (d *Decoders) Limits() (Limits, error) {
	child, err := d.take()
	if err != nil {
		return Limits{}, err
	}
	defer d.put(child)
	return child.limits, nil
}

// Decoders is a pool of decoder processes, which start on demand. It is safe for concurrent use.
type Decoders struct {
	library string
	slots   chan struct{} // one for each running decode
	waiting chan struct{} // one for each running or waiting decode

	mu      sync.Mutex
	idle    []*process // most recently used last
	expired time.Time  // when an idle process was last stopped
}

// NewDecoders returns a pool of up to n processes that load libvips from the given path.
func NewDecoders(library string, n int) *Decoders {
	return &Decoders{library: library, slots: make(chan struct{}, n), waiting: make(chan struct{}, n+maxWaiting)}
}

// Decode decodes a file in one of the Formats, of at most maxPixels pixels, and turns it upright. Of an
// animation or a file with several pages, it takes the first image. If p is not nil, the image is also resized to the
// model's input. Before Decode allocates the pixels, it passes their size to reserve, which may fail or be nil.
//
// A bad file results in an *oip.Error with status 415 (unknown format), 413 (too many pixels), 400 (damaged) or 422
// (the decoder died or took too long). If too many files are waiting, the status is 429.
func (d *Decoders) Decode(
	ctx context.Context, file []byte, p *vision.Preprocess, maxPixels int, reserve func(size image.Point) error,
) (Image, error) {
	var pixels []byte
	im, err := d.decode(ctx, file, request{len(file), maxPixels, p}, receiver{reserve, func(im Image, shared bool) {
		pixels = im.Pixels
		if shared {
			pixels = slices.Clone(pixels)
		}
	}})
	im.Pixels = pixels
	return im, err
}

// View is like Decode with MaxPixels, but avoids a copy: it passes the image to use, and returns it without its pixels.
// The pixels are valid only during that call, which occupies a decoder. View can still fail after the call.
func (d *Decoders) View(
	ctx context.Context, file []byte, p *vision.Preprocess, reserve func(size image.Point) error, use func(Image),
) (Image, error) {
	return d.decode(ctx, file, request{len(file), MaxPixels, p}, receiver{reserve, func(im Image, _ bool) { use(im) }})
}

// A receiver takes the pixels from a decoder process.
type receiver struct {
	reserve func(size image.Point) error // may be nil
	use     func(im Image, shared bool)  // shared pixels are valid only during the call
}

func (d *Decoders) decode(ctx context.Context, file []byte, q request, to receiver) (Image, error) {
	if _, err := formatOf(file); err != nil {
		return Image{}, err
	}
	select {
	case d.waiting <- struct{}{}:
		defer func() { <-d.waiting }()
	default:
		return Image{}, oip.Errorf(http.StatusTooManyRequests, "%d images are waiting to be decoded: retry later", maxWaiting)
	}
	arrived := time.Now()
	select {
	case d.slots <- struct{}{}:
		defer func() { <-d.slots }()
	case <-ctx.Done():
		return Image{}, context.Cause(ctx)
	}
	waited := time.Since(arrived)

	child, err := d.take()
	if err != nil {
		return Image{}, err
	}
	limited, cancel := context.WithTimeout(ctx, decodeTime)
	defer cancel()
	keepAlive := context.AfterFunc(limited, child.kill)
	im, refusal, broken := child.decode(q, file, to)
	if keepAlive() && broken == nil {
		d.put(child)
		im.Waited = waited
		return im, refusal
	}
	exit := child.stop()
	switch {
	case ctx.Err() != nil:
		return Image{}, context.Cause(ctx)
	case limited.Err() != nil:
		exit = "it took more than " + decodeTime.String()
	}
	// This is no server error, because gateways would take the replica out of service for everyone.
	return Image{}, oip.Errorf(http.StatusUnprocessableEntity,
		"the decoder failed on this image (%s): if the image is valid, raise the task's memory", exit)
}

// take returns an idle process, or starts one.
func (d *Decoders) take() (*process, error) {
	d.mu.Lock()
	for len(d.idle) > 0 {
		child := d.idle[len(d.idle)-1]
		d.idle = d.idle[:len(d.idle)-1]
		child.expiry.Stop()
		select {
		case <-child.exited: // for example, the kernel needed its memory
			child.stop()
		default:
			d.mu.Unlock()
			return child, nil
		}
	}
	keep := idleTime
	if time.Since(d.expired) < longIdleTime {
		keep = longIdleTime
	}
	d.mu.Unlock()
	return start(d.library, keep)
}

func (d *Decoders) put(child *process) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.idle = append(d.idle, child)
	child.expiry = time.AfterFunc(child.keep, func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		if i := slices.Index(d.idle, child); i >= 0 {
			d.idle = slices.Delete(d.idle, i, i+1)
			d.expired = time.Now()
			child.stop()
		}
	})
}

// Close stops the processes. No call of Decode may be running.
func (d *Decoders) Close() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, child := range d.idle {
		child.expiry.Stop()
		child.stop()
	}
	d.idle = nil
}

// process is the worker's end of a decoder process.
type process struct {
	cmd    *exec.Cmd
	in     *os.File
	pipe   *os.File
	out    *bufio.Reader // reads pipe
	shared sharedMemory
	exited chan struct{}
	keep   time.Duration // while it is idle
	expiry *time.Timer
	limits Limits
}

// start starts a decoder process and waits until it has loaded the library.
func start(library string, keep time.Duration) (*process, error) {
	self := "/proc/self/exe" // works even after an upgrade has replaced the file
	if runtime.GOOS != "linux" {
		self, _ = os.Executable() // on failure, Start reports the empty name
	}
	cmd := exec.Command(self, argDecoder, library)
	cmd.Args[0] = os.Args[0]
	cmd.Env = []string{
		// One thread decodes. Without a spare processor, Go would wake two more threads for every call of C code.
		"GOMAXPROCS=2",
		"VIPS_WARNING=0",
		"VIPS_DISC_THRESHOLD=100g", // the process cannot make temporary files
		// Reuse the memory of one file for the next, instead of returning it to the kernel.
		"MALLOC_ARENA_MAX=1", "MALLOC_TRIM_THRESHOLD_=8388608", "MALLOC_MMAP_THRESHOLD_=2097152",
	}
	requests, in, err := os.Pipe()
	if err != nil {
		return nil, fmt.Errorf("start an image decoder: %w", err)
	}
	defer requests.Close()
	var shared sharedMemory
	if f, err := newSharedFile(); err == nil { // otherwise the pipes carry everything
		defer f.Close()
		if shared, err = mapShared(f); err == nil {
			cmd.ExtraFiles = []*os.File{f}
			cmd.Env = append(cmd.Env, sharedVariable+"=1")
		}
	}
	pipe, responses, err := os.Pipe()
	if err == nil {
		cmd.Stdin = requests
		cmd.Stdout = responses
		err = startQuietly(cmd)
		responses.Close()
	}
	if err != nil {
		in.Close()
		pipe.Close()
		shared.unmap()
		return nil, fmt.Errorf("start an image decoder: %w", err)
	}
	child := &process{
		cmd: cmd, in: in, pipe: pipe, out: bufio.NewReader(pipe), shared: shared, keep: keep, exited: make(chan struct{}),
	}
	go func() {
		_ = cmd.Wait() // stop reports the status
		close(child.exited)
	}()

	ready, err := child.receive()
	if err != nil {
		return nil, fmt.Errorf("start an image decoder: %s", child.stop())
	}
	if ready.Error != "" {
		child.stop()
		return nil, fmt.Errorf("cannot load the image decoder: %s; install libvips.so.42 beside ONNX Runtime, "+
			"as `make ort` does", ready.Error)
	}
	child.limits = ready.Limits
	return child, nil
}

// send passes a request and its file to the process.
func (c *process) send(q request, file []byte) error {
	place := c.shared.file(len(file))
	copy(place, file)
	err := json.NewEncoder(c.in).Encode(q)
	if err == nil && place == nil {
		_, err = c.in.Write(file)
	}
	return err
}

// receive reads a response line. The size of the reader's buffer limits its length.
func (c *process) receive() (r response, err error) {
	line, err := c.out.ReadSlice('\n')
	if err != nil {
		return r, err
	}
	return r, json.Unmarshal(line, &r)
}

// refusals lists the statuses with which a decoder process may refuse a file.
var refusals = []int{http.StatusBadRequest, http.StatusRequestEntityTooLarge, http.StatusUnsupportedMediaType}

// decode has the process decode a file. If broken is not nil, the process must not be used again. A file could have
// taken over the process, so its response is checked.
func (c *process) decode(q request, file []byte, to receiver) (im Image, refusal, broken error) {
	if err := c.send(q, file); err != nil {
		return im, nil, err
	}
	r, err := c.receive()
	switch {
	case err != nil:
		return im, nil, err
	case slices.Contains(refusals, r.Status):
		return im, &oip.Error{Status: r.Status, Message: r.Error}, nil
	case r.Status != 0 || checkSize(r.Original, q.MaxPixels) != nil:
		return im, nil, errors.New("invalid response")
	}

	im = Image{Size: r.Original, Original: r.Original, Warning: warnings[r.Flaw]}
	if q.Settings != nil {
		im.Size = q.Settings.Place(r.Original).Tensor
	}
	n := 3 * im.Size.X * im.Size.Y
	view := im
	view.Pixels = c.shared.pixels(n)
	shared := view.Pixels != nil
	if to.reserve != nil {
		refusal = to.reserve(im.Size)
	}
	if refusal != nil {
		if !shared {
			_, broken = c.out.Discard(n)
		}
		return Image{}, refusal, broken
	}

	if !shared {
		view.Pixels = make([]byte, n)
		if _, err := io.ReadFull(c.out, view.Pixels); err != nil {
			return Image{}, nil, err
		}
	}
	to.use(view, shared)
	return im, nil, nil
}

// kill ends the process and interrupts decode, even if the process has passed its pipes to another.
func (c *process) kill() {
	_ = c.cmd.Process.Kill() // it may have exited
	c.in.Close()
	c.pipe.Close()
}

// stop kills the process and returns its exit status. Unlike kill, it must not be called during decode.
func (c *process) stop() string {
	c.kill()
	<-c.exited
	c.shared.unmap()
	return c.cmd.ProcessState.String()
}
