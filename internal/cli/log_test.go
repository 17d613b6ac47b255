package cli

import (
	"encoding/json"
	"log"
	"os"
	"os/exec"
	"testing"
)

func TestLibrariesLogJSON(t *testing.T) {
	const message = "http: TLS handshake error"
	if os.Getenv("RXVISION_TEST_LOG") != "" {
		if _, err := NewLogger(os.Stderr, "info"); err != nil {
			t.Fatal(err)
		}
		log.Print(message)
		os.Exit(0)
	}

	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestLibrariesLogJSON$")
	cmd.Env = append(os.Environ(), "RXVISION_TEST_LOG=1")
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	var line struct{ Msg string }
	if err := json.Unmarshal(out, &line); err != nil || line.Msg != message {
		t.Errorf("got %q, want a JSON line with the message %q", out, message)
	}
}
