package tfevents

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/rxvision/rxvision/internal/proc"
)

const (
	parseArg  = "__rx-scalars" // the first argument of the child process
	maxMemory = 384 << 20      // bytes of the child process
	maxFrame  = 16 << 20       // bytes of a message in either direction
)

var confinement = proc.Confinement{MemoryBytes: maxMemory, Sealed: true}

// A Parser parses event files in a child process, which it starts when it is first needed. The program's main function
// must call Main. A Parser is not safe for concurrent use, and must see the files of only one tenant.
type Parser struct{ child *proc.Child }

// An answer is the child's encoding of a Result. The points are binary, because JSON lacks NaN.
type answer struct {
	Result
	Points map[string][]byte
}

// Parse returns the scalars in at most MaxInput bytes, which must start with a record. The known tags have held scalars
// in earlier records of the same folder.
func (p *Parser) Parse(ctx context.Context, data []byte, known []string) (_ Result, err error) {
	if p.child == nil {
		p.child, err = proc.StartChild(parseArg, []string{"GOMAXPROCS=1"}, confinement)
		if err != nil {
			return Result{}, fmt.Errorf("start the parser of event files: %w", err)
		}
	}
	stop := context.AfterFunc(ctx, p.child.Kill)
	result, err := ask(p.child.Conn, data, known)
	if !stop() || err != nil {
		p.Close()
	}
	if err != nil {
		return Result{}, fmt.Errorf("parse event file: %w", err)
	}
	return result, nil
}

// Close ends the process. The next call of Parse starts another.
func (p *Parser) Close() {
	if p.child != nil {
		p.child.Kill()
		p.child.Conn.Close()
		p.child = nil
	}
}

var errBadAnswer = errors.New("the parser's answer exceeds its limits")

func ask(conn io.ReadWriter, data []byte, known []string) (Result, error) {
	if err := sendJSON(conn, known); err != nil {
		return Result{}, err
	}
	if err := send(conn, data); err != nil {
		return Result{}, err
	}
	var a answer
	if err := receiveJSON(conn, &a); err != nil {
		return Result{}, err
	}
	if uint64(a.Consumed) > 2*maxSkipped || len(a.Points) > MaxTags {
		return Result{}, errBadAnswer
	}

	a.Curves = map[string][]Point{}
	for tag, encoded := range a.Points {
		n := len(encoded) / binary.Size(Point{})
		if n == 0 || n > MaxPoints || !validTag(tag) {
			return Result{}, errBadAnswer
		}
		a.Curves[tag] = make([]Point, n)
		_, _ = binary.Decode(encoded, binary.LittleEndian, a.Curves[tag]) // the size fits
	}
	return a.Result, nil
}

// Main serves a Parser and exits if the process was started by one. Otherwise it returns immediately.
func Main() {
	if len(os.Args) < 2 || os.Args[1] != parseArg {
		return
	}
	fmt.Fprintln(os.Stderr, serve())
	os.Exit(1) //nolint:forbidigo // this is the main function of the child process
}

// serve answers requests until the connection fails.
func serve() error {
	conn, err := proc.EnterChild()
	if err != nil {
		return err
	}
	data := make([]byte, MaxInput)
	for {
		var known []string
		if err := receiveJSON(conn, &known); err != nil {
			return err
		}
		if data, err = receive(conn, data); err != nil {
			return err
		}

		a := answer{Result: parse(data, known), Points: map[string][]byte{}}
		for tag, curve := range a.Curves {
			a.Points[tag], _ = binary.Append(nil, binary.LittleEndian, curve) // a Point has a fixed size
		}
		if err := sendJSON(conn, a); err != nil {
			return err
		}
	}
}

func send(w io.Writer, data []byte) error {
	if err := binary.Write(w, binary.LittleEndian, uint32(len(data))); err != nil {
		return err
	}
	_, err := w.Write(data)
	return err
}

// receive reads a message, into buffer if it fits.
func receive(r io.Reader, buffer []byte) ([]byte, error) {
	var size uint32
	if err := binary.Read(r, binary.LittleEndian, &size); err != nil {
		return nil, err
	}
	if size > maxFrame {
		return nil, errBadAnswer
	}
	buffer = slices.Grow(buffer[:0], int(size))[:size]
	_, err := io.ReadFull(r, buffer)
	return buffer, err
}

func sendJSON(w io.Writer, v any) error {
	text, err := json.Marshal(v)
	if err != nil {
		return err
	}
	return send(w, text)
}

func receiveJSON(r io.Reader, v any) error {
	text, err := receive(r, nil)
	if err != nil {
		return err
	}
	return json.Unmarshal(text, v)
}
