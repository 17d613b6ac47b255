// Package files serves the logs and files of an allocation. It treats everything in the allocation's directory as
// hostile input.
package files

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"mime"
	"net/http"
	"os"
	"path"
	"path/filepath"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/fleet/workdir"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// Alloc is the allocation whose files are read.
type Alloc interface {
	ID() string
	Dir() driver.AllocDir
	Ended() bool     // all tasks have finished
	Collected() bool // the directory has been removed
	TaskEnded(name string) (ended, exists bool)
}

// Stream receives the response to a request.
type Stream interface {
	Send(*pb.AnswerChunk) error
	SendJSON(any) error
}

// MaxChunk is the maximum number of file bytes in one response chunk.
const MaxChunk = 64 << 10

// maxEntries is the maximum number of entries in a directory listing.
const maxEntries = 10_000

// Info describes a file in the format of Nomad's API.
type Info struct {
	Name        string
	IsDir       bool
	Size        int64
	FileMode    string
	ModTime     time.Time
	ContentType string `json:",omitempty"`
}

func infoOf(i fs.FileInfo) Info {
	return Info{Name: i.Name(), IsDir: i.IsDir(), Size: i.Size(), FileMode: i.Mode().String(), ModTime: i.ModTime()}
}

// Serve handles a request for a file in an allocation's directory. It rejects paths that are outside that directory
// or inside a task's secrets directory.
func Serve(ctx context.Context, alloc Alloc, q *pb.FileRequest, out Stream) error {
	rel, err := filepath.Rel("/", path.Clean("/"+q.Path))
	if err != nil {
		return cluster.Errorf(cluster.CodeInvalid, "path %q: %v", q.Path, err)
	}
	switch q.Op {
	case workdir.OpList, workdir.OpEvents, workdir.OpRead:
		return serveWorkDir(ctx, alloc, rel, q, out)
	}
	dir, err := taskfs.Open(string(alloc.Dir()))
	if err != nil {
		return clientError(alloc, q.Path, err)
	}
	defer dir.Close()
	f, info, err := openInside(dir, rel)
	if err != nil {
		return clientError(alloc, q.Path, err)
	}
	defer f.Close()
	switch q.Op {
	case "stat":
		return out.SendJSON(stat(alloc, rel, f, info))
	case "ls":
		return list(f, info, q.Path, out)
	case "read", "stream":
		if info.IsDir() {
			return cluster.Errorf(cluster.CodeInvalid, "file %q is a directory", q.Path)
		}
		if q.Op == "read" {
			return sendFile(f, info, q, out)
		}
		s := &fileStream{alloc: alloc, dir: dir, rel: rel, path: q.Path, file: f, info: info, out: out}
		return s.run(ctx, q)
	}
	return cluster.Errorf(cluster.CodeUnsupported, "unknown file operation %q", q.Op)
}

// openInside opens a file or directory. It rejects anything in a secrets directory, even if reached through a link.
func openInside(dir *taskfs.Dir, rel string) (*os.File, fs.FileInfo, error) {
	f, info, err := dir.OpenAny(rel)
	if err != nil {
		return nil, nil, err
	}
	at, err := dir.Rel(f)
	if err == nil && driver.SecretsPath(at) {
		err = cluster.Errorf(cluster.CodeForbidden, "Reading secret file prohibited: %s", at)
	}
	if err != nil {
		f.Close()
		return nil, nil, err
	}
	return f, info, nil
}

// clientError converts err to an error that does not reveal the agent's data directory.
func clientError(alloc Alloc, name string, err error) error {
	var known *cluster.Error
	switch {
	case errors.As(err, &known):
		return err
	case alloc.Collected():
		return cluster.Errorf(cluster.CodeNotFound,
			"allocation %s has finished and its files were removed", alloc.ID())
	case errors.Is(err, fs.ErrNotExist):
		return cluster.Errorf(cluster.CodeNotFound, "stat %s: no such file or directory", name)
	case errors.Is(err, syscall.ENAMETOOLONG), errors.Is(err, syscall.EINVAL): // for example, a null character
		return cluster.Errorf(cluster.CodeInvalid, "invalid path: it is too long or contains a null character")
	case errors.Is(err, taskfs.ErrNotRegular):
		return cluster.Errorf(cluster.CodeInvalid, "file %q is not a regular file", name)
	}
	// Report all other errors, such as a path that escapes the directory, as forbidden.
	return cluster.Errorf(cluster.CodeForbidden, "open %s: %v", name, errors.Unwrap(err))
}

