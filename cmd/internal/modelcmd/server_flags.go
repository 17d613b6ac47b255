package modelcmd

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"mime"
	"net/http"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/runcmd"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/inference/engine"
)

const serverHelp = `Other models get a server of their own. The version then holds its files, its pinned packages and
its command, so repeat the command and the server's flags with each new path:
  GGUF, also in parts                 llama.cpp
  a language model or Whisper         vLLM with --gpus, and otherwise transformers
  an MLflow model without ONNX        MLflow's server
  a folder, and a COMMAND after --    that command, which must listen on {host} and {port}
Arguments after -- that start with a hyphen go to the engine. A command's folder is uploaded as for
"rxvision run", but with the files of weights that .gitignore names.`

// serverFlags holds the flags for a version that brings its own server.
type serverFlags struct {
	options engine.Options
	python  runcmd.PythonFlags
	env     []string
	trial   string

	set *pflag.FlagSet
}

func (s *serverFlags) add(to *pflag.FlagSet) {
	o := &s.options
	f := pflag.NewFlagSet("", pflag.ContinueOnError)
	f.StringVar(&o.Engine, "engine", "", "server for the model: "+strings.Join(engine.Names(), ", "))
	f.StringVar(&o.Image, "image", "", "container image that has the server (default: nodes install its packages)")
	f.IntVar(&o.Context, "context", 0, "tokens of one conversation (default: from the model)")
	f.IntVar(&o.Slots, "slots", 0, "requests that a replica works on at once (default: the engine's)")
	f.BoolVar(&o.TrustRemoteCode, "trust-remote-code", false, "run the Python files that come with the weights")
	f.StringArrayVar(&s.env, "env", nil, "environment variable, as NAME=VALUE, or NAME for its value here; repeatable")
	f.StringVar(&o.Protocol, "protocol", "", "what the command speaks: http, openai or oip (default http)")
	f.StringVar(&o.Health, "health", "", "route of the command that returns status 200 while it is ready")
	f.StringVar(&o.Paths, "paths", "", `routes of the command that callers may reach, such as "POST /predict"`)
	f.StringVar(&s.trial, "trial", "", "POST request that a new replica must answer with success, as `PATH=FILE`")
	s.python.Add(f)

	f.VisitAll(func(flag *pflag.Flag) { // `rxvision dev` may use variables of the same names
		flag.Annotations = map[string][]string{cli.NotFromEnv: {}}
		cli.SetTopic(flag, 1, "A model's own server")
	})
	s.set = f
	to.AddFlagSet(f)
}

// beforeDash applies a check to the arguments before --, and keeps the others for the server.
func (s *serverFlags) beforeDash(check cobra.PositionalArgs) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if dash := cmd.ArgsLenAtDash(); dash > 0 {
			args, s.options.Args = args[:dash], args[dash:]
		}
		return check(cmd, args)
	}
}

func (s *serverFlags) hasCommand() bool {
	return len(s.options.Args) > 0 && !strings.HasPrefix(s.options.Args[0], "-")
}

// requested reports whether the user has chosen a server.
func (s *serverFlags) requested() bool { return s.options.Engine != "" || s.hasCommand() }

// given lists the flags that are set, or returns "".
func (s *serverFlags) given() string {
	var names []string
	s.set.VisitAll(func(f *pflag.Flag) {
		if f.Changed {
			names = append(names, "--"+f.Name)
		}
	})
	if len(s.options.Args) > 0 {
		names = append(names, "the arguments after --")
	}
	return strings.Join(names, ", ")
}

// read returns the options, with the packages as the flags name them.
func (s *serverFlags) read(notices *attach.Printer) (o engine.Options, err error) {
	o = s.options
	o.Packages = s.python.Request()
	if o.Env, err = runcmd.ReadEnv(s.env, notices); err != nil {
		return o, err
	}
	if s.trial == "" {
		return o, nil
	}
	if o.Trial, err = readTrial(s.trial); err != nil {
		return o, fmt.Errorf("--trial %q: %w", s.trial, err)
	}
	return o, nil
}

func readTrial(flag string) (*cluster.TrialRequest, error) {
	const maxBody = cluster.MaxProgram / 2

	last := strings.LastIndex(flag, "=") // the path may have a query
	if last < 0 || !strings.HasPrefix(flag, "/") {
		return nil, errors.New("use PATH=FILE, such as /predict=request.json")
	}
	file, err := os.Open(flag[last+1:])
	if err != nil {
		return nil, err
	}
	defer file.Close()
	body, err := io.ReadAll(io.LimitReader(file, maxBody+1))
	if err != nil {
		return nil, err
	}
	if len(body) > maxBody {
		return nil, fmt.Errorf("the file has more than %s: use a smaller request", cli.FormatBytes(maxBody))
	}

	trial := &cluster.TrialRequest{Path: flag[:last], ContentType: "application/json", Body: body}
	if !json.Valid(body) {
		trial.ContentType = cmp.Or(mime.TypeByExtension(filepath.Ext(file.Name())), http.DetectContentType(body))
	}
	return trial, nil
}
