package modelcmd

import (
	"cmp"
	"encoding/json"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/show"
)

// chats reports whether a program answers `rxvision infer --text`.
func chats(p *cluster.ModelProgram) bool {
	return p.Protocol == cluster.ProtocolOpenAI && (p.Trial == nil || strings.HasSuffix(p.Trial.Path, "/chat/completions"))
}

// curlArguments returns the arguments with which curl calls a version's own server through a gateway. The request is
// the program's trial, if that fits on a line.
func curlArguments(gateway, model string, p *cluster.ModelProgram) string {
	const maxBody = 400 // bytes

	trial := *cmp.Or(p.Trial, &cluster.TrialRequest{ContentType: "application/json"})
	body := string(trial.Body)
	switch p.Protocol {
	case cluster.ProtocolOpenAI:
		if strings.Contains(trial.Path, "/audio/") {
			return show.ShellWords([]string{gateway + trial.Path, "-F", "model=" + model, "-F", "file=@speech.wav"})
		}
		body = strings.ReplaceAll(body, "{name}", model)
	case cluster.ProtocolHTTP:
		gateway += "/v1/models/" + model + "/http"
		first, _, _ := strings.Cut(p.Paths, ",")
		method, route, _ := strings.Cut(strings.TrimSpace(first), " ")
		trial.Path = cmp.Or(trial.Path, strings.ReplaceAll(strings.TrimSpace(route), "*", "PATH"))
		if p.Trial == nil && !strings.Contains(p.Paths, "POST "+route) {
			return show.ShellWords([]string{"-X", method, gateway + trial.Path})
		}
	default:
		trial.Path = "/v2/models/" + model + "/infer"
	}

	line, err := json.Marshal(json.RawMessage(body))
	if err != nil || len(line) > maxBody {
		line = []byte("@REQUEST_FILE")
	}
	return show.ShellWords([]string{
		gateway + trial.Path, "-H", "Content-Type: " + trial.ContentType, "--data-binary", string(line),
	})
}