func stat(alloc Alloc, rel string, f *os.File, info fs.FileInfo) Info {
	i := infoOf(info)
	if rel == "." {
		i.Name = alloc.ID()
	}
	i.ContentType = "application/octet-stream"
	if info.Mode().IsRegular() {
		var head [512]byte
		n, _ := f.ReadAt(head[:], 0)
		i.ContentType = http.DetectContentType(head[:n])
		if byName := mime.TypeByExtension(filepath.Ext(info.Name())); byName != "" {
			i.ContentType = byName
		}
	}
	return i
}

func list(dir *os.File, info fs.FileInfo, name string, out Stream) error {
	if !info.IsDir() {
		return cluster.Errorf(cluster.CodeInvalid, "file %q is not a directory", name)
	}
	entries, err := taskfs.ReadDir(dir, maxEntries)
	if err != nil {
		return err
	}
	all := make([]Info, 0, len(entries))
	for _, e := range entries {
		all = append(all, infoOf(e))
	}
	return out.SendJSON(all)
}

// startOffset returns the offset at which to start reading a file of the given size.
func startOffset(q *pb.FileRequest, size int64) (int64, error) {
	if q.Offset < 0 {
		return 0, cluster.Errorf(cluster.CodeInvalid, "offset %d is negative", q.Offset)
	}
	switch q.Origin {
	case "", "start":
		return q.Offset, nil
	case "end":
		return max(0, size-q.Offset), nil
	}
	return 0, cluster.Errorf(cluster.CodeInvalid, "origin %q is not start or end", q.Origin)
}

// sendFile sends the file from the requested offset, up to the requested limit.
func sendFile(f *os.File, info fs.FileInfo, q *pb.FileRequest, out Stream) error {
	at, err := startOffset(q, info.Size())
	if err != nil {
		return err
	}
	left := q.Limit
	if left <= 0 {
		left = info.Size() - at
	}
	buf := make([]byte, MaxChunk)
	for left > 0 {
		n, err := f.ReadAt(buf[:min(left, MaxChunk)], at)
		if n > 0 {
			at += int64(n)
			left -= int64(n)
			if err := out.Send(&pb.AnswerChunk{Data: buf[:n], Offset: at}); err != nil {
				return err
			}
		}
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// fileStream sends a file and any data that is appended to it. Like `tail -F`, it starts over if the file is truncated
// or replaced.
type fileStream struct {
	alloc Alloc
	dir   *taskfs.Dir
	rel   string
	path  string
	out   Stream

	file *os.File
	info fs.FileInfo // describes the open file
	at   int64
	buf  [MaxChunk]byte
}

// rotationGrace is how long a followed file may be missing before it counts as deleted. Programs that rotate a file
// rename it first and then create the new one.
const rotationGrace = time.Second

func (s *fileStream) run(ctx context.Context, q *pb.FileRequest) (err error) {
	defer func() { s.file.Close() }()
	if s.at, err = startOffset(q, s.info.Size()); err != nil {
		return err
	}
	if !q.Follow {
		return s.drain()
	}
	if err := s.send(nil, ""); err != nil { // the server needs the position to resume an interrupted stream
		return err
	}
	for lastSeen := time.Now(); ; {
		ended := s.alloc.Ended() // checked first, so that the final data is sent
		exists, err := s.poll()
		if err != nil || ended {
			return err
		}
		if exists {
			lastSeen = time.Now()
		} else if time.Since(lastSeen) > rotationGrace {
			return s.send(nil, "file deleted")
		}
		if !sleep.For(ctx, followInterval) {
			return ctx.Err()
		}
	}
}

// poll sends all new data and reports whether the stream's path still exists.
func (s *fileStream) poll() (exists bool, err error) {
	current, info, err := openInside(s.dir, s.rel)
	if errors.Is(err, fs.ErrNotExist) {
		return false, s.drain()
	}
	if err != nil {
		return false, clientError(s.alloc, s.path, err)
	}
	defer func() { current.Close() }()
	if info.IsDir() {
		return false, s.drain()
	}
	replaced := !os.SameFile(info, s.info)
	if replaced {
		if err := s.drain(); err != nil {
			return true, err
		}
		s.file, current = current, s.file
		s.info = info
	}
	if replaced || info.Size() < s.at {
		s.at = 0
		if err := s.send(nil, "file truncated"); err != nil {
			return true, err
		}
	}
	return true, s.drain()
}

// drain sends the rest of the open file.
func (s *fileStream) drain() error {
	for {
		n, err := s.file.ReadAt(s.buf[:], s.at)
		if n > 0 {
			s.at += int64(n)
			if err := s.send(s.buf[:n], ""); err != nil {
				return err
			}
		}
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

func (s *fileStream) send(data []byte, event string) error {
	return s.out.Send(&pb.AnswerChunk{Data: data, File: s.path, Offset: s.at, FileEvent: event})
}
