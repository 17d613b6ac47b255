package ort

import (
	"errors"
	"path/filepath"
)

// WithThreads opens the model of a session on the CPU once more, with the given number of threads per run. The new
// session only runs the model: Coupling, LastOperator and Classical report nothing.
func (s *Session) WithThreads(threads int) (*Session, error) {
	o := s.options
	o.Threads = threads
	devices, d, placement, err := openAll(s.path, o, []Provider{{Name: "cpu"}})
	if err != nil {
		return nil, err
	}
	if devices == nil {
		return nil, errors.New("the CPU provider has refused the model")
	}
	return newSession(filepath.Base(s.path), devices, d, placement)
}

// Mapped reports whether the weights are mapped from prepared files, so that WithThreads does not copy them.
func (s *Session) Mapped() bool { return s.options.Prepared != "" }
