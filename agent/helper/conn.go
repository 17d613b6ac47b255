package helper

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/bufpool"
	"github.com/rxvision/rxvision/internal/errtext"
)

// Limits of a connection. The agent does not trust its helpers either.
const (
	maxHeadBytes = 64 << 10
	maxDataBytes = 16 << 20
	maxFiles     = 2
	maxHandlers  = 16
	maxTextBytes = 2000
)

// Attached holds the parts of a message that are not JSON. Messages embed it.
type Attached struct {
	// Data goes to bufpool.Put once a handler has returned, in both its argument and its result.
	Data []byte `json:"-"`
	// Files travel only from the agent to a helper, which must close them. A handler's result is closed once it is sent.
	Files []*os.File `json:"-"`
}

func (a *Attached) attached() *Attached { return a }

// Close closes the files.
func (a *Attached) Close() {
	for _, f := range a.Files {
		f.Close()
	}
}

// attachedTo returns the attachments of the message that a pointer refers to.
func attachedTo(message any) *Attached {
	if m, ok := message.(interface{ attached() *Attached }); ok {
		return m.attached()
	}
	return new(Attached)
}

// A frame is a call, its cancellation or its result. It is sent as two lengths, the JSON and the data.
type frame struct {
	ID     uint64
	Method string          `json:",omitempty"` // only in a call
	Cancel bool            `json:",omitempty"`
	Body   json.RawMessage `json:",omitempty"`
	Error  *cluster.Error  `json:",omitempty"`
	Attached

	release func() // ends the reservation of a received call
}

func (f *frame) put(message any) (err error) {
	f.Attached = *attachedTo(message)
	f.Body, err = json.Marshal(message)
	return err
}

func (f *frame) get(message any) error {
	*attachedTo(message) = f.Attached
	if f.Body == nil {
		return nil
	}
	return json.Unmarshal(f.Body, message)
}

// A Method is a function that one side of a Conn offers to the other.
type Method[In, Out any] string

// Call calls the method. It returns as soon as ctx is done, even if the other side is still working. An error of the
// handler keeps its text and its cluster.Code, and comes together with the result.
func (m Method[In, Out]) Call(ctx context.Context, c *Conn, in In) (out Out, _ error) {
	request := &frame{Method: string(m)}
	if err := request.put(&in); err != nil {
		return out, err
	}
	result, err := c.call(ctx, request)
	if err != nil {
		return out, err
	}
	if err := result.get(&out); err != nil || result.Error == nil {
		return out, err
	}
	return out, result.Error
}

// Handle offers the method. Each call runs in its own goroutine.
func (m Method[In, Out]) Handle(c *Conn, handle func(context.Context, In) (Out, error)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.handlers[string(m)] = func(ctx context.Context, request, result *frame) error {
		var in In
		if err := request.get(&in); err != nil {
			return err
		}
		out, err := handle(ctx, in)
		return errors.Join(err, result.put(&out))
	}
}

// A Conn carries calls in both directions between the agent and a helper. It is safe for concurrent use.
type Conn struct {
	socket     *net.UnixConn
	takesFiles bool
	// reserve waits until the agent has memory for a call and its result. It is nil in a helper.
	reserve func(call *frame, dataLen int) (release func(), _ error)
	writing chan struct{} // a lock
	ctx     context.Context
	end     context.CancelCauseFunc
	workers sync.WaitGroup

	mu       sync.Mutex
	handlers map[string]func(ctx context.Context, request, result *frame) error
	lastID   uint64
	outgoing map[uint64]*pendingCall
	incoming map[uint64]context.CancelFunc
	heard    time.Time // when the last incoming call ended
	queued   bool      // an incoming call waits for memory, and holds up the frames behind it
}

type pendingCall struct {
	result   chan *frame
	started  time.Time
	canceled time.Time // zero while the caller waits
}

// NewConn returns a helper's side of the connection. Offer the methods, and then call Serve.
func NewConn(socket *net.UnixConn) *Conn {
	c := &Conn{
		socket: socket, takesFiles: true, writing: make(chan struct{}, 1),
		handlers: map[string]func(context.Context, *frame, *frame) error{},
		outgoing: map[uint64]*pendingCall{}, incoming: map[uint64]context.CancelFunc{},
	}
	c.ctx, c.end = context.WithCancelCause(context.Background())
	return c
}

func (c *Conn) call(ctx context.Context, request *frame) (*frame, error) {
	if err := context.Cause(ctx); err != nil {
		return nil, err
	}
	call := &pendingCall{result: make(chan *frame, 1), started: time.Now()}
	c.mu.Lock()
	c.lastID++
	request.ID = c.lastID
	c.outgoing[request.ID] = call
	c.mu.Unlock()

	if err := c.send(ctx, request); err != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.outgoing, request.ID)
		return nil, err
	}
	select {
	case result := <-call.result:
		return result, nil
	case <-c.ctx.Done():
		return nil, context.Cause(c.ctx)
	case <-ctx.Done():
	}

	c.mu.Lock()
	call.canceled = time.Now()
	c.mu.Unlock()
	go c.send(c.ctx, &frame{ID: request.ID, Cancel: true}) //nolint:errcheck // the end of the connection cancels it too
	return nil, context.Cause(ctx)
}

// Serve handles calls and results until the connection ends.
func (c *Conn) Serve() {
	slots := make(chan struct{}, maxHandlers)
	for {
		f, err := c.receive()
		if err != nil {
			return
		}
		if f.Method == "" {
			c.deliver(f)
			continue
		}

		slots <- struct{}{}
		ctx, cancel := context.WithCancel(c.ctx)
		c.mu.Lock()
		c.incoming[f.ID] = cancel
		c.mu.Unlock()
		c.workers.Go(func() {
			defer func() { <-slots }()
			defer f.release()
			defer cancel()
			c.answer(ctx, f)
		})
	}
}

