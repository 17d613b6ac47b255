package planner

import (
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
)

const (
	aProgram = `"Program": {"Engine": "command", "Command": ["serve"], "Protocol": "openai", "MemoryMiB": 700, ` +
		`"Packages": {"File": "requirements.txt"}`
	aPackage = `"Package": {"Model": "app", "Location": "FOLDER", ` + aProgram
	aLock    = `.rxvision/lock.json={"File":"pylock.rxvision.toml"} .rxvision/pylock.rxvision.toml`
)

func TestPackagedVersionIsDeployed(t *testing.T) {
	r := newRegion(t)
	plan := r.submit(aPackage + "}}")
	r.complete(plan, aLock+" a=changed planted")
	wantText(t, r.finish(plan.JobID), "[a pylock.rxvision.toml]")
	wantText(t, r.submit(aPackage+"}}").JobID, plan.JobID)
	if r.submit(aPackage + `, "Command": ["other"]}}`).Existing {
		t.Error("the version is reused for another command")
	}

	r.MustApply(&state.SetAlias{Model: "app", Alias: "production", Version: 1, MayRunIn: []string{"default"}})
	r.submit(`"Deploy": {"Model": "app"}`)
	task := r.job("app").TaskGroups[0].ProgramTask()
	wantText(t, []any{task.Driver, task.Resources.MemoryMB, task.Server.Program.Packages.File},
		"[exec 700 pylock.rxvision.toml]")

	for _, kind := range []string{aBatch, anEvaluation} {
		_, err := r.ask(ToCheck, kind+`, "Model": "app"}`)
		wantText(t, err, "ONNX")
	}
	_, err := r.ask(ToCheck, `"Deploy": {"Model": "app", "Version": "next", `+aProgram+`, "Image": "i"}}`)
	wantText(t, err, "model undeploy app")
}

func TestPackageRefusals(t *testing.T) {
	r := newRegion(t)
	r.MustApply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "other"}}})
	r.MustApply(&state.CreateModelVersion{
		Namespace: "other", Version: &cluster.ModelVersion{Model: "theirs", Digest: aDigest},
	})
	r.MustApply(&state.SetModelNamespaces{Model: "theirs", Allowed: []string{"default"}})

	for fields, want := range map[string]string{
		`}, "Model": "theirs"`:                            "Permission denied",
		`}, "Added": {"requirements.txt":"", "../a": ""}`: "../a",
		`}, "Paths": ["missing"]`:                         "lacks some of the model's files",
		`, "Engine": "other"}`:                            "--engine",
		`, "Command": []}`:                                "the command is empty",
		`, "Image": "i"}`:                                 "no packages are installed",
		`, "Health": "@host/"}`:                           "--health",
		`, "Slots": -1}`:                                  "--slots",
		`, "Env": {"A=B": ""}}`:                           "--env",
	} {
		_, err := r.ask(ToSubmit, aPackage+fields+"}")
		wantText(t, err, want)
	}
}

func TestProgramThatFitsNoNode(t *testing.T) {
	r := newRegion(t)
	for fields, fits := range map[string]bool{
		`"MemoryMiB": 16000}}`:                                true,
		`"MemoryMiB": 17000}}`:                                false,
		`"GPUMemoryMiB": 20000}}, "Resources": {"GPUs": 0.5}`: true,
		`"GPUMemoryMiB": 21000}}, "Resources": {"GPUs": 0.5}`: false,
		`"GPUMemoryMiB": 80000}}, "Resources": {"GPUs": 2}`:   true,
	} {
		plan, err := r.ask(ToCheck, `"Deploy": {"Model": "app", "Version": "next", `+aProgram+", "+fields)
		rxtest.Must(t, err)
		if (plan.Unfit == nil) != fits {
			t.Errorf("%s: got %v, want fits = %t", fields, plan.Unfit, fits)
		}
	}
}
