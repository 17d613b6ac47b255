package server

import (
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"strings"
)

// bootstrapReset returns a function for api.ACL.BootstrapReset that reads the file at path.
func bootstrapReset(path string, log *slog.Logger) func() string {
	return func() string {
		text, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			log.Warn("failed to read the ACL bootstrap reset index", "file", path, "error", err)
		}
		return strings.TrimSpace(string(text))
	}
}