// deliver passes on a cancellation or a result.
func (c *Conn) deliver(f *frame) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if f.Cancel {
		if cancel := c.incoming[f.ID]; cancel != nil {
			cancel()
		}
		return
	}
	if call := c.outgoing[f.ID]; call != nil {
		delete(c.outgoing, f.ID)
		call.result <- f
	}
}

func (c *Conn) answer(ctx context.Context, request *frame) {
	c.mu.Lock()
	handle := c.handlers[request.Method]
	c.mu.Unlock()

	result := &frame{ID: request.ID}
	if handle == nil {
		result.Error = cluster.Errorf(cluster.CodeUnsupported, "%.40q is not offered", request.Method)
	} else if err := handle(ctx, request, result); err != nil {
		result.Error = &cluster.Error{Code: cluster.CodeOf(err), Text: errtext.ClipTo(err.Error(), maxTextBytes)}
	}
	bufpool.Put(request.Data)
	c.mu.Lock()
	delete(c.incoming, request.ID)
	c.heard = time.Now()
	c.mu.Unlock()

	if err := c.send(c.ctx, result); err != nil {
		_ = c.send(c.ctx, &frame{ID: request.ID, Error: cluster.Errorf(cluster.CodeInvalid, "%v", err)}) // or it has ended
	}
	result.Close()
	bufpool.Put(result.Data)
}

// send writes a frame. It returns an error only if it has written nothing. A failed write ends the connection instead.
func (c *Conn) send(ctx context.Context, f *frame) error {
	head, err := json.Marshal(f)
	if err != nil {
		return err
	}
	if len(head) > maxHeadBytes || len(f.Data) > maxDataBytes {
		return fmt.Errorf("a message of %d bytes is too large for the task's helper", len(head)+len(f.Data))
	}
	select {
	case c.writing <- struct{}{}:
		defer func() { <-c.writing }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}

	lengths := binary.LittleEndian.AppendUint32(nil, uint32(len(head)))
	lengths = binary.LittleEndian.AppendUint32(lengths, uint32(len(f.Data)))
	rest := net.Buffers{lengths, head, f.Data}
	if len(f.Files) > 0 {
		err = c.sendWithFiles(lengths, f.Files, nil)
		rest = rest[1:]
	}
	if err == nil {
		_, err = rest.WriteTo(c.socket)
	}
	if err != nil {
		c.socket.Close()
	}
	return nil
}

// sendWithFiles writes bytes together with descriptors. It holds each file until then, because the number of a file
// that is closed meanwhile could stand for another one.
func (c *Conn) sendWithFiles(data []byte, files []*os.File, held []int) error {
	if len(files) == 0 {
		_, _, err := c.socket.WriteMsgUnix(data, unix.UnixRights(held...), nil)
		return err
	}
	file, err := files[0].SyscallConn()
	if err != nil {
		return err
	}
	var sendErr error
	err = file.Control(func(fd uintptr) { sendErr = c.sendWithFiles(data, files[1:], append(held, int(fd))) })
	return cmp.Or(err, sendErr)
}

func (c *Conn) receive() (*frame, error) {
	var lengths [8]byte
	var rights []byte // without room for them, the kernel drops the files
	if c.takesFiles {
		rights = make([]byte, unix.CmsgSpace(4*maxFiles))
	}
	n, rightsLen, _, _, err := c.socket.ReadMsgUnix(lengths[:], rights)
	if err != nil {
		return nil, err
	}
	if _, err := io.ReadFull(c.socket, lengths[n:]); err != nil {
		return nil, err
	}
	headLen := binary.LittleEndian.Uint32(lengths[:])
	dataLen := binary.LittleEndian.Uint32(lengths[4:])
	if headLen > maxHeadBytes || dataLen > maxDataBytes {
		return nil, errors.New("the frame is too large")
	}

	head := make([]byte, headLen)
	if _, err := io.ReadFull(c.socket, head); err != nil {
		return nil, err
	}
	f := &frame{Attached: Attached{Files: filesIn(rights[:rightsLen])}, release: func() {}}
	if err := json.Unmarshal(head, f); err != nil {
		return nil, err
	}

	if c.reserve != nil && f.Method != "" {
		c.setQueued(true)
		f.release, err = c.reserve(f, int(dataLen))
		c.setQueued(false)
		if err != nil {
			return nil, err
		}
	}
	f.Data = buffer(int(dataLen))
	if _, err := io.ReadFull(c.socket, f.Data); err != nil {
		f.release()
		return nil, err
	}
	return f, nil
}

func (c *Conn) setQueued(queued bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.queued = queued
	c.heard = time.Now()
}

// buffer returns a slice of a length, or nil for 0. Packs get buffers from the pool.
func buffer(length int) []byte {
	switch {
	case length == 0:
		return nil
	case length > bufpool.Size/4 && length <= bufpool.Size:
		return bufpool.Get()[:length]
	}
	return make([]byte, length)
}

func filesIn(rights []byte) (files []*os.File) {
	messages, _ := unix.ParseSocketControlMessage(rights) // the kernel has written them
	for _, m := range messages {
		fds, _ := unix.ParseUnixRights(&m)
		for _, fd := range fds {
			files = append(files, os.NewFile(uintptr(fd), "."))
		}
	}
	return files
}
