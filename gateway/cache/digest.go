package cache

import (
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// Digest returns a SHA-256 hash of everything in a request that determines the response: inputs, requested outputs,
// and all parameters except priority and timeout.
func Digest(r *oip.Request) string {
	h := sha256.New()
	number := func(n int64) { _, _ = h.Write(binary.LittleEndian.AppendUint64(nil, uint64(n))) }
	write := func(b []byte) { // length prefixes keep the encoding unambiguous
		number(int64(len(b)))
		_, _ = h.Write(b)
	}
	parameters(write, r.Parameters)
	number(int64(len(r.Inputs)))
	for i := range r.Inputs {
		t := &r.Inputs[i]
		write([]byte(t.Name))
		write([]byte(t.Datatype))
		number(int64(len(t.Shape)))
		for _, d := range t.Shape {
			number(d)
		}
		parameters(write, t.Parameters)
		write(t.Data)
	}
	for _, o := range r.Outputs {
		write([]byte(o.Name))
		number(int64(o.Classes))
	}
	return hex.EncodeToString(h.Sum(nil))
}

// DigestBody is like Digest for a body that is sent to a route as it is. It never equals a result of Digest.
func DigestBody(route string, body []byte) string {
	return fmt.Sprintf("%s/%x", route, sha256.Sum256(body))
}

func parameters(write func([]byte), all map[string]any) {
	names := make([]string, 0, len(all))
	for name := range all {
		if name != "priority" && name != "timeout" {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	write([]byte(strconv.Itoa(len(names))))
	for _, name := range names {
		text, _ := json.Marshal(all[name]) // parameters are always valid JSON values
		write([]byte(name))
		write(text)
	}
}
