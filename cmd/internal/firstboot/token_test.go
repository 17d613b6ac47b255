package firstboot

import (
	"strings"
	"testing"
)

func TestParseToken(t *testing.T) {
	for _, want := range []Token{
		{Role: RoleAgent, Pin: "ab", Secret: "rxi-hunter2"}, {Role: RoleServer, Pin: "ab", Secret: "hunter2", Key: "K"},
	} {
		if got, err := ParseToken(want.Encode()); got != want || err != nil {
			t.Errorf("got %+v (error: %v), want %+v", got, err, want)
		}
	}
	for _, text := range []string{"rxi-hunter2", "rxj:agent:hunter2:", "rxj:server:ab:hunter2", "rxj:other:ab:hunter2"} {
		if _, err := ParseToken(text); err == nil || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: got %v, want an error without the secret", text, err)
		}
	}
}
